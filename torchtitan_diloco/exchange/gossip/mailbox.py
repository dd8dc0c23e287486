"""The mailbox interface, and its implementation for islands that are threads of one process."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from torchtitan_diloco.config.schema.diloco import LighthouseConfig, TransportConfig
from torchtitan_diloco.net.inbox import Address, Inbox, Status
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.runtime import end_training_unless, start_thread, threading

STREAMS = 8


class Mailbox(ABC):
    """A gateway's connection to the other islands. Thread-safe.

    There is no commit protocol. Islands learn from each other's ``status`` whether a message can still come.

    Attributes:
        status: What the other islands see of this one.
        streams: Messages in flight at once.
        stopped: Once set, all waits end.
        reset: How the user erases ``last_turns``.
    """

    reset = "start a new run"

    def __init__(self, status: Status, lighthouse: LighthouseConfig, transport: TransportConfig) -> None:
        self.status = status
        self.lighthouse = lighthouse
        self.streams = transport.streams or STREAMS
        self.timeout_s = transport.exchange_timeout_s
        self.stopped = threading.Event()
        self._updated = threading.Condition()

    def update(self, **changes: Any) -> None:
        """Change fields of ``status`` without waiting for the network."""
        with self._updated:
            self.status = replace(self.status, **changes)
            self._publish()

    def peers(self) -> dict[int, Status]:
        """Return the other live islands."""
        return {i: one for i, one in self.statuses().items() if i != self.status.island and not one.gone}

    def listed(self) -> set[int]:
        """Return the other islands that the hub or the Lighthouse lists as alive, even if this one cannot reach them."""
        return set(self.peers())

    def start_thread(self, name: str, call: Callable[..., None], *arguments: Any) -> "threading.Thread":
        """Start a thread on which this island or a peer depends until the mailbox stops."""
        return start_thread(name, call, *arguments, on_failure=end_training_unless(self.stopped.is_set))

    def close(self, phase: str) -> None:
        """Announce the departure, as "left" or "failed", and release all resources."""
        self.stopped.set()
        self.update(phase=phase)

    def outage(self) -> str:
        """Return why the other islands cannot see this one, or "". Raises UserError if that is permanent."""
        return ""

    def raise_if_other_release(self) -> None:  # noqa: B027 - a hub refuses other releases by itself
        """Raise OtherRelease if an island of another release is present, because it may be training."""

    def raise_if_other_token(self, *, has_trained: bool) -> None:  # noqa: B027 - a hub refuses those by itself
        """Raise WrongToken if an island with another token is present. With ``has_trained``, only if it has done so."""

    def is_hub_down(self) -> bool:
        """Return whether the messages go through a hub that does not respond."""
        return False

    def offline_too_long(self) -> str:
        """Return why the island should save and leave rather than train on alone, or ""."""
        return ""

    def record_turn(self, turn: int) -> None:  # noqa: B027 - most routes take it from the heartbeats
        """Make the first turn of this island's round known to islands that arrive after it has left."""

    def last_turns(self) -> dict[int, int]:
        """Return the last known turn of every island, including absent ones. May block. Raises Resumable."""
        return {island: status.turn for island, status in self.statuses().items()}

    @abstractmethod
    def _publish(self) -> None:
        """Pass on a new ``status``. Called with ``_updated`` held."""

    @abstractmethod
    def statuses(self) -> dict[int, Status]:
        """Return the last known ``Inbox.statuses`` without blocking."""

    @abstractmethod
    def put(self, peer: Member, turn: int, topic: str, data: bytes) -> None:
        """Send a message, returning once the peer can poll it. Raises Unreachable or RequestError."""

    @abstractmethod
    def poll(self, peer: Member, turn: int, topic: str, wait_s: float) -> bytes | None:
        """Take a message from ``peer``, or return None after ``wait_s``. Raises Unreachable or RequestError."""


MakeMailbox = Callable[[Status, str, Callable[[], bool]], Mailbox]
"""Called with the initial status, the run id and ``IslandGroup.awake``."""


def take(inbox: Inbox, address: Address, wait_s: float) -> bytes | None:
    """Remove and return a message of a local inbox."""
    data = inbox.get(address, wait_s)
    if data is not None:
        inbox.delete(address)
    return data


class MemoryMailbox(Mailbox):
    """For simulations and tests. Give every island ``partial(MemoryMailbox, inbox)`` with the same ``Inbox()``."""

    def __init__(self, inbox: Inbox, status: Status, *_: object) -> None:
        super().__init__(status, LighthouseConfig(), TransportConfig(streams=1))
        self._inbox = inbox
        self.update()

    def _publish(self) -> None:
        self._inbox.announce(self.status)

    def statuses(self) -> dict[int, Status]:
        return self._inbox.statuses()

    def put(self, peer: Member, turn: int, topic: str, data: bytes) -> None:
        self._inbox.put(Address(self.status.member, peer, turn, topic), data)

    def poll(self, peer: Member, turn: int, topic: str, wait_s: float) -> bytes | None:
        return take(self._inbox, Address(peer, self.status.member, turn, topic), wait_s)
