"""Base class of methods that exchange fragments in slots.

Subclasses define what an inner step and a slot do (see ``methods/diloco.py``). A method owns a ``LoopState``, which has
what the island knows, and three modules work on that state:

- ``entry`` joins, resumes, heals and follows rollbacks.
- ``corrections`` checks the loss, and lowers the learning rate of a rejected island or stops it.
- ``loop_checkpoint`` saves and restores the loop.
"""

import weakref
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

import torch

from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import SemiSync
from torchtitan_diloco.semi_sync.data.budget import tokens_before
from torchtitan_diloco.semi_sync.entry.plan import Situation
from torchtitan_diloco.semi_sync.entry.ranks import Entry
from torchtitan_diloco.semi_sync.guard.corrections import Corrections
from torchtitan_diloco.semi_sync.loop_checkpoint import describe_loop, restore_loop
from torchtitan_diloco.semi_sync.loop_state import LoopState


class OuterLoop(SemiSync):
    """One rank's part of an island's outer loop. The training threads of all ranks make each call together."""

    _left = False

    def __init__(self, loop: LoopState, entry_class: type[Entry] = Entry) -> None:
        self.setup = loop.setup
        self.loop = loop
        self.corrections = Corrections(loop)
        # Without a reference cycle, the outer state's memory is freed as soon as the method is dropped.
        method = weakref.proxy(self)
        self.run_entry = entry_class(loop, checkpoint=lambda: method.state())

    @property
    def outer(self) -> OuterState | None:
        """The anchors and the outer optimizer's state. None except on the gateway."""
        return self.loop.outer

    @property
    def next_slot(self) -> int:
        """The slot that the island sends next."""
        return self.loop.next_slot

    @property
    def rollbacks(self) -> tuple[Rollback, ...]:
        return self.loop.rollbacks

    @abstractmethod
    def exchange(self, step: int) -> int:
        """Apply the results and send the fragments due after ``step``. Return the step to continue from."""

    # ---- joining -----------------------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        loop = self.loop
        setup = self.setup
        loop.begun = progress
        loop.initial_tokens = self.inherited_tokens or tokens_before(progress, setup.steps, setup.tokens or 0)
        loop.initial_amendments = self.inherited_amendments
        if loop.budget and loop.initial_tokens >= loop.budget.tokens:
            return loop.clock.last_step
        return loop.clock.own_step(progress)

    def join(self, step: int) -> int:
        loop = self.loop
        step = self.run_entry.join(step)
        if self.run_entry.situation is Situation.FINISHED:
            return step
        self.setup.trace.step = step
        self.setup.trace.event("join", slot=loop.next_slot)
        loop.token_account.open([loop.unmerged_tokens(i) for i in range(len(loop.fragments))])
        if self.setup.dump_sends and self.outer and step == 0:
            loop.dump("founding", list(enumerate(unsharded(state.anchor) for state in self.outer.states)))
        self.corrections.after_join()
        # The island may have stopped or joined between a slot's last inner step and its outcome.
        return self.exchange(step)

    # ---- stepping ----------------------------------------------------------------------------------------------------

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        loop = self.loop
        loop.rewarm.before_step()
        if loop.session:
            loop.session.before_step(loop.own_interval(loop.next_slot))
        loop.data.before_step(self.outer)
        return super().inner_step(step, train)

    def keep_alive(self) -> None:
        """Tell the transport that the training loop is making progress between two steps."""
        session = self.loop.session
        if session and session.transport:
            session.transport.publish(session.state)

    def progress(self, step: int) -> int:
        return self.loop.clock.progress(step)

    def schedule_step(self, step: int) -> int:
        loop = self.loop
        if loop.budget is None:
            return self.progress(step)
        return loop.budget.schedule_step(loop.clock, step, loop.counters.tokens)

    def lr_scale(self) -> float:
        return self.loop.lr_scale()

    def last_step(self) -> int:
        return self.loop.clock.last_step

    def complete(self) -> bool:
        return self.loop.complete()

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        return [(fragment, self.loop.anchor(fragment.index)) for fragment in self.loop.fragments]

    # ---- checkpointing and leaving -----------------------------------------------------------------------------------

    def checkpoint_revision(self) -> int:
        return super().checkpoint_revision() + self.loop.taken

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        session = self.loop.session
        if session is None or session.outer is None:
            return {}, {}
        return describe_loop(self.loop, session)

    def allocate(self, name: str) -> torch.Tensor | None:
        """Return the sharded tensor to read an entry of ``state`` into, or None if rank 0 holds it."""
        index = name.rpartition(".")[2]
        known = index.isdigit() and int(index) < len(self.loop.fragments)
        return self.loop.storage.new_values(int(index)) if known else None

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        restore_loop(self.loop, self.run_entry.gateway, description, tensors)

    def leave(self, reason: str) -> None:
        loop = self.loop
        buffer_pool.release()
        loop.token_account.close(reason)
        if loop.session:
            loop.session.leave(reason)
        loop.storage.before_replace = lambda description: None  # it refers to this object
        if reason == "done" and not self._left:
            loop.storage.wait_for_rank_zero()
        self._left = True
