"""A pattern search on a logarithmic grid. The next trial depends only on the earlier ones, so a search can resume."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

Point = dict[str, float]
"""The tuned settings, by TOML key."""

Position = tuple[float, ...]
"""The distance from the start along each setting, in strides."""

INNER_LR, OUTER_LR, MOMENTUM = "optimizer.lr", "semi_sync.outer.lr", "semi_sync.outer.momentum"
BETA1, BETA2, ERROR_DECAY = "optimizer.beta1", "optimizer.beta2", "semi_sync.codec.error_decay"
DECAYS = (MOMENTUM, BETA1, BETA2, ERROR_DECAY)
STRIDES = {INNER_LR: 2.0, MOMENTUM: 2.0, BETA1: 2.0, BETA2: 4.0, ERROR_DECAY: 4.0}
"""The factor of one stride. For a decay rate, it scales the horizon 1 / (1 - decay)."""
OTHER_STRIDE = math.sqrt(2)
MAX_DECAY = 0.9999
MIN_DECAYS = {ERROR_DECAY: 0.01}
"""For the decay rates that must not be 0."""


@dataclass(frozen=True)
class Search:
    """The state of a search from ``start``. ``losses`` holds the trials in order, with infinity if one diverged.

    Good outer settings lie near a curve of constant lr / sqrt(1 - momentum). Raising the momentum at a constant rate
    overshoots, which traps a search at low momentum, so a move of the momentum follows that curve.
    """

    start: Point
    losses: Mapping[Position, float]
    first_level: ClassVar[int] = 0
    """How often the stride is halved before the first move."""

    def point(self, position: Position) -> Point:
        factors = {
            key: STRIDES.get(key, OTHER_STRIDE) ** strides
            for key, strides in zip(self.start, position, strict=True)
        }
        point = {key: value * factors[key] for key, value in self.start.items()}
        for key in point.keys() & DECAYS:
            point[key] = min(
                max(MIN_DECAYS.get(key, 0.0), 1 - (1 - self.start[key]) / factors[key]), MAX_DECAY
            )
        if MOMENTUM in point:
            point[OUTER_LR] *= math.sqrt((1 - point[MOMENTUM]) / (1 - self.start[MOMENTUM]))
        return {key: float(f"{value:.4g}") for key, value in point.items()}

    @property
    def best(self) -> Position:
        return min(self.losses, key=self.losses.__getitem__)

    def next_position(self) -> Position:
        """Return an untried neighbour of the best trial. The stride halves when all neighbours are worse."""
        if not self.losses:
            return (0.0,) * len(self.start)
        for level in range(self.first_level, 16):
            moves = [move for move in self._moves() if self._is_new(self._neighbour(*move, 0.5**level))]
            if moves:
                return self._neighbour(*min(moves, key=lambda move: self._slope(*move)), 0.5**level)
        raise ValueError(f"no untried settings are left near {self.point(self.best)}; use fewer trials")

    def edges(self) -> list[str]:
        """Return the settings in which the best trial has no neighbour on one side, except at a limit."""
        best, keys = self.best, list(self.start)

        def is_bounded(axis: int, sign: int) -> bool:
            limit = MIN_DECAYS.get(keys[axis], 0) if sign < 0 else MAX_DECAY
            if keys[axis] in DECAYS and self.point(best)[keys[axis]] == limit:
                return True
            return any(
                sign * (other[axis] - best[axis]) > 0 and _distance(other, best, axis) < 1
                for other in self.losses
            )

        return [key for axis, key in enumerate(keys) if not (is_bounded(axis, 1) and is_bounded(axis, -1))]

    def _moves(self) -> list[tuple[int, int]]:
        return list(itertools.product(range(len(self.start)), (1, -1)))

    def _neighbour(self, axis: int, sign: int, stride: float) -> Position:
        return tuple(x + sign * stride * (i == axis) for i, x in enumerate(self.best))

    def _is_new(self, position: Position) -> bool:
        return self.point(position) not in map(self.point, self.losses)

    def _slope(self, axis: int, sign: int) -> float:
        """Estimate a move's change of the loss from the nearest two trials that differ only along its axis."""
        pairs = [
            (a, b)
            for a, b in itertools.permutations(self.losses, 2)
            if sign * (b[axis] - a[axis]) > 0
            and not _distance(a, b, axis)
            and self.losses[a] != self.losses[b]
        ]
        if not pairs:
            return 0.0
        target = self._neighbour(axis, sign, 1.0)
        a, b = min(pairs, key=lambda pair: math.dist(pair[0], self.best) + math.dist(pair[1], target))
        return (self.losses[b] - self.losses[a]) / abs(b[axis] - a[axis])


class Refinement(Search):
    """A few trials that adapt the best point of a short run to a longer one, in half strides.

    It first tries what longer runs tend to need: a longer horizon of the first decay rate, then a lower inner rate. After
    that, it follows the steeper of those two slopes.
    """

    first_level = 1

    def next_position(self) -> Position:
        expected = self._expected_moves()
        if 0 < len(self.losses) <= len(expected):
            position = self._neighbour(*expected[len(self.losses) - 1], 0.5)
            if self._is_new(position):
                return position
        return super().next_position()

    def edges(self) -> list[str]:
        """So few trials cannot surround a point; the edges that count are those of the short search."""
        return []

    def _expected_moves(self) -> list[tuple[int, int]]:
        keys = list(self.start)
        decays = [(axis, 1) for axis, key in enumerate(keys) if key in DECAYS]
        return [*decays[:1], (keys.index(INNER_LR), -1)]

    def _moves(self) -> list[tuple[int, int]]:
        return [(axis, sign * way) for axis, sign in self._expected_moves() for way in (1, -1)]


def _distance(a: Sequence[float], b: Sequence[float], ignored_axis: int) -> float:
    return max(
        (abs(x - y) for i, (x, y) in enumerate(zip(a, b, strict=True)) if i != ignored_axis), default=0
    )
