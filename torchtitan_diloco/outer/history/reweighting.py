"""The amendments that set the weights of a run's sources, with what later plans of the mixture need to know."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from torchtitan_diloco.outer.history.amendments import (
    COMPUTED_WEIGHTS,
    ORIGIN_READ,
    SOURCES,
    STAGES,
    TOKENS,
    WANTED_WEIGHTS,
    WEIGHTS,
    WEIGHTS_SINCE,
    Amendment,
    Changes,
)
from torchtitan_diloco.outer.history.stages import by_run_name
from torchtitan_diloco.outer.history.weights import Weight


@dataclass(frozen=True, slots=True)
class Reweighting:
    """A change of the weights.

    Attributes:
        weights: The numbers that the islands read by.
        wanted: The weights that the user has asked for, in a run with caps or shares. None for those of ``amend``.
        since: The merged tokens at which the weights were planned, in a run with caps. None for those of ``amend``.
        origin_read: With the first weights of a branch with caps, the tokens that its origin has read of each source.
    """

    weights: Mapping[str, float]
    wanted: Mapping[str, Weight] | None = None
    since: int | None = None
    origin_read: Mapping[str, float] | None = None

    @classmethod
    def of(cls, amendment: Amendment) -> "Reweighting":
        return cls(*map(amendment.new_value, (WEIGHTS, WANTED_WEIGHTS, WEIGHTS_SINCE, ORIGIN_READ)))

    def changes(self) -> Changes:
        """Return the changes of its amendment."""
        pairs = {
            WEIGHTS: ({}, self.weights),
            WANTED_WEIGHTS: ({}, self.wanted),
            WEIGHTS_SINCE: (0, self.since),
            ORIGIN_READ: ({}, self.origin_read),
        }
        return {key: [old, new] for key, (old, new) in pairs.items() if new is not None}

    @property
    def before_caps(self) -> Mapping[str, Weight]:
        return self.weights if self.wanted is None else self.wanted

    @property
    def is_of_release_1_1(self) -> bool:
        """Whether the caps follow the rule of release 1.1.0, which has not stored the wanted weights."""
        return self.since is not None and self.wanted is None

    def renamed(self, names: Mapping[str, str]) -> "Reweighting":
        return Reweighting(
            by_run_name(self.weights, names),
            None if self.wanted is None else by_run_name(self.wanted, names),
            self.since,
            None if self.origin_read is None else by_run_name(self.origin_read, names),
        )


def reweightings(amendments: Iterable[Amendment]) -> dict[str, Reweighting]:
    """Return the changes of the weights in their order, by the ids of their amendments."""
    return {each.id: Reweighting.of(each) for each in amendments if WEIGHTS in each.changes}


def reasons_to_plan(amendments: Iterable[Amendment]) -> int:
    """Count the amendments that change what the caps are planned for."""
    return sum(
        not each.id.startswith(COMPUTED_WEIGHTS)
        and not each.changes.keys().isdisjoint((WEIGHTS, TOKENS, STAGES, SOURCES))
        for each in amendments
    )
