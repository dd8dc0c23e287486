"""Reassign data shards at slot boundaries. All ranks call these functions together."""

from typing import TYPE_CHECKING

from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.semi_sync.skipped_steps import log_skipped_steps

if TYPE_CHECKING:
    from torchtitan_diloco.semi_sync.streaming_loop import StreamingLoop


def wait_for_shards(loop: "StreamingLoop", step: int) -> int:
    """While the island has no data, follow the slots without training. Return the step to continue from."""
    while loop.data.idle and step < loop.clock.last_step and not loop.withdrawn:
        due = max(step, loop.clock.due(loop.next_slot))
        log_skipped_steps(loop.setup, step, due, "no data shard is assigned to it until a slot commits")
        step = loop.apply_and_send(due, at_once=True)
        if loop.transport:
            loop.transport.progress(loop.clock.progress(step))
    return step


def after_slot(loop: "StreamingLoop", outcome: Outcome, discarded: bool) -> None:
    """Update the shard assignment. ``discarded`` means that the island dropped non-finite weights in this slot."""
    if not loop.hand_over:
        return
    if discarded and outcome.status == "failed":
        loop.data.discard(loop.outer)
    loop.data.settle(loop.outer, outcome)
