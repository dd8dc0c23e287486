"""Estimate the run's tokens for an earlier checkpoint or tape. Up to 1.0.0, islands kept only the merged tokens."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torchtitan_diloco.outer.slots import SlotClock


def estimate_before_1_1(
    clock: SlotClock, merged: int, slot: int, step: int, own: Sequence[int], islands: int
) -> int:
    """Return the tokens that set the learning rate after ``step`` in a run of those releases, for its replay.

    Args:
        merged: The run's merged tokens before ``slot``.
        own: The island's unsent tokens in each fragment.
    """
    sent_at = sum(clock.due(each) for each in range(max(0, slot - clock.fragments), slot))
    if not sent_at or merged <= 1:  # pretrained weights count as one token
        return merged + max(own) * islands
    return max(merged + sum(own) // len(own), merged * step * clock.fragments // sent_at)


def run_tokens_of(description: Mapping[str, Any], due: Callable[[int], int]) -> Mapping[str, Any]:
    """Return the argument of ``RunTokens.restore`` for a checkpoint's description.

    For an earlier checkpoint, each fragment's whole past counts as one merge. The estimate then begins with the run's mean
    tokens per step, which that release has used for the learning rate.

    Args:
        due: Returns the island's step at which a slot is due.
    """
    stored: Mapping[str, Any] | None = description["own"].get("run_tokens")
    if stored is not None:
        return stored
    fragments = description["outer"]["fragments"]
    latest = int(description["outer"]["slot"]) - 1
    totals = []
    for index, fragment in enumerate(fragments):
        slot = latest - (latest - index) % len(fragments)
        has_merged = fragment["tokens"] and slot >= 0
        totals.append((fragment["tokens"], due(slot) if has_merged else 0))
    # Pretrained weights count as one token.
    merges = [(tokens, step) for tokens, step in totals if tokens > 1 and step]
    return {"totals": totals, "merges": merges}
