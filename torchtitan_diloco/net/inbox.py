"""In-memory store of gossip messages and island statuses. It runs in the hub, or in each gateway without one."""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.util.schema import convert

PHASES = ("joining", "ready", "training", "done", "left", "failed")
OVERHEAD = 1024  # bytes charged per message, so that the quota also limits empty ones
UNORDERED = -1
"""Turn of messages outside the sequence of mixes."""


@dataclass(frozen=True, slots=True)
class Status:
    """An island's heartbeat. All islands number their exchanges alike; the number is called a turn.

    Attributes:
        phase: One of ``PHASES``. A "ready" island has the initial state and waits for the others to fetch it.
        first_turn: The island takes no part in earlier turns.
        turn: The island has finished all earlier turns.
        active: It has started ``turn``.
        dropped: Partners that it has given up on in ``turn``.
        trained: Its parameters are not random.
        source: The island whose state it requests, or -1. ``request`` counts these requests.
        settings: Values that must match between islands.
        defaults, defaults_source: The fields of its ``RunDefaults``.
    """

    island: int
    incarnation: str
    phase: str = "joining"
    first_turn: int = 0
    turn: int = 0
    active: bool = False
    dropped: list[int] = field(default_factory=list)
    trained: bool = False
    source: int = -1
    request: int = 0
    settings: dict[str, Any] = field(default_factory=dict)
    defaults: dict[str, Any] = field(default_factory=dict)
    defaults_source: DefaultsSource = DefaultsSource.RELEASE

    @property
    def member(self) -> Member:
        return Member(self.island, self.incarnation)

    @property
    def gone(self) -> bool:
        return self.phase in ("left", "failed")

    @property
    def run_defaults(self) -> RunDefaults:
        return RunDefaults(self.defaults, self.defaults_source)

    def takes_part(self, turn: int) -> bool:
        return self.phase in ("ready", "training") and self.first_turn <= turn

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> "Status":
        """Raises RequestError if a field is missing or invalid."""
        try:
            # A missing field becomes None, so that it is refused instead of getting its default.
            status: Status = convert(dict.fromkeys(cls.__dataclass_fields__) | data, cls)
        except ValueError as error:
            raise RequestError("malformed", str(error)) from None
        if status.phase not in PHASES:
            raise RequestError("malformed", f"phase is {status.phase!r}")
        return status


class Address(NamedTuple):
    """Identifies a message. It names incarnations, so a restarted island never reads stale messages."""

    sender: Member
    recipient: Member
    turn: int
    topic: str


class Inbox:
    """Thread-safe. A message is kept until it is deleted, it expires, or its recipient passes its turn or departs.

    Args:
        heartbeat_timeout_s: Silence after which an island is no longer listed.
        quota: Bytes stored per sending island.
    """

    def __init__(
        self,
        heartbeat_timeout_s: float = math.inf,
        quota: int = 1 << 30,
        expiry_s: float = math.inf,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._timeout_s, self._quota, self._expiry_s, self._now = heartbeat_timeout_s, quota, expiry_s, now
        self._changed = threading.Condition()
        self._statuses: dict[int, tuple[Status, float]] = {}
        self._messages: dict[Address, tuple[bytes, float]] = {}
        self._used: Counter[int] = Counter()
        self.turns: dict[int, int] = {}
        """The last turn of every island, including those that are no longer listed."""

    def announce(self, status: Status) -> None:
        """Record a heartbeat, unless another incarnation of the island is alive."""
        with self._changed:
            holder = self.statuses().get(status.island)
            if holder is None or holder.gone or holder.member == status.member:
                self._statuses[status.island] = status, self._now()
                self.turns[status.island] = status.turn
            self.expire()

    def statuses(self) -> dict[int, Status]:
        """Return the status of each island that is alive or has announced its departure."""
        with self._changed:
            oldest = self._now() - self._timeout_s
            return {i: status for i, (status, at) in self._statuses.items() if status.gone or at >= oldest}

    def put(self, address: Address, data: bytes) -> None:
        """Store a message. Raises Busy if it exceeds the sender's quota."""
        sender = address.sender.island
        with self._changed:
            self.delete(address)
            if self._used[sender] + len(data) + OVERHEAD > self._quota:
                raise Busy(
                    f"island {sender} exceeds its {self._quota >> 20} MiB of undelivered messages; lower "
                    "transport.streams or, with a hub, raise hub.relay_quota_mb",
                    1.0,
                )
            self._used[sender] += len(data) + OVERHEAD
            self._messages[address] = data, self._now()
            self._changed.notify_all()

    def get(self, address: Address, wait_s: float = 0.0) -> bytes | None:
        with self._changed:
            found = self._changed.wait_for(lambda: self._messages.get(address), wait_s)
            return found[0] if found else None

    def delete(self, address: Address) -> None:
        with self._changed:
            if found := self._messages.pop(address, None):
                self._used[address.sender.island] -= len(found[0]) + OVERHEAD

    def expire(self) -> None:
        """Delete the messages that are too old or can no longer be read."""
        with self._changed:
            statuses, oldest = self.statuses(), self._now() - self._expiry_s
            for address, (_, at) in list(self._messages.items()):
                reader = statuses.get(address.recipient.island)
                obsolete = reader is not None and (
                    reader.gone
                    or reader.member != address.recipient
                    or UNORDERED < address.turn < reader.turn
                )
                if obsolete or at < oldest:
                    self.delete(address)
