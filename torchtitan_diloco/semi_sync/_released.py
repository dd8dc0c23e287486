"""Released functions that took an outer loop and are now its methods. ``_compat`` serves them at their old paths."""

from collections.abc import Mapping
from typing import Any

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync import healing
from torchtitan_diloco.semi_sync.entry_plan import RunFacts
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.semi_sync.pending import OverdueSnapshot, PendingSync
from torchtitan_diloco.semi_sync.streaming_loop import StreamingLoop


def compare(
    loop: OuterLoop, outer: OuterState, before: dict[str, Any], sent: Mapping[int, PendingSync]
) -> healing.StateChange:
    return healing.find_change(outer, before, sent, loop.data.redistributed)


def adopt(
    loop: OuterLoop, joined: Any, change: healing.StateChange, sent: Mapping[int, PendingSync], step: int
) -> int:
    run = RunFacts(joined, change)
    plan = loop.run_entry.decide(step, run)
    loop.run_entry.adopt(plan, run, sent, step)
    return plan.step


def reset_non_finite(loop: OuterLoop) -> None:
    loop.reset_non_finite()


def continue_without_results(loop: StreamingLoop, step: int, remind_s: float) -> None:
    loop.snapshot_overdue(step, remind_s)


def apply_overdue(loop: StreamingLoop, index: int, overdue: OverdueSnapshot, alpha: float) -> None:
    loop.apply_overdue(index, overdue, alpha)


def wait_for_shards(loop: StreamingLoop, step: int) -> int:
    return loop._wait_for_shards(step)


def after_slot(loop: StreamingLoop, outcome: Outcome, discarded: bool) -> None:
    loop._move_data(outcome, discarded=discarded)


SMOOTHING = 0.2  # weight of the newest step time in the former moving averages
REMEMBERED = 8  # gaps between merges that the merge watch's former estimate covered
