"""Compare a file with the settings that are in effect after the run's amendments."""

import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.source_weights import estimated_weights
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.history.amendments import AMENDABLE, LR_SCALE, TOKENS, WEIGHTS, Amendment
from torchtitan_diloco.outer.history.in_effect import (
    NOT_CONFIGURED,
    Request,
    requested,
    settings_in_effect,
    with_pending,
)

_KEYS = [key for key in AMENDABLE if key not in NOT_CONFIGURED]
"""The amendable settings that have a key in the file."""


@dataclass(frozen=True, slots=True)
class Amended:
    """An island's file and what this machine knows of its run's amendments.

    Attributes:
        adopted: Those of the hub's state, or else of the island's checkpoint.
        pending: The requests that wait at the island or at the hub, by id.
        names: The run's names for the file's sources. If they are unknown, amended weights are taken in their order.
        may_be_behind: Whether another site may have amended the run since. No finding is then an error.
    """

    config: RunConfig
    adopted: Sequence[Amendment]
    pending: Mapping[str, Request]
    names: Sequence[str] = ()
    may_be_behind: bool = False

    @property
    def _amendments(self) -> tuple[Amendment, ...]:
        return with_pending(self.adopted, self.pending)

    def in_effect(self) -> dict[str, Any]:
        """Return the values that a job would train with. The weights are a list in the order of the file's sources."""
        values = settings_in_effect(_in_file(self.config), self._amendments)
        configured = _in_file(self.config)[WEIGHTS]
        weights = values[WEIGHTS]
        if isinstance(weights, dict):
            weights = list(weights.values())
            if self.names:
                weights = list(map(values[WEIGHTS].get, self.names, configured))
        return values | {WEIGHTS: weights if len(weights) == len(configured) else configured}

    def as_config(self) -> RunConfig:
        """Return the file with the budget and the weights in effect, which decide how much of each source is read."""
        config = deepcopy(self.config)
        values = self.in_effect()
        config.training.tokens = config.training.tokens and values[TOKENS]
        if values[WEIGHTS] != estimated_weights(config):
            for source, weight in zip(config.data.sources, values[WEIGHTS], strict=True):
                source.weight = weight
        return config

    def findings(self, before: RunConfig | None, file: Path) -> Iterator[Finding]:
        """Yield an error for each edit that would change nothing, and a note for any other value that the run overrides.

        Args:
            before: The file of the island's last job, if that is known.
            file: The path of this file, for the command that a finding names.
        """
        in_effect = self.in_effect()
        amend = f"torchtitan-diloco amend {shlex.quote(str(file))}"
        for key, value in _in_file(self.config).items():
            if _is_same(value, in_effect[key]) or (key == TOKENS and not value):
                continue
            fact = (
                f"{key}: {_shown(value)} has no effect, because the run has adopted {_shown(in_effect[key])}"
            )
            remedy = (
                f"to change the run, use `{amend} {_option(key, value)}`; otherwise write the adopted value"
            )
            if key == TOKENS and self.config.training.cooldown_tokens:
                yield Finding(fact, "a cooldown cannot be shortened")
            elif key == TOKENS and value > in_effect[key] and AgreedBudget.of(self._amendments).last_step:
                yield self._spent(fact, value)
            elif self._is_edited(key, value, before):
                yield self._refusal(fact, remedy)
            elif any(key in each.changes for each in requested(self._amendments)):
                yield Finding(f"{fact} from `amend`", severity="note")  # the remedy would undo that
            else:
                yield Finding(f"{fact} from another file", remedy, severity="note")
        if in_effect[LR_SCALE] != 1:
            scaled = f"optimizer.lr: `amend --lr-scale` multiplies it by {in_effect[LR_SCALE]:g}"
            yield Finding(scaled, severity="note")

    def _refusal(self, fact: str, remedy: str) -> Finding:
        if self.may_be_behind:
            return Finding(
                f"{fact}, unless another site has amended it and this machine has yet to learn of that",
                remedy,
            )
        return Finding(fact, remedy, severity="error")

    def _is_edited(self, key: str, value: Any, before: RunConfig | None) -> bool:
        """Without an earlier file, a value counts as an edit if the run has never had it. It records no file's weights."""
        if before is not None:
            return not _is_same(value, _in_file(before)[key])
        return key != WEIGHTS and all(value not in each.changes.get(key, ()) for each in self.adopted)

    def _spent(self, fact: str, tokens: int) -> Finding:
        """Judge a budget that `amend` has lowered, once that is spent. An unfinished island still needs its job."""
        folder = island_folder(self.config)
        state = read_state(folder)
        is_done = state is not None and state.state == "done" and not has_pending_request(folder)
        return Finding(
            f"{fact} from `amend`, and has spent it",
            f"to train on, write a budget that the run has not had, such as {tokens + 1}; otherwise write the adopted value",
            severity="error" if is_done and not self.may_be_behind else "warning",
        )


def _in_file(config: RunConfig) -> dict[str, Any]:
    return {key: get(config, key) for key in _KEYS} | {WEIGHTS: estimated_weights(config)}


def _is_same(one: Any, other: Any) -> bool:
    """Compare two values of a setting. Weights count only in proportion."""
    if not isinstance(one, list):
        return bool(one == other)
    scaled = ((a * sum(other), b * sum(one)) for a, b in zip(one, other, strict=False))
    return len(one) == len(other) and all(math.isclose(*pair) for pair in scaled)


def _shown(value: Any) -> str:
    if isinstance(value, list):
        return ",".join(f"{weight:g}" for weight in value)
    return f"{value:,}" if isinstance(value, int) else str(value)


def _option(key: str, value: Any) -> str:
    return f"--weights {_shown(value)}" if key == WEIGHTS else f"--{key} {value}"
