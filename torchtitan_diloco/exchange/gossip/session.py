"""One turn of gossip. There is no commit protocol: each island uses whatever arrives."""

import json
from collections.abc import Callable
from typing import Any, Self

from torchtitan_diloco.exchange.gossip.channel import Channel
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.util.runtime import time


class Session(Channel):
    """Context manager that reports its progress in the island's status, so that no peer waits for it in vain.

    A gateway has one open session at a time, in a background thread. The group is fixed when the session is created.

    Args:
        wait_s: How long to wait for a live partner to start the turn.
        choose: Selects this island's group from the live islands.
    """

    def __init__(
        self, mailbox: Mailbox, turn: int, wait_s: float, choose: Callable[[list[int]], list[int]] = sorted
    ) -> None:
        peers = {island: status for island, status in mailbox.peers().items() if status.takes_part(turn)}
        super().__init__(mailbox, turn, peers)
        self.group = choose([self.island, *peers])
        at = self.group.index(self.island)
        self.partners = self.group[at + 1 :] + self.group[:at]  # rotated, to spread the load over the links
        self.seconds = 0.0
        self._began = time.monotonic()
        self._wait_s = wait_s

    def __enter__(self) -> Self:
        self.mailbox.update(turn=self.turn, active=True, dropped=[])
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = time.monotonic() - self._began
        with self._lock:
            self.mailbox.update(turn=self.turn + 1, active=False, dropped=[])

    def greet(self, subject: Any = None, **fields: Any) -> dict[int, dict[str, Any]]:
        """Exchange JSON headers, and drop the partners whose group or ``subject`` differs. Return all headers."""
        header = {"group": self.group, "subject": subject, **fields}
        data = json.dumps(header).encode()
        # Islands outside the group get it too: with another view of the membership, they may be waiting for this one.
        self.in_parallel(lambda peer: self.send(peer, "header", data), self._members)
        headers = {self.island: header}
        for peer in self.partners:
            if (received := self.receive(peer, "header")) is not None:
                theirs = json.loads(received)
                headers[peer] = theirs
                if (theirs["group"], theirs["subject"]) != (self.group, subject):
                    self.drop(peer, "it expects other islands or blocks in this mix")
        return headers

    def all_gather(self, topic: str, data: bytes) -> dict[int, bytes]:
        """Exchange equally long messages with the remaining partners. Return them and ``data`` in island order."""
        self.in_parallel(lambda peer: self.send(peer, topic, data), self.partners)
        found = {i: data if i == self.island else self.receive(i, topic, len(data)) for i in self.group}
        return {island: message for island, message in found.items() if message is not None}

    def drop(self, peer: int, reason: str) -> None:
        with self._lock:
            # A send that hangs may fail after the session, and must not change the status of a later turn.
            is_open = self.mailbox.status.turn == self.turn
            if peer in self.group and is_open:
                super().drop(peer, reason)
                self.mailbox.update(dropped=sorted(self.missed))

    def _lost(self, peer: int) -> str:
        if status := self._status(peer):
            gave_up = status.turn == self.turn and self.island in status.dropped
            if gave_up or status.turn > self.turn or not status.takes_part(self.turn):
                return "it has continued without this island"
            if time.monotonic() - self._began > self._wait_s and self._on_its_way(peer):
                return "it is late by more than semi_sync.gossip.wait_s"
        return super()._lost(peer)

    def _on_its_way(self, peer: int) -> bool:
        status = self._status(peer)
        return status is not None and (status.turn, status.active) < (self.turn, True)
