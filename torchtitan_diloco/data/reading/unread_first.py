"""The order in which a branch with another sequence length finishes the epoch that its origin had begun.

The origin has read its sequences in a random order, so most longer ones hold some text that it has trained on. They cannot
be assembled from unread text alone, since that would cut the long documents for which they are meant. The branch therefore
reads those with the most unread text first, and counts those with the least as the part of the epoch that is over.

Sorting a whole corpus would take too long. The sequences are dealt at random into groups instead, and the order takes the
best of each group, then the second best of each, and so on.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.reading.permutation import permute, positions_of

GROUP = 128
"""The sequences in a group. It is part of the order's definition."""


class UnreadFirst(NamedTuple):
    """What the origin has read of a source, or of one part of a divided corpus.

    Attributes:
        samples, seed: The number of the origin's training sequences, and the key of their order.
        positions: The origin's stream position in each of its shards.
        origin_seq_len, seq_len: The lengths of the origin's sequences and of the branch's.
    """

    samples: int
    seed: int
    positions: tuple[int, ...]
    origin_seq_len: int
    seq_len: int

    @property
    def epoch(self) -> int:
        """The epoch that the origin was reading."""
        return sum(self.positions) // self.samples

    def permute(
        self, places: npt.NDArray[np.int64], n: int, *, seed: int, epoch: int
    ) -> npt.NDArray[np.int64]:
        """Like `permute`, for the places [P] in the order of the branch's ``n`` sequences."""
        start = sum(self.positions) % self.samples * n // self.samples
        # A shard that lags behind the others finds the best of the skipped sequences just before the start.
        ranks = np.where(places >= start, places - start, n - 1 - places)
        groups = -(-n // GROUP)
        rank_in_group, group = np.divmod(ranks, groups)
        seats = group[:, None] + groups * np.arange(GROUP)
        members = permute(seats % n, n, seed=seed, epoch=epoch)
        share_read = np.where(seats < n, self.share_read(members), np.inf)
        best_first = np.take_along_axis(members, np.argsort(share_read, kind="stable"), axis=1)
        return best_first[np.arange(len(places)), rank_in_group]

    def share_read(self, ids: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
        """Return the share of each of the branch's sequences that the origin has read in its last epoch."""
        covered = np.arange(-(-self.seq_len // self.origin_seq_len))
        origin_ids = (ids * self.seq_len // self.origin_seq_len)[..., None] + covered
        places = positions_of(origin_ids % self.samples, self.samples, seed=self.seed, epoch=self.epoch)
        shards = len(self.positions)
        within, shard = np.divmod(places, shards)
        shard_size = self.samples // shards + (shard < self.samples % shards)
        is_read = self.epoch * shard_size + within < np.array(self.positions)[shard]
        return np.asarray(is_read.mean(axis=-1))
