"""Base class of methods that exchange fragments in slots, with their checkpoints and their global model.

Subclasses define what an inner step and a slot do (see ``methods/diloco.py``). A method owns a ``LoopState``, which has
what the island knows, and two other modules work on that state:

- ``entry.ranks`` joins, resumes, heals and follows rollbacks.
- ``guard.corrections`` checks the loss, and lowers the learning rate of a rejected island or stops it.
"""

import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from torchtitan_diloco.island.resume_rules import LoopLayout
from torchtitan_diloco.outer import buffers
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.fragments import Fragment, averaged_names, fingerprint
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of, rollbacks_of
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.sharded import unsharded
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.data.budget import tokens_before
from torchtitan_diloco.semi_sync.data.run_tokens import MergedTokens
from torchtitan_diloco.semi_sync.entry.gateway import EntryGateway
from torchtitan_diloco.semi_sync.entry.plan import Situation
from torchtitan_diloco.semi_sync.entry.ranks import Entry
from torchtitan_diloco.semi_sync.guard.corrections import Corrections
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.pending import PendingSync, SyncState
from torchtitan_diloco.semi_sync.session import Session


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
        return loop.budget.schedule_step(loop.estimated_tokens(step))

    def lr_scale(self) -> float:
        return self.loop.lr_scale()

    def batch_scale(self) -> int:
        return self.loop.live_config.batch_scale(self.loop.unapplied_slot())

    def last_step(self) -> int:
        return self.loop.clock.last_step

    def complete(self) -> bool:
        return self.loop.complete()

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        return [(fragment, self.loop.anchor(fragment.index)) for fragment in self.loop.fragments]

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
        _restore_loop(self.loop, self.run_entry.gateway, description, tensors)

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


def describe_loop(loop: LoopState, session: Session) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Return the loop's description and flat tensors for a checkpoint. Gateway only, and not a collective.

    The description has the outer state under "outer", and what only this island knows under "own". TorchTitan's part of the
    checkpoint has the weights, the inner optimizer and the data loader. A background thread calls this to store a fork.
    """
    sent, snapshots = loop.snapshots.state(loop.flights, loop.token_account.joins)
    scales = loop.rejected_scale, loop.corrected_scale
    own = {
        "steps": loop.counters.steps,
        "tokens": loop.counters.tokens,
        "layout": fingerprint(loop.fragments),
        **({buffers.MARK: True} if averaged_names(loop.fragments) else {}),
        "sync_every": _sync_intervals(loop),
        "founders": loop.data.founders,
        # An open slot needs no entry: its progress is still in the weights and the counters.
        "landed": [(f.slot, f.fragment, f.apply_at) for f in loop.flights if f.has_landed],
        **sent,
        "recipients": session.recipients,
        "account": loop.token_account.state(),
        **({"run_tokens": loop.run_tokens.state()} if loop.budget else {}),
        "guard": session.guard.state() | loop.loss_guard.state(),
        **loop.rewarm.state(),
        **({"lr_scales": scales} if any(scales) else {}),
        **loop.data.state(),
    }
    tensors = session.state.tensors() | session.wire.residuals() | snapshots
    return {"outer": session.state.describe(), "own": own}, tensors


def _restore_loop(
    loop: LoopState,
    gateway: EntryGateway | None,
    description: dict[str, Any],
    tensors: dict[str, torch.Tensor],
) -> None:
    """Load the result of ``describe_loop`` on every rank, without a collective. Raises ValueError if it does not fit."""
    own = description["own"]
    outer = description["outer"]
    LoopLayout(
        fragments=len(loop.fragments),
        fingerprint=fingerprint(loop.fragments),
        intervals=_sync_intervals(loop),
        is_leased=loop.data.is_leased,
        has_budget=loop.budget is not None,
    ).require_fit(description)
    rule = buffers.AVERAGE if averaged_names(loop.fragments) else buffers.OUTER_STEP
    if (stored := buffers.rule_of(description)) and stored != rule:
        raise ValueError(f'its run has {buffers.SETTING} = "{stored}"; set that, or start a branch')
    _restore_own(loop, own, outer, tensors)
    if gateway:
        placeholders = [torch.empty(0, dtype=torch.float32) for _ in loop.fragments]
        gateway.session.restore(gateway.initial_state(placeholders), description, tensors)
    # Slots that were open at the save are sent again.
    loop.next_slot = int(outer["slot"])
    loop.rollbacks = rollbacks_of(outer)
    agreed = agreed_in(outer)
    loop.live_config.restore(agreed)
    loop.live_config.generation = generation_of(outer)
    if "run_tokens" in own:
        loop.run_tokens.restore(own["run_tokens"])
        loop.follow_run(agreed)
    else:  # the estimate begins with the run's mean tokens per step
        tokens = tuple(entry["tokens"] for entry in outer["fragments"])
        loop.follow_run(agreed, MergedTokens(tokens, loop.next_slot))


def _restore_own(
    loop: LoopState, own: Mapping[str, Any], outer: Mapping[str, Any], tensors: Mapping[str, torch.Tensor]
) -> None:
    loop.counters.restore(own["steps"], own["tokens"])
    loop.flights = [
        PendingSync(slot, index, apply_at, state=SyncState.LANDED)
        for slot, index, apply_at in own.get("landed", ())
    ]
    loop.snapshots.restore(own, tensors, loop.flights)
    loop.data.restore(own)
    loop.loss_guard.restore(own.get("guard") or {})
    loop.rewarm.restore(own)
    loop.rejected_scale, loop.corrected_scale = own.get("lr_scales", (0.0, 0.0))
    held = list(loop.counters.tokens)
    for flight in loop.flights:  # the account has their deltas as merged
        held[flight.fragment] -= flight.sent.tokens if flight.sent else 0
    loop.token_account.restore(own.get("account"), held, generation_of(outer))
    # Older checkpoints lack "founders"; with permanent shards, it equals the number of members with unknown shards.
    unknown = list(outer["members"].values()).count(None)
    loop.data.compare_founders(own.get("founders", unknown))


def _sync_intervals(loop: LoopState) -> tuple[int, int]:
    """Return the island's sync interval and the run's."""
    return loop.setup.sync_every or loop.clock.sync_every, loop.clock.sync_every
