"""Find the fields in which two config.json files make the same weights compute different functions.

Shrunk copies of both models are run, so a field's spelling, its default and a field without effect do not count.
"""

from dataclasses import replace
from typing import Any

import torch

from torchtitan_diloco.config import hf_fields
from torchtitan_diloco.titan.hf.building import Fields
from torchtitan_diloco.titan.hf.shrinking import VOCABULARY, WINDOW, completed, random_model, seeded, shrunk

TOKENS = 3 * WINDOW
TOLERANCE = 1e-6
"""Relative to the largest logit. Equal models run the same kernels, so they do not even differ by rounding."""
_ROPE = "rope_parameters"


def effective_changes(of_weights: Fields, of_model: Fields) -> dict[str, tuple[Any, Any]]:
    """Return the two values of each field that changes an output. The model may have only the first layers."""
    original = completed(of_weights)
    wanted = completed(of_model)
    if wanted["num_hidden_layers"] < original["num_hidden_layers"]:
        original = hf_fields.with_layers(original, list(range(wanted["num_hidden_layers"])))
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
        other = completed(other)
        sizes = [replace(hf_fields.shape(fields), max_seq_len=0) for fields in (original, other)]
        if sizes[0] != sizes[1]:
            return False
        context = min(fields["max_position_embeddings"] for fields in (original, other))
        with seeded():
            first, second = map(random_model, shrunk(original, other))
            first.get_input_embeddings().weight[::2] *= 1e-2  # so that a norm's epsilon shows
            second.load_state_dict(first.state_dict())
            tokens = torch.randint(VOCABULARY, (1, TOKENS))
            return all(
                _agree(first, second, tokens, torch.linspace(0, length - 1, TOKENS).long())
                for length in (min(TOKENS, context), context)
            )
    except Exception:  # noqa: BLE001  (the fields of a trial may contradict each other, or need other tensors)
        return False


def _agree(first: Any, second: Any, tokens: torch.Tensor, positions: torch.Tensor) -> bool:
    # Without a mask, transformers would take each gap in the positions for the end of a document.
    inputs = {"position_ids": positions[None], "attention_mask": torch.ones_like(tokens)}
    expected = first(tokens, **inputs).logits
    return bool((second(tokens, **inputs).logits - expected).abs().max() <= TOLERANCE * expected.abs().max())
