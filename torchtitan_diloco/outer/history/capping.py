"""Lower the weights of the sources that would pass their caps, in all phases of a run at once.

Each such source gets one factor below 1 on its weight in every phase, so that it ends at its cap and the phases keep
their proportions. The other sources take what it leaves. The factors come from iterative proportional fitting. With one
phase and equal weights, the result is UniMax (Chung et al. 2023, arXiv:2304.09151).

Suffixes give the axes of an array: P for the phases, and S for the sources.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.outer.history.weights import LARGEST_WEIGHT, Weight, as_numbers, is_share

Floats = npt.NDArray[np.float64]
Flags = npt.NDArray[np.bool_]

MOST_ROUNDS = 2000
"""Fitting is slowest where the caps barely fill the budget, and is then within about 1/MOST_ROUNDS of them."""
CONVERGED = 1e-11
"""The fitting ends once no source's part of a phase grows by more than this share in a round."""
SLACK = 2e-3
"""A source counts as beyond its cap if the fitting leaves it more than this share above."""
NO_ROOM = 1e-12
"""The tokens that stand for none, so that their logarithm is finite."""
NEGLIGIBLE = 1e-9
"""A source without room gets weight 0 if its part of a phase is below this."""
DIGITS = 10
"""Weights are rounded to this many digits, which hides the differences between machines."""


@dataclass(frozen=True, slots=True)
class _Phases:
    """The wanted mixtures.

    Attributes:
        tokens_P: The length of each phase.
        parts_PS: Each source's part of a phase, as a fraction of 1.
        is_share_PS: Whether that part is fixed, so that it does not grow when another source is capped.
    """

    tokens_P: Floats
    parts_PS: Floats
    is_share_PS: Flags

    def fitted(self, room_S: Floats) -> Floats:
        """Return the parts with which each source reads at most ``room_S`` tokens, as far as that is possible."""
        is_read_PS = self.parts_PS > 0
        log_factors_S = np.zeros_like(room_S)
        with np.errstate(divide="ignore", invalid="ignore"):  # a weight of 0 has the logarithm -inf
            log_wanted_PS = np.log(self.parts_PS)
            log_parts_PS = log_wanted_PS
            for _ in range(MOST_ROUNDS):
                read_S = self.tokens_P @ np.exp(log_parts_PS)
                log_factors_S = np.minimum(0.0, log_factors_S + np.log(room_S) - np.log(read_S))
                before_PS = log_parts_PS
                log_parts_PS = self._filled(log_wanted_PS + log_factors_S)
                if (log_parts_PS - before_PS)[is_read_PS].max() < CONVERGED:
                    break
        return np.exp(log_parts_PS)

    def _filled(self, log_parts_PS: Floats) -> Floats:
        """Scale the parts that are no shares, so that each phase adds up to 1."""
        rest_P1 = 1 - np.exp(log_parts_PS).sum(axis=1, where=self.is_share_PS, keepdims=True)
        log_free_PS = np.where(self.is_share_PS, -np.inf, log_parts_PS)
        log_free_PS -= log_free_PS.max(axis=1, keepdims=True)
        log_free_PS += np.log(rest_P1 / np.exp(log_free_PS).sum(axis=1, keepdims=True))
        return np.where(self.is_share_PS, log_parts_PS, log_free_PS)

    def overfull(self, parts_PS: Floats, room_S: Floats) -> Flags:
        """Return whether each phase reads a source that ends beyond its room, by at least a token."""
        is_beyond_S = self.tokens_P @ parts_PS > (1 + SLACK) * room_S + 1
        return np.asarray(parts_PS.sum(axis=1, where=is_beyond_S) > SLACK)

    def without_shares(self, is_affected_P: Flags) -> "_Phases":
        """Let the shares of some phases grow like any other weight."""
        return replace(self, is_share_PS=self.is_share_PS & ~is_affected_P[:, None])


def within_caps(
    wanted: Sequence[Mapping[str, Weight]],
    lengths: Sequence[int],
    caps: Mapping[str, float],
    read: Mapping[str, float],
) -> tuple[list[dict[str, float]], bool]:
    """Return the weights of each phase, whose sum stays the same, and whether the caps and the shares can all hold.

    A share grows only if the other sources of its phase cannot take the rest. If no mixture can fill some phases, their
    sources pass their caps alike, and get no weight in any other phase.

    Args:
        wanted, lengths: The weights and the tokens of each phase.
        caps, read: The most tokens of each source, and those that the run has read before these phases.
    """
    numbers = [as_numbers(each) for each in wanted]
    names = sorted({name for each in numbers for name, weight in each.items() if weight})
    numbers_PS = np.array([[each.get(name, 0.0) for name in names] for each in numbers])
    total_P1 = numbers_PS.sum(axis=1, keepdims=True)
    is_share_PS = np.array([[is_share(each.get(name)) for name in names] for each in wanted])
    # A phase without tokens needs weights too, since a run ends a little after its budget.
    phases = _Phases(np.maximum(1.0, np.array(lengths, dtype=float)), numbers_PS / total_P1, is_share_PS)
    phases = phases.without_shares(~numbers_PS.any(axis=1, where=~is_share_PS))
    caps_S = np.array([caps.get(name, math.inf) for name in names])
    read_S = np.array([read.get(name, 0.0) for name in names])
    room_S = np.maximum(NO_ROOM, caps_S - read_S)

    parts_PS = phases.fitted(room_S)
    is_overfull_P = phases.overfull(parts_PS, room_S)
    is_feasible = not is_overfull_P.any()
    if is_share_PS[is_overfull_P].any():
        phases = phases.without_shares(is_overfull_P)
        parts_PS = phases.fitted(room_S)
        is_overfull_P = phases.overfull(parts_PS, room_S)
    if is_overfull_P.any():
        # With next to no room, these sources are read only where nothing else is, in proportion to that room.
        is_short_S = numbers_PS[is_overfull_P].any(axis=0) & np.isfinite(caps_S)
        tokens = phases.tokens_P[is_overfull_P].sum()
        room_S[is_short_S] = NO_ROOM * _evened(caps_S[is_short_S], read_S[is_short_S], tokens)
        parts_PS = phases.without_shares(is_overfull_P).fitted(room_S)

    parts_PS[(parts_PS < NEGLIGIBLE) & (room_S < 1)] = 0.0
    weights_PS = parts_PS * np.minimum(LARGEST_WEIGHT, total_P1)
    capped = []
    for each, row in zip(numbers, weights_PS.tolist(), strict=True):
        by_name = dict(zip(names, row, strict=True))
        capped.append({name: float(f"{by_name.get(name, 0.0):.{DIGITS}g}") for name in each})
    return capped, is_feasible


def _evened(caps_S: Floats, read_S: Floats, tokens: float) -> Floats:
    """Return the parts of further ``tokens`` that bring all sources to about the same multiple of their caps."""
    multiple = (read_S.sum() + tokens) / caps_S.sum()
    missing_S = np.maximum(NO_ROOM * caps_S, multiple * caps_S - read_S)
    return np.asarray(missing_S / missing_S.sum())
