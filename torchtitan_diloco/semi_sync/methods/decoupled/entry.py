"""Enter a decoupled run: restart from the run's anchors, and add the checkpoint's deltas that can still be merged.

The island then reads on from its checkpoint's positions if it has kept a delta, and otherwise from the committed ones.

Only a new job and a rollback enter this way. If a running island falls behind, its follower downloads the state, and the
next turn applies the new anchors like any results (``gateway.Gateway._plan_results``). The island reads on where it was.
It discards its progress only if that is too stale, if another island has leased its samples, or if it uses leases and the
downloaded history has diverged. It then returns to the committed positions, without skipped samples or those of deltas
that can still be merged.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.decoupled import DecoupledTransport
from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.island.staging import Shards
from torchtitan_diloco.semi_sync.entry.gateway import EntryGateway
from torchtitan_diloco.semi_sync.entry.plan import Situation
from torchtitan_diloco.semi_sync.entry.ranks import Entry
from torchtitan_diloco.semi_sync.methods.decoupled.state import DecoupledState
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import Fate, Progress, SavedDelta, resumed_step


class DecoupledEntryGateway(EntryGateway):
    """Also decides on the checkpoint's deltas, and starts the loop's ``Gateway`` for the new membership."""

    _loop: DecoupledState

    def restarts_all(self) -> bool:
        """The weights alone do not show which progress was sent, so only the deltas that a stop has saved survive."""
        return True

    def connect(self, step: int, *, finished: bool = False) -> Joined:
        loop = self._loop
        saved = loop.saved_progress
        outer = self.session.state
        options = loop.setup.config.decoupled
        before = outer.describe()
        loses_unmerged_steps = saved.deltas is None and self.warm_start is None and not finished
        if loses_unmerged_steps:  # they must not advance the run's progress
            step = min(step, loop.clock.due(outer.slot - 1))
        joined = super().connect(step, finished=finished)
        transport = self.session.transport
        if not isinstance(transport, DecoupledTransport):
            raise UserError(
                f'transport.kind: {type(transport).__name__} does not implement DecoupledTransport, which "decoupled" '
                'needs; derive it from HubTransport, or set semi_sync.method = "diloco"'
            )
        if finished:
            return joined
        loop.hub_keeps_deltas = joined.receipts is not None
        # The fates are decided ahead of the entry's plan, because they determine the step at which the tape begins.
        fates = saved.decide(before, outer.describe(), joined.receipts, options.max_staleness)
        is_ending = outer.slot > loop.clock.slots - len(loop.fragments)
        step = resumed_step(step, joined.step, fates, is_ending=is_ending)
        loop.start_gateway(transport, step)
        return replace(joined, step=step)


@dataclass(frozen=True, slots=True)
class SetAside:
    """What an entry overwrites of a checkpoint's unmerged progress.

    Attributes:
        deltas, values: The saved deltas, and this rank's shards of each.
        residuals: The gateway's error feedback. Empty if another job has used it since the checkpoint.
        positions: The data positions after the deltas' samples.
    """

    deltas: Sequence[SavedDelta]
    values: list[Shards]
    residuals: dict[str, torch.Tensor]
    positions: dict[str, int]


class DecoupledEntry(Entry):
    """Carries a stopped island's deltas across an entry, so that none is merged twice. See ``Entry`` for the ranks.

    The plan of a decoupled entry always replaces every fragment, and moves the data to the committed positions.
    """

    gateway_class = DecoupledEntryGateway
    _loop: DecoupledState

    def rejoin(self, step: int, reason: str) -> int:
        """Leave and enter as a new member, as slot numbers repeat after a rollback. Return the step to continue from."""

        def reconnect(step: int) -> Joined:
            return self._calls.session.rejoin(reason, partial(self._connect, step))

        return self.load(reconnect, step)

    def _resume(self, step: int) -> int:
        aside = self._set_aside()
        # The fragments are replaced even if they are current, but the optimizer's moments yield only to newer averages.
        self._loop.moments.keep_own(self._loop.outer)
        step = super()._resume(step)
        if self.situation is Situation.ROLLED_BACK:
            aside.residuals.clear()
        self._put_back(aside)
        return step

    def _set_aside(self) -> SetAside:
        loop = self._loop
        saved = loop.saved_progress
        deltas = self._calls.ask(lambda _: saved.deltas) or []
        return SetAside(
            deltas=deltas,
            values=[self._values_of(delta) for delta in deltas],
            # Only the gateway restores the saved progress, so no other rank sees a first resume.
            residuals=self._calls.session.wire.residuals() if saved.is_first_resume else {},
            positions=loop.data.positions(),
        )

    def _values_of(self, delta: SavedDelta) -> Shards:
        loop = self._loop
        fragment = loop.fragments[delta.fragment]
        if delta.in_flight:
            return loop.data_path.fetch(fragment, loop.saved_progress.tensors.pop(delta.tensor_name, None))
        return Progress(loop.fetch_anchor(delta.fragment), loop.parameters.stage(fragment)).delta()

    def _put_back(self, aside: SetAside) -> None:
        """Carry out each delta's fate. The tensors in ``aside`` are freed on the way, since they can exceed a model."""
        loop = self._loop
        fates: list[Fate] = self._calls.ask(lambda _: loop.saved_progress.fates)
        if aside.residuals:
            self._calls.session.wire.restore(aside.residuals)
        has_feedback = loop.group.broadcast(bool(aside.residuals))
        aside.residuals.clear()
        for delta, fate in zip(aside.deltas, fates, strict=True):
            values = aside.values.pop(0)
            if fate == "kept":
                self._add_to_weights(delta, values)
            elif fate == "merged" and has_feedback:
                self._recover_feedback(delta, values)
            elif fate == "lost" and loop.session:
                loop.session.wire.reset(delta.fragment)
        slot = loop.gateway.outer.slot if loop.gateway else 0
        # The account counts this join only when it opens.
        loop.saved_progress.resumed(loop.token_account.joins + 1, slot)
        if "kept" in fates and aside.positions:
            loop.data.seek(loop.outer, aside.positions)  # their samples are in the weights again

    def _add_to_weights(self, delta: SavedDelta, values: Shards) -> None:
        """Make a delta unsent progress again, for the fragment's next send."""
        loop = self._loop
        fragment = loop.fragments[delta.fragment]
        # A delta is reference - local, so subtracting it repeats its steps. An averaged buffer gets the saved values.
        loop.parameters.load(fragment, Progress(loop.parameters.stage(fragment), values).delta())
        loop.counters.add(delta.fragment, delta.steps, delta.tokens)
        if loop.gateway:
            loop.gateway.resume(delta)

    def _recover_feedback(self, delta: SavedDelta, values: Shards) -> None:
        """Encode a merged delta again. Encoding is deterministic, so this leaves the residual of the merged payload."""
        loop = self._loop
        index = delta.fragment
        gather = loop.data_path.gather(loop.fragments[index], values)
        moments = loop.moments.capture(index, index)
        if loop.gateway:
            loop.gateway.encode_again(delta, gather, moments)
