"""Base class of methods that exchange fragments in slots, with their global model.

Subclasses define what an inner step and a slot do (see ``methods/diloco.py``). A method owns a ``LoopState``, which has
what the island knows, and three other modules work on that state:

- ``entry.ranks`` joins, resumes, heals and follows rollbacks.
- ``guard.corrections`` checks the loss, and lowers the learning rate of a rejected island or stops it.
- ``loop_checkpoint`` saves and restores it.
"""

import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from safetensors.torch import save_file

from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.data.budget import tokens_before
from torchtitan_diloco.semi_sync.entry.gateway import WarmStart
from torchtitan_diloco.semi_sync.entry.plan import Situation
from torchtitan_diloco.semi_sync.entry.ranks import Entry
from torchtitan_diloco.semi_sync.guard.corrections import Corrections
from torchtitan_diloco.semi_sync.loop_checkpoint import describe_loop, restore_loop
from torchtitan_diloco.semi_sync.loop_state import LoopState


class OuterLoop(SemiSync):
    """One rank's part of an island's outer loop. The training threads of all ranks make each call together."""

    corrections_class = Corrections
    _left = False

    def __init__(self, loop: LoopState, entry_class: type[Entry] = Entry) -> None:
        self.setup = loop.setup
        self.loop = loop
        self.corrections = self.corrections_class(loop)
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

    def begin(self, progress: int) -> int:
        loop = self.loop
        setup = self.setup
        tokens = self.inherited_tokens or tokens_before(progress, setup.steps, setup.tokens or 0)
        if gateway := self.run_entry.gateway:
            gateway.warm_start = WarmStart(progress, tokens, self.inherited_amendments)
        if loop.budget and tokens >= loop.budget.tokens:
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
            self._dump("founding", list(enumerate(unsharded(state.anchor) for state in self.outer.states)))
        self.corrections.after_join()
        # The island may have stopped or joined between a slot's last inner step and its outcome.
        return self.exchange(step)

    def _dump(self, name: str, flats: list[tuple[int, torch.Tensor]]) -> None:
        """Write flat fragments, given with their indices, for ``debug.dump_sends``. A row range is ``name[start:stop]``."""
        loop = self.loop
        folder = loop.setup.dump_sends
        assert folder is not None
        folder.mkdir(parents=True, exist_ok=True)
        views = (each for index, flat in flats for each in loop.fragments[index].views(flat))
        tensors = {piece.name: view.contiguous() for piece, view in views}
        last = flats[-1][0]
        counts = {"steps": loop.counters.steps[last], "tokens": loop.counters.tokens[last], "fragment": last}
        save_file(tensors, folder / f"{name}.safetensors", {key: str(value) for key, value in counts.items()})

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        loop = self.loop
        loop.rewarm.before_step()
        if loop.session:
            loop.session.before_step(loop.own_interval(loop.next_slot))
        loop.data.before_step(self.outer, step)
        with loop.busy_with("step"):
            return super().inner_step(step, train)

    def keep_alive(self) -> None:
        """Tell the transport that the training loop is making progress between two steps."""
        session = self.loop.session
        if session and session.transport:
            session.transport.publish(session.state)
        if self.loop.activity:
            self.loop.activity.mark()

    def progress(self, step: int) -> int:
        return self.loop.clock.progress(step)

    def schedule_step(self, step: int) -> int:
        loop = self.loop
        if loop.budget is None:
            return self.progress(step)
        return loop.budget.schedule_step(loop.run_tokens.estimate(step, loop.counters.tokens))

    def lr_scale(self) -> float:
        return self.corrections.lr_scale()

    def batch_scale(self) -> int:
        return self.loop.live_config.batch_scale(self.loop.unapplied_slot())

    def last_step(self) -> int:
        return self.loop.clock.last_step

    def complete(self) -> bool:
        return self.loop.complete()

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        return [(fragment, self.loop.anchor(fragment.index)) for fragment in self.loop.fragments]

    def checkpoint_revision(self) -> int:
        return super().checkpoint_revision() + self.run_entry.taken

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
        if reason == "done" and loop.budget and self.outer and not self._left:
            spent = min(loop.budget.tokens, self.outer.merged_tokens)
            loop.live_config.report_missed_stages(loop.clock, spent, self.outer.inherited_tokens)
        loop.token_account.close(reason)
        if loop.session:
            loop.session.leave(reason)
        loop.storage.before_replace = lambda description: None  # it refers to this object
        if reason == "done" and not self._left:
            loop.storage.wait_for_rank_zero()
        self._left = True


@contextmanager
def global_model(method: SemiSync, setup: Setup, reach: float = 0.0) -> Iterator[None]:
    """Hold the global parameters inside the context, and restore the local ones exactly on exit. Call on all ranks.

    Each rank keeps its own shards in host memory meanwhile, so neither the GPUs nor the gateway hold a second model.
    With ``reach``, the parameters move that many times the way from the global to the local ones.
    """
    assert setup.replica is not None
    fragments = method.global_parameters()
    setup.replica.reshard()
    parameters = setup.parameters
    saved = [(fragment, parameters.stage(fragment)) for fragment, _ in fragments]
    load = method.loop.data_path.load if isinstance(method, OuterLoop) else parameters.scatter
    try:
        with setup.replica.masters.left_alone():
            for fragment, values in fragments:
                load(fragment, values)
            for fragment, local in saved if reach else ():
                parameters.load(fragment, local, alpha=1 - reach)
        # Wait for the scatter here, since model collectives have a short timeout.
        setup.group.any(flag=False)
        yield
    finally:
        setup.replica.reshard()
        with setup.replica.masters.left_alone():
            for fragment, local in saved:
                parameters.load(fragment, local)
