"""Follow a hub that owns the clock: receive its announcements and results in the background."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import torch

from torchtitan_diloco.exchange.hub_client.state_transfer import LogReader, Replayed
from torchtitan_diloco.exchange.transport import Heal
from torchtitan_diloco.net.hub_messages import state_key
from torchtitan_diloco.net.hub_protocol import Announcement, PollLog, PollRounds
from torchtitan_diloco.outer.slots import new_averages
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.util.runtime import threading


class Source(Protocol):
    """The part of ``HubTransport`` that a follower uses."""

    log: LogReader

    def repeat(self, call: Callable[[], None]) -> None: ...
    def check(self) -> None: ...
    def resubmit_lost(self) -> None: ...
    def resubmit_skipped(self, replayed: Replayed) -> None: ...
    def long_poll(self, path: str, body: dict[str, Any]) -> dict[str, Any]: ...
    def reload(self, state: OuterState) -> tuple[Heal, ...]: ...
    def hold(self, state: OuterState) -> None: ...


@dataclass(frozen=True, slots=True)
class HubView:
    """The hub as an island last saw it.

    Attributes:
        state: The newest outer state.
        updates: The results and state downloads that led there since the previous view, in order.
        step: The run's progress.
        open: The slots that accept deltas.
    """

    state: OuterState
    updates: tuple[Replayed | Heal, ...] = ()
    step: int = 0
    open: Sequence[int] = ()


class Follower:
    """Two long polls, so that an announcement never queues behind a download.

    Only the newest state is kept, however long the training loop pauses. With ``gated``, a result is applied only after
    ``allow`` has named its slot. ``prepare`` is called with each new anchor and averaged moment before training can
    see it.

    Each poll has a thread on rank 0, and the training thread calls the public methods. ``_changed`` guards the view,
    which is replaced as a whole. Only the thread of the results advances the state, on a copy of its own.
    """

    def __init__(
        self,
        transport: Source,
        state: OuterState,
        gated: bool,
        prepare: Callable[[int, torch.Tensor], None],
    ) -> None:
        self._transport = transport
        self._prepare = prepare
        self._view = HubView(state.copy())
        self._changed = threading.Condition()
        self._allowed = -1 if gated else float("inf")
        self._paused = False
        transport.repeat(self._poll_announcement)
        transport.repeat(self._poll_results)

    def take(self, wait_s: float = 0.0) -> HubView:
        """Return the current view, waiting up to ``wait_s`` for a change. Raises the transport's fatal errors."""
        self._transport.check()
        with self._changed:
            if wait_s and not self._view.updates:
                self._changed.wait(wait_s)
            view = self._view
            self._view = replace(self._view, updates=())
        return view

    def allow(self, slot: int, wait_s: float) -> bool:
        """Let a gated follower apply results up to ``slot``. Return whether it has done so within ``wait_s``."""
        self._transport.check()
        with self._changed:
            self._allowed = max(self._allowed, slot)
            self._changed.notify_all()
            return self._changed.wait_for(lambda: self._view.state.slot > slot, wait_s)

    def pause(self) -> None:
        """Download no more results, which leaves the link and the memory to a stopping island."""
        self._allowed = -1
        self._paused = True

    def _update(self, change: Callable[[HubView], HubView]) -> None:
        with self._changed:
            self._view = change(self._view)
            self._changed.notify_all()

    def _poll_announcement(self) -> None:
        request = PollRounds(list(self._view.open)).to_json()
        reply = Announcement.from_json(self._transport.long_poll("/rounds", request))
        self._update(lambda view: replace(view, step=max(view.step, reply.step), open=tuple(reply.open)))

    def _poll_results(self) -> None:
        # A paused follower allows no slot. The check waits a second, which keeps this thread from spinning.
        if self._paused and not self._is_allowed(0):
            return
        transport = self._transport
        state = self._view.state.copy()
        transport.resubmit_lost()
        entries = transport.long_poll("/log", PollLog(state_key(state.describe())).to_json())["entries"]
        transport.log.polled(state, entries)
        for i, entry in enumerate(entries or ()):
            if not self._is_allowed(entry["record"]["slot"]):
                return
            is_slower = transport.log.is_slower(state, entries[i:])
            if is_slower or (replayed := transport.log.apply(state, entry)) is None:
                entries = None
                break
            transport.resubmit_skipped(replayed)
            self._publish(state, (replayed,))
        # The log does not lead from this state to the hub's or takes too long, or a replayed result differed.
        if entries is None:
            self._publish(state, transport.reload(state))

    def _is_allowed(self, slot: int) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: slot <= self._allowed, timeout=1.0)

    def _publish(self, state: OuterState, updates: tuple[Replayed | Heal, ...]) -> None:
        self._transport.hold(state)
        for index, (old, new) in enumerate(zip(self._view.state.states, state.states, strict=True)):
            if new.anchor is not old.anchor:
                self._prepare(index, new.anchor)
            for name in new_averages(old.extra, new.extra):
                self._prepare(index, new.extra[name])
        # The view comes last, so that training never sees a tensor that is not prepared.
        self._update(lambda view: replace(view, state=state.copy(), updates=view.updates + updates))
