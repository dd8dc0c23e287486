"""Raise an alert before an island has read all that its site stores of a corpus, while other text is unread."""

from collections.abc import Mapping, Sequence

from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.outer.samples.leases import Pool
from torchtitan_diloco.outer.samples.places import Block
from torchtitan_diloco.store.events import Trace

ALERT = "share"
EARLIEST = 0.5
"""The part of a share that must be read before its pace is trusted."""
BEHIND = 0.9
"""The whole corpus has text to offer if it is read less than this many times as far as the share."""


class ShareWatch:
    """Extrapolates the use of each divided source to the end of the run. Only the gateway's training thread uses it.

    Attributes:
        begun: The run's progress at the island's first header, and the samples of each share that were read by then.
            The pace since then includes the site's time in the queue, but not that before it joined.
    """

    def __init__(self, sources: Sequence[Source], paths: Mapping[str, str], trace: Trace) -> None:
        # The part with the fewest samples per shard is the first to repeat.
        self._sizes = {
            source.name: len(source.present) * min(part.samples / part.shards for part in source.parts)
            for source in sources
            if source.parts
        }
        self._paths = paths
        self._trace = trace
        self._short: list[str] = []
        self.begun: dict[str, tuple[float, int]] = {}

    def observe(self, pools: Mapping[str, Pool], masks: Mapping[str, int], progress: float) -> None:
        """Raise or clear the alert. ``progress`` is the finished part of the run, from 0 to 1."""
        short = {}
        for source, size in self._sizes.items():
            pool = pools[source]
            blocks = pool.consumed().blocks(Block(masks[source], 0))
            read = sum(pool.layout.size(block) for block in blocks if block.mask)
            since, before = self.begun.get(source, (progress, read))
            if progress <= since:  # also after a rollback or a higher budget
                self.begun[source] = progress, read
                continue
            used = read / size
            at_end = used + (read - before) / size * (1 - progress) / (progress - since)
            overall = pool.count_consumed() / pool.layout.samples
            if used >= EARLIEST and at_end > 1 and overall < BEHIND * min(used, 1):
                short[source] = (
                    f"{used:.0%} of its share of {self._paths[source]} is read, and at this pace it needs "
                    f"{at_end:.0%} of that share"
                )
        if list(short) != self._short:
            self._short = list(short)
            remedy = (
                "; it would repeat text while other text is unread, so give it a larger share "
                "(docs/guides/data.md#give-a-site-more)"
            )
            self._trace.alert(ALERT, "; ".join(short.values()) + remedy if short else "")
