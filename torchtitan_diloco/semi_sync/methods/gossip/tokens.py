"""The token account of a gossip island.

There is no global model, so each anchor carries a vector clock of the tokens that it contains. A mix takes
the maximum of the clocks, so an island that adopts a peer's anchor can tell how much of its own work has reached that peer.
"""

from collections.abc import Iterable, Mapping

from torchtitan_diloco.observe.figures import Cause
from torchtitan_diloco.outer.samples.assignment import furthest
from torchtitan_diloco.semi_sync.data.token_account import TokenAccount

Contents = dict[str, int]
"""Tokens by stretch, which is one island's training from a join or a heal to the next."""


def stretch_name(island: int, incarnation: str, heals: int) -> str:
    return f"{island}/{incarnation}/{heals}"


def union(clocks: Iterable[Mapping[str, int]]) -> Contents:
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
