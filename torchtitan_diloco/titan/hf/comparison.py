"""Compare the model that would train with ``transformers`` itself, on a shrunk copy of its config."""

import json
from functools import cache
from typing import Any

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.hf.backend import Adapter, model_config
from torchtitan_diloco.titan.hf.building import Fields, brief
from torchtitan_diloco.titan.hf.shrinking import VOCABULARY, WINDOW, completed, random_model, seeded, shrunk
from torchtitan_diloco.titan.hf.sizes import misfit
from torchtitan_diloco.titan.hf.structure import OTHER_MODEL, obstacle
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import V05

DOCUMENTS = (3 * WINDOW, 2 * WINDOW)
"""The lengths of the two documents that are packed into the compared sequence."""
TOLERANCE = 1e-4
"""Relative to the largest logit. Two attention kernels differ by about a hundredth of that."""


def require_same_logits(fields: Fields) -> None:
    """Raise UserError unless the backend computes the logits of ``transformers`` for this config.json."""
    if reason := _refusal(json.dumps(fields)):
        raise UserError(f'model.hf_config: "{fields["model_type"]}" cannot be trained here, because {reason}')


@cache
def _refusal(text: str) -> str:
    fields = json.loads(text)
    if reason := obstacle(fields):
        return reason
    try:
        with seeded():
            whole = completed(fields)
            (small,) = shrunk(whole)
            theirs = random_model(small)
            documents = [torch.randint(VOCABULARY, (1, length)) for length in DOCUMENTS]
            cause = _unsupported(theirs, documents) or _difference(small, theirs, documents)
    except Exception as error:  # noqa: BLE001  (any architecture of transformers can get here)
        cause = f"a shrunk copy of it fails, so it cannot be compared with transformers ({brief(error)})"
    return f"{cause}; {OTHER_MODEL}" if cause else misfit(whole, small)


def _unsupported(theirs: Any, documents: list[torch.Tensor]) -> str:
    """Find a behavior of ``transformers``' own model that the backend does not have."""
    first = documents[0]
    calls = []
    for layer in theirs.model.layers:
        layer.register_forward_pre_hook(lambda layer, _: calls.append(layer))
    logits = theirs(first).logits
    if len(set(calls)) < len(calls):
        return "it runs layers in a loop, and TorchTitan's backend shards a model whose modules run once"
    if not _agree(theirs.lm_head(theirs.model(first).last_hidden_state), logits):
        return "it scales or caps its logits, which TorchTitan's backend leaves out"
    changed = first.clone()
    changed[0, -1] = (changed[0, -1] + 1) % VOCABULARY
    if not _agree(theirs(changed).logits[:, :-1], logits[:, :-1]):
        return "its attention is not causal"
    tokens, positions = _packed(documents)
    if not _agree(theirs(tokens, position_ids=positions).logits, _separate_logits(theirs, documents)):
        return "it does not keep the documents of a packed sequence apart"
    if not theirs._supports_sdpa:
        return "transformers has no SDPA attention for it"
    return ""


def _difference(fields: Fields, theirs: Any, documents: list[torch.Tensor]) -> str:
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
    adapter = Adapter(config, None)
    saved = {adapter.saved_name(name): tensor for name, tensor in theirs.state_dict().items()}
    ours.load_state_dict(adapter.from_hf(saved))

    tokens, positions = _packed(documents)
    if V05:  # it has no batch dimension
        tokens = tokens[0]
        positions = positions[0]
    if not _agree(ours.eval()(tokens, positions=positions), _separate_logits(theirs, documents)):
        return "its logits in TorchTitan's backend differ from those of transformers"
    return ""


def _packed(documents: list[torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the tokens and the positions of one sequence."""
    positions = torch.cat([torch.arange(document.shape[1]) for document in documents])
    return torch.cat(documents, 1), positions[None]


def _separate_logits(model: Any, documents: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat([model(document).logits for document in documents], 1)


def _agree(logits: torch.Tensor, expected: torch.Tensor) -> bool:
    return bool((logits - expected).abs().max() <= TOLERANCE * expected.abs().max())
