"""Compare the model that would train with ``transformers`` itself, on a shrunk copy of its config."""

import json
from copy import deepcopy
from functools import cache
from typing import Any

import torch
from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, AutoConfig

from torchtitan_diloco.config import hf_fields
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.hf.backend import Adapter, causal_lm, model_config
from torchtitan_diloco.titan.version import V05, installed
from torchtitan_diloco.units import first_names

WINDOW = 8
DOCUMENTS = (3 * WINDOW, 2 * WINDOW)
"""The lengths of the two documents that are packed into the compared sequence."""
VOCABULARY = 128
TOLERANCE = 1e-4
"""Relative to the largest logit. Two attention kernels differ by about a hundredth of that."""


def require_same_logits(fields: dict[str, Any]) -> None:
    """Raise UserError unless the backend computes the logits of ``transformers`` for this config.json."""
    if reason := _difference(json.dumps(fields)):
        raise UserError(
            f'model.hf_config: "{fields["model_type"]}" cannot be trained here, because {reason}; '
            "correct its config.json, or choose another model"
        )


@cache
def _difference(text: str) -> str:
    fields = json.loads(text)
    kind = fields["model_type"]
    if kind not in CONFIG_MAPPING or CONFIG_MAPPING[kind] not in MODEL_FOR_CAUSAL_LM_MAPPING:
        return f"transformers {installed('transformers')} has no causal language model of that type"
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(0)
        try:
            return _compare(shrunk(fields))
        except Exception as error:  # noqa: BLE001  (any architecture of transformers can get here)
            return f"building and running it fails ({type(error).__name__}: {' '.join(str(error).split())[:200]})"


def shrunk(fields: dict[str, Any]) -> dict[str, Any]:
    """Return a tiny model with one layer of each kind, and at least two. Heads keep their size, on which RoPE depends."""
    full = AutoConfig.for_model(**deepcopy(fields)).to_dict()
    lists = hf_fields.per_layer(full).values()
    first_of_kind = {repr([each[i] for each in lists]): i for i in reversed(range(full["num_hidden_layers"]))}
    small = hf_fields.with_layers(full, sorted({*first_of_kind.values(), full["num_hidden_layers"] - 1}))
    shape = hf_fields.shape(full)
    small |= {
        "hidden_size": 2 * shape.head_dim,
        "num_attention_heads": 2,
        "intermediate_size": 32,
        "vocab_size": VOCABULARY,
    }
    replaced = {
        "num_key_value_heads": 2 if shape.n_kv_heads == shape.n_heads else 1,
        "sliding_window": WINDOW,
        **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 0),
    }
    return small | {name: value for name, value in replaced.items() if small.get(name) is not None}


def _compare(fields: dict[str, Any]) -> str:
    theirs = causal_lm(fields, "eager").eval()
    for parameter in theirs.parameters():
        parameter.add_(
            torch.randn_like(parameter), alpha=0.2
        )  # large enough to show a soft cap, and any bias
    config = model_config(fields)
    with torch.device("meta"):
        ours = config.build()
    # As in training, where a tensor that ``init_states`` misses would keep whatever its memory held.
    ours.to_empty(device="cpu")
    for tensor in filter(torch.is_floating_point, (*ours.parameters(), *ours.buffers())):
        tensor.fill_(torch.nan)
    ours.init_states()
    tensors = dict(ours.named_parameters()) | dict(ours.named_buffers())
    if names := [name for name, tensor in tensors.items() if tensor.isnan().any()]:
        return f"transformers does not initialize {first_names(names, 2)} of a model that was built without weights"
    ours.load_state_dict(Adapter(config, None).from_hf(theirs.state_dict()))

    documents = [torch.randint(VOCABULARY, (1, length)) for length in DOCUMENTS]
    expected = torch.cat([theirs(document).logits for document in documents], 1)
    tokens = torch.cat(documents, 1)
    positions = torch.cat([torch.arange(length) for length in DOCUMENTS])[None]
    if V05:  # it has no batch dimension
        tokens, positions = tokens[0], positions[0]
    difference = (ours.eval()(tokens, positions=positions) - expected).abs().max()
    if not difference <= TOLERANCE * expected.abs().max():
        return (
            f"its logits differ from those of transformers by up to {difference:.2g}. TorchTitan's backend applies "
            "nothing after the output layer, such as a soft cap or a scale, and needs attention that keeps packed "
            "documents apart"
        )
    changed = documents[0].clone()
    changed[0, -1] = (changed[0, -1] + 1) % VOCABULARY
    if not torch.allclose(theirs(changed).logits[0, :-1], expected[0, : DOCUMENTS[0] - 1], atol=1e-5):
        return "its attention is not causal"
    return ""
