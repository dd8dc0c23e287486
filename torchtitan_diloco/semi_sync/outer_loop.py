"""Base class of methods that exchange fragments in slots.

Subclasses define what an inner step and a slot do (see ``methods/diloco.py``). ``loop_state`` has what the island
knows, and four modules work on that state:

- ``entry`` joins, resumes, heals and follows rollbacks.
- ``resets`` discards progress that must not be merged.
- ``corrections`` lowers the learning rate of a rejected island, or stops it.
- ``loop_checkpoint`` saves and restores the loop.
"""

import weakref
from abc import abstractmethod
from collections.abc import Callable
from typing import Any

import torch

from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.corrections import Corrections, lower_scale
from torchtitan_diloco.semi_sync.entry import Entry
from torchtitan_diloco.semi_sync.entry_plan import Situation
from torchtitan_diloco.semi_sync.loop_checkpoint import describe_loop, restore_loop
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.loss_guard import Verdict
from torchtitan_diloco.semi_sync.partition import dump
from torchtitan_diloco.semi_sync.resets import Resets


class OuterLoop(LoopState):
    """One rank's part of an island's outer loop. The training threads of all ranks make each call together."""

    entry_class = Entry
    withdrawn = False
    """Whether a slot was withdrawn because the island is draining."""
    _left = False

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        # Without a reference cycle, the outer state's memory is freed as soon as the loop is dropped.
        state = weakref.proxy(self)
        self.progress_resets = Resets(state)
        self.run_entry = self.entry_class(state, self.progress_resets)
        self._corrections = Corrections(state, self.progress_resets, lambda than: state.find_correction(than))

    @abstractmethod
    def exchange(self, step: int, at_once: bool = False) -> int:
        """Apply the results and send the fragments due after ``step``. Return the step to continue from."""

    # ---- joining -----------------------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        self.begun = progress
        if self.budget and self.initial_tokens(progress) >= self.budget.tokens:
            return self.clock.last_step
        return self.clock.own_step(progress)

    def join(self, step: int) -> int:
        step = self.run_entry.join(step)
        if self.run_entry.situation is Situation.FINISHED:
            return step
        self.setup.trace.step = step
        self.setup.trace.event("join", slot=self.next_slot)
        self.token_account.open([self.unmerged_tokens(i) for i in range(len(self.fragments))])
        if self.setup.dump_sends and self.outer and step == 0:
            self._dump("founding", list(enumerate(unsharded(state.anchor) for state in self.outer.states)))
        self._corrections.after_join()
        # The island may have stopped or joined between a slot's last inner step and its outcome.
        return self.exchange(step)

    def keep_up(self, step: int) -> int:
        """Return the step to continue from, skipping ahead if this island joined while the others were training.

        Only executed steps count towards the merge weight.
        """
        if (step_s := self.catch_up.step_time()) is None:
            return step
        return self.run_entry.skip_ahead(step, step_s)

    # ---- guarding ----------------------------------------------------------------------------------------------------

    def reset_non_finite(self) -> None:
        """Reset every fragment and the inner optimizer, since any remaining non-finite value would spread."""
        self.progress_resets.after_damage("non_finite")

    def reset_rejected(self) -> None:
        """Reset the island after the guard has rejected its delta. Raises Rejected if that has happened too often."""
        self.progress_resets.after_rejection()
        self._corrections.after_rejection(may_exit=not self.complete())

    def find_correction(self, than: float) -> float:
        """See ``corrections.lower_scale``. Gateway only."""
        return lower_scale(self, than)

    def check_loss(self, step: int, slot: int, may_exit: bool = True, skips_to: int = 0) -> Verdict:
        """Judge the island's weights before it sends for ``slot`` or stops. Reset it if they are rejected.

        With ``may_exit``, raises Rejected if that has happened too often. The verdict is deferred only if the island
        trains on, after ``step`` or the step that it ``skips_to``.
        """
        can_wait = max(step, skips_to) < self.clock.last_step and not self.data.idle
        verdict = self.loss_guard.check(step, self.own_interval(slot), can_wait)
        if verdict.outlier and self.session:
            self.session.guard.risen(self.clock.fragment_of(slot), slot, verdict)
        if verdict.is_rejected:
            self.progress_resets.after_rejection()
            self.data.discard(self.outer)
            self._corrections.after_rejection(may_exit)
        else:
            self._corrections.after_check()
        return verdict

    # ---- stepping ----------------------------------------------------------------------------------------------------

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        self.rewarm.before_step()
        if self.session:
            self.session.before_step(self.own_interval(self.next_slot))
        self.data.before_step(self.outer)
        return super().inner_step(step, train)

    def keep_alive(self) -> None:
        """Tell the transport that the training loop is making progress between two steps."""
        if self.session and self.session.transport:
            self.session.transport.publish(self.session.state)

    def _count_step(self, tokens: int) -> None:
        self.counters.count_step(tokens)
        self.token_account.train(tokens)
        self.data.stepped(self.outer)

    # ---- checkpointing and leaving -----------------------------------------------------------------------------------

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        if self.session is None or self.session.outer is None:
            return {}, {}
        return describe_loop(self, self.session)

    def allocate(self, name: str) -> torch.Tensor | None:
        """Return the sharded tensor to read an entry of ``state`` into, or None if rank 0 holds it."""
        index = name.rpartition(".")[2]
        known = index.isdigit() and int(index) < len(self.fragments)
        return self.storage.new_values(int(index)) if known else None

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        restore_loop(self, self.run_entry.gateway, description, tensors)

    def _dump(self, name: str, flats: list[tuple[int, torch.Tensor]]) -> None:
        """Write flat fragments, given with their indices, for ``debug.dump_sends``."""
        assert self.setup.dump_sends is not None
        last = flats[-1][0]
        counts = {"steps": self.counters.steps[last], "tokens": self.counters.tokens[last], "fragment": last}
        dump(self.setup.dump_sends / f"{name}.safetensors", self.fragments, flats, counts)

    def leave(self, reason: str) -> None:
        buffer_pool.release()
        self.token_account.close(reason)
        if self.session:
            self.session.leave(reason)
        self.storage.before_replace = lambda description: None  # it refers to this object
        if reason == "done" and not self._left:
            self.storage.wait_for_rank_zero()
        self._left = True
