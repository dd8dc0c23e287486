"""Compare the logits of models of ``transformers``, on shrunk copies of their configs.

The copies are tiny but keep every option of a config.json, so a comparison takes a moment. `require_same_logits` compares
the model that would train with ``transformers`` itself, and `effective_changes` compares two configs.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.hf.backend import Adapter, model_config
from torchtitan_diloco.titan.hf.building import (
    OTHER_MODEL,
    Fields,
    brief_error,
    causal_lm,
    loaded_config,
    structure_obstacle,
)
from torchtitan_diloco.util.units import first_names
from torchtitan_diloco.util.versions import TITAN_03

WINDOW = 8
VOCABULARY = 128

DOCUMENTS = (3 * WINDOW, 2 * WINDOW)
"""The lengths of the two documents that are packed into the compared sequence."""
TOLERANCE = 1e-4
"""Relative to the largest logit. Two attention kernels differ by about a hundredth of that."""

_META_TOKENS = 3

FIELD_TOKENS = 3 * WINDOW
FIELD_TOLERANCE = 1e-6
"""Relative to the largest logit. Equal models run the same kernels, so they do not even differ by rounding."""
_ROPE = "rope_parameters"


def require_same_logits(fields: Fields) -> None:
    """Raise UserError unless the backend computes the logits of ``transformers`` for this config.json."""
    if reason := _rejection_reason(json.dumps(fields)):
        raise UserError(f'model.hf_config: "{fields["model_type"]}" cannot be trained here, because {reason}')


@cache
def _rejection_reason(text: str) -> str:
    fields = json.loads(text)
    if reason := structure_obstacle(fields):
        return reason
    try:
        with _seeded():
            whole = _completed(fields)
            (small,) = _shrunk(whole)
            theirs = _random_model(small)
            documents = [torch.randint(VOCABULARY, (1, length)) for length in DOCUMENTS]
            cause = _unsupported(theirs, documents) or _difference(small, theirs, documents)
    except Exception as error:  # noqa: BLE001  (any architecture of transformers can get here)
        cause = (
            f"a shrunk copy of it fails, so it cannot be compared with transformers ({brief_error(error)})"
        )
    return f"{cause}; {OTHER_MODEL}" if cause else _size_mismatch(whole, small)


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
    if not TITAN_03:  # it has no batch dimension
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


def _agree(logits: torch.Tensor, expected: torch.Tensor, tolerance: float = TOLERANCE) -> bool:
    return bool((logits - expected).abs().max() <= tolerance * expected.abs().max())


def _size_mismatch(fields: Fields, small: Fields) -> str:
    """Find sizes that do not fit each other, which the shrunk copy ``small`` cannot show.

    Return the cause and its remedy, or "" if the model runs at its own sizes on the meta device.
    """
    failure = _failure_on_meta(fields)
    # The copy runs with values. If it fails without them, the cause is the meta device.
    if not failure or _failure_on_meta(small):
        return ""
    shape = hf_config.transformers_shape(fields)
    return (
        f"transformers itself cannot run it with hidden_size {shape.dim}, {shape.n_heads} attention heads of size "
        f"{shape.head_dim} and {shape.n_kv_heads} key-value heads ({failure}); correct the sizes in its config.json"
    )


def _failure_on_meta(fields: Fields) -> str:
    try:
        with torch.device("meta"), _ConditionsAreFalse():
            causal_lm(fields, "eager").eval()(torch.zeros(1, _META_TOKENS, dtype=torch.long))
    except Exception as error:  # noqa: BLE001  (any architecture of transformers can get here)
        return brief_error(error)
    return ""


class _ConditionsAreFalse(TorchFunctionMode):
    """Lets masks and dynamic RoPE branch on tensors that have no values."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.__bool__ and args[0].is_meta:
            return False
        return func(*args, **(kwargs or {}))


def effective_changes(of_weights: Fields, of_model: Fields) -> dict[str, tuple[Any, Any]]:
    """Return the two values of each field with which the same weights compute different functions.

    Both models are run, so a field's spelling, its default and a field without effect do not count. The model may have
    only the first layers.
    """
    original = _completed(of_weights)
    wanted = _completed(of_model)
    if wanted["num_hidden_layers"] < original["num_hidden_layers"]:
        original = hf_config.with_layers(original, list(range(wanted["num_hidden_layers"])))
    names = sorted(name for name in original.keys() | wanted.keys() if original.get(name) != wanted.get(name))
    if not names or _compute_the_same(original, wanted):
        return {}
    # Change one field after another, and keep the changes that have no effect.
    changes = {}
    harmless = original
    for name in names:
        trial = {key: value for key, value in harmless.items() if key != name}
        trial |= {name: wanted[name]} if name in wanted else {}
        if _compute_the_same(original, trial):
            harmless = trial
        else:
            changes[name] = (original.get(name), wanted.get(name))
    return _with_rope_parts(changes)


def _with_rope_parts(changes: dict[str, tuple[Any, Any]]) -> dict[str, tuple[Any, Any]]:
    """Name a change of RoPE as [model] does, by its base and by its scaling."""
    if _ROPE not in changes:
        return changes
    old, new = map(_rope_parts, changes[_ROPE])
    others = {name: values for name, values in changes.items() if name != _ROPE}
    return others | {name: (old[name], new[name]) for name in old if old[name] != new[name]}


def _rope_parts(rope: dict[str, Any] | None) -> dict[str, Any]:
    scaling = dict(rope or {})
    if by_layer := {kind: _rope_parts(each) for kind, each in scaling.items() if isinstance(each, dict)}:
        return {name: {kind: parts[name] for kind, parts in by_layer.items()} for name in _rope_parts(None)}
    theta = scaling.pop("rope_theta", None)
    return {"rope_theta": theta, "rope_scaling": scaling}


def _compute_the_same(original: Fields, other: Fields) -> bool:
    """Compare the logits, at the first positions and across the context that both models have."""
    try:
        other = _completed(other)
        sizes = [replace(hf_config.transformers_shape(fields), max_seq_len=0) for fields in (original, other)]
        if sizes[0] != sizes[1]:
            return False
        context = min(fields["max_position_embeddings"] for fields in (original, other))
        with _seeded():
            first, second = map(_random_model, _shrunk(original, other))
            first.get_input_embeddings().weight[::2] *= 1e-2  # so that a norm's epsilon shows
            second.load_state_dict(first.state_dict())
            tokens = torch.randint(VOCABULARY, (1, FIELD_TOKENS))
            return all(
                _compute_alike(first, second, tokens, torch.linspace(0, length - 1, FIELD_TOKENS).long())
                for length in (min(FIELD_TOKENS, context), context)
            )
    except Exception:  # noqa: BLE001  (the fields of a trial may contradict each other, or need other tensors)
        return False


def _compute_alike(first: Any, second: Any, tokens: torch.Tensor, positions: torch.Tensor) -> bool:
    # Without a mask, transformers would take each gap in the positions for the end of a document.
    inputs = {"position_ids": positions[None], "attention_mask": torch.ones_like(tokens)}
    expected = first(tokens, **inputs).logits
    return _agree(second(tokens, **inputs).logits, expected, FIELD_TOLERANCE)


def _completed(fields: Fields) -> Fields:
    """Return the fields with the defaults and in the spelling of the installed ``transformers``."""
    return loaded_config(fields).to_dict()


def _shrunk(*configs: Fields) -> list[Fields]:
    """Shrink `_completed` configs of the same sizes alike, so that they still differ wherever they did.

    One layer of each kind stays, and the last. Heads keep their size, on which RoPE depends.
    """
    count = configs[0]["num_hidden_layers"]
    lists = [values for fields in configs for values in hf_config.per_layer(fields).values()]
    first_of_kind = {repr([values[i] for values in lists]): i for i in reversed(range(count))}
    layers = sorted({*first_of_kind.values(), count - 1})
    windows = _short_windows(configs)
    narrow = [_narrowed(fields, windows) for fields in configs]
    try:
        return [_completed(hf_config.with_layers(fields, layers)) for fields in narrow]
    except Exception:  # noqa: BLE001  (a family may have other fields that count or name its layers)
        return narrow


def _short_windows(configs: Sequence[Fields]) -> dict[int, int]:
    """Give each attention window another short one. A window that covers the whole context has no effect, and stays."""
    context = configs[0]["max_position_embeddings"]
    windows = {fields.get("sliding_window") or context for fields in configs}
    return {window: WINDOW + rank for rank, window in enumerate(sorted(windows)) if window < context}


def _narrowed(fields: Fields, windows: dict[int, int]) -> Fields:
    shape = hf_config.transformers_shape(fields)
    replaced = {
        "hidden_size": 2 * shape.head_dim,
        "num_attention_heads": 2,
        "num_key_value_heads": 2 if shape.n_kv_heads == shape.n_heads else 1,
        "intermediate_size": 32,
        "vocab_size": VOCABULARY,
        **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 0),
    }
    if (window := fields.get("sliding_window")) in windows:
        replaced["sliding_window"] = windows[window]
    return fields | {name: value for name, value in replaced.items() if fields.get(name) is not None}


def _random_model(fields: Fields) -> Any:
    """Return ``transformers``' own model, with weights that are large enough to show a soft cap, and any bias."""
    model = causal_lm(fields, "eager").eval()
    for parameter in model.parameters():
        parameter.add_(torch.randn_like(parameter), alpha=0.2)
    return model


@contextmanager
def _seeded() -> Iterator[None]:
    """Draw the same numbers each time, without gradients, and leave the run's generator as it was."""
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(0)
        yield
