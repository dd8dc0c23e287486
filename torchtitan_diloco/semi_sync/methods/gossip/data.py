"""A gossip island's part of the data: its fixed shards, a ledger of its own rounds, and the count of its merged tokens."""

import hashlib
import json
import math
from collections.abc import Iterable, Mapping

from torchtitan_diloco.data.auditing.history import committed_ends
from torchtitan_diloco.data.auditing.ledger import ranges, read_ledger
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.token_counts import Cause
from torchtitan_diloco.outer.samples.assignment import furthest, lasting_share
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount
from torchtitan_diloco.store.folder import IslandPaths

Contents = dict[str, int]
"""Tokens by stretch, which is one island's training from a join or a heal to the next.

There is no global model, so each anchor carries this vector clock of the tokens that it contains. A mix takes the maximum
of the clocks, so an island that adopts a peer's anchor can tell how much of its own work has reached that peer.
"""


class FixedShards:
    """Shard k belongs to island k modulo ``num_islands``. Call the methods on all ranks.

    It runs in the training thread. No island reads an absent island's shards, so positions need no agreement.

    Attributes:
        lineage: Hash chain over this island's completed rounds.
        positions: Stream positions at the end of the last one.
    """

    def __init__(self, setup: Setup) -> None:
        """Raises UserError if the island has no shard."""
        self._setup = setup
        self._feed = setup.feed
        self._ledger = setup.ledger
        self.lineage = ""
        self.positions: dict[str, int] = {}
        if self._feed is None:
            return
        islands = setup.config.num_islands
        self._streams = lasting_share(setup.island, self._feed.holds(), islands).streams
        if not self._streams:
            raise UserError(
                f"semi_sync.num_islands: island {setup.island} has nothing to read, since gossip gives shard k to "
                f"island k modulo {islands}; correct island.id or data.sources.present"
            )
        if self._ledger is not None:
            self._ledger.begin(self._feed.describe() | {"own_history": True}, self._feed.holds())

    def is_current(self) -> bool:
        """Whether the ledger has no round beyond the restored state."""
        return self._recorded()[0] == self.lineage

    def enter(self, round_: int, restored: bool, healed: bool) -> None:
        """Position the loader. A peer's state includes this island's earlier rounds, so those are not read again."""
        if self._feed is None:
            return
        keeps_position = restored and self._feed.placed and not healed
        if (healed or restored) and not keeps_position:
            self.lineage, self.positions = self._setup.group.broadcast(self._recorded(before=round_))
        if not (restored or self.lineage):  # a warm start may bring positions
            self.positions = {s: at for s, at in self._feed.positions().items() if at and s in self._streams}
            self.lineage = _hash(self.positions) if self.positions else ""
        if not keeps_position:
            self._feed.assign({name: self.positions.get(name, 0) for name in self._streams})
        if self._ledger is not None:
            self._ledger.head(self.lineage, round_, 0, self.positions)
        self.stepped()

    def stepped(self) -> None:
        if self._feed is not None and self._ledger is not None:
            self._ledger.read(ranges(self.positions, self._feed.positions()))

    def commit(self, round_: int, finite: bool) -> None:
        """Record the round's samples as consumed, or as skipped if its delta was discarded."""
        if self._feed is None:
            return
        island = self._setup.island
        parent = self.lineage
        positions = self._feed.positions()
        read = {island: ranges(self.positions, positions)}
        self.lineage = _hash([parent, round_, finite, positions])
        self.positions = positions
        if self._ledger is not None:
            self._ledger.commit(
                slot=round_,
                parent=parent,
                lineage=self.lineage,
                tokens_total=0,  # ranks competing histories, of which there are none
                consumed=read if finite else {},
                skipped={} if finite else read,
                members={island: self._feed.holds()},
            )

    def _recorded(self, before: float = math.inf) -> tuple[str, dict[str, int]]:
        """Return the lineage and the positions that the ledger last recorded before the given round."""
        lineage = self.lineage
        positions = dict(self.positions)
        folder = self._setup.trace.folder
        entries = read_ledger(IslandPaths(folder).ledger)[0] if self._ledger and folder else ()
        for entry in entries:
            if entry["kind"] == "head" and entry["slot"] <= before:
                lineage = entry["lineage"]
                positions = entry["positions"]
            elif entry["kind"] == "commit" and entry["slot"] < before:
                lineage = entry["lineage"]
                positions.update(committed_ends(entry))
        return lineage, positions


def stretch_name(island: int, incarnation: str, heals: int) -> str:
    return f"{island}/{incarnation}/{heals}"


def mixed_contents(clocks: Iterable[Mapping[str, int]]) -> Contents:
    """Return the contents of a mean of anchors."""
    return furthest(*clocks)


def count_merged(account: TokenAccount, island: int, contents: Contents, cause: Cause | None = None) -> None:
    """Count the island's tokens in ``contents`` as merged. The others are lost to ``cause``, or else stay pending."""
    merged = sum(tokens for name, tokens in contents.items() if name.startswith(f"{island}/"))
    fragment = account.fragments[0]
    # A peer's anchor may hold less than the one that it replaced.
    fragment.merged = min(fragment.merged, merged)
    account.send(0, 0, merged - fragment.merged)
    account.settle(0, 0, merged=True, version=0)  # also takes back tokens that were counted as lost
    if cause is not None:
        account.retain(0, 0, cause)
        account.publish()


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
