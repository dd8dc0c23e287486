"""Freeze parameters, which are then neither trained nor exchanged, and identify them in a run's state."""

import hashlib
import json
from collections.abc import Iterable, Sequence
from pathlib import Path

import torch
from torch import nn

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.store import commit_marker
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.outer_state import State

WITHOUT_FROZEN = "without_frozen"
"""Key in a checkpoint's outer.json if its outer state omits frozen parameters."""


def freeze(
    model_parts: Sequence[nn.Module], modules: Sequence[str], group: IslandGroup | None = None
) -> set[str]:
    """Freeze the named modules, and return the canonical names of all the island's frozen parameters.

    Call on all ranks before the first forward pass. Raises UserError if ``modules`` does not fit the model.
    """
    layout = [tensor for tensor in canonical_layout(model_parts) if isinstance(tensor.source, nn.Parameter)]
    frozen = {t.name: not t.source.requires_grad or _within(t.name, modules) for t in layout}
    for tensor in layout:
        if frozen[tensor.name]:
            tensor.source.requires_grad_(False)
    for of_rank in group.all_gather(frozen) if group else ():
        frozen |= of_rank
    if unknown := [module for module in modules if not any(_within(name, [module]) for name in frozen)]:
        there = ", ".join(dict.fromkeys(name.partition(".")[0] for name in frozen))
        raise UserError(
            f'model.freeze: "{unknown[0]}" has no parameters of its own; name {there} or a part such as layers.0'
        )
    for gate in filter(lambda name: ".w1" in name, frozen) if modules else ():
        if frozen.get(up := gate.replace(".w1", ".w3"), frozen[gate]) != frozen[gate]:
            raise UserError(
                f"model.freeze: {gate} and {up} are one tensor since TorchTitan 0.4; freeze both or neither"
            )
    if modules and all(frozen.values()):
        raise UserError("model.freeze: leaves nothing to train; remove a module")
    return {name for name in frozen if frozen[name]}


def _within(name: str, modules: Iterable[str]) -> bool:
    return any(f"{name}.".startswith(f"{module}.") for module in modules)


def were_frozen_exchanged(checkpoints: Path) -> bool:
    """Whether the island's newest outer state includes frozen parameters, so that its run must keep exchanging them."""
    for checkpoint in commit_marker.checkpoints(checkpoints):
        try:
            return WITHOUT_FROZEN not in json.loads(StepPaths(checkpoint.path).description.read_text())
        except (OSError, ValueError):  # loading reports damage
            continue
    return False


def marked_without_frozen(state: State, parameters: IslandParameters) -> State:
    """Add `WITHOUT_FROZEN` to an outer state that omits frozen parameters."""
    return (state[0] | {WITHOUT_FROZEN: True}, state[1]) if parameters.omitted and state[0] else state


def checksum_of_frozen(parameters: IslandParameters) -> str:
    """Identify the omitted parameters by the sums of their bit patterns, which no sharding changes. Collective."""
    own = {
        name: int(shard.float().view(torch.int32).sum(dtype=torch.int64))
        for name, shard in parameters.omitted_shards()
    }
    ranks = parameters.group.all_gather(own)
    sums = {name: sum(rank.get(name, 0) for rank in ranks) for name in sorted(parameters.omitted)}
    return hashlib.sha256(json.dumps(sums).encode()).hexdigest()[:16]
