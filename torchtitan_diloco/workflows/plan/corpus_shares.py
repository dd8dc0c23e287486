"""Propose the share of each corpus that each site stores, from the tokens that its island is expected to read."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from torchtitan_diloco.config.schema.ranges import PERCENTILES
from torchtitan_diloco.data.divided.index import Division, is_divided, load_division
from torchtitan_diloco.data.reading.source_weights import estimated_weights, stored_sequences
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import compact
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.plan.estimate import Estimate
from torchtitan_diloco.workflows.plan.scenario import Scenario, per_island
from torchtitan_diloco.workflows.plan.shares import training_tokens
from torchtitan_diloco.workflows.plan.storage import corpus_bytes

MARGIN = 1.25
"""A site stores this many times the text that it is expected to read."""
LEAST_MARGIN = 1.1
"""What must be left of the margin once a share is rounded to whole parts."""
LARGE_BYTES = 1e11
"""Shares of an undivided corpus are proposed from this size on."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """The ``share`` of the source at ``path`` for an island, its ``bytes`` at the site, and the ``current`` share."""

    island: int
    path: str
    share: str
    bytes: float
    current: str


def side_by_side(reads: Sequence[float], corpus: float, division: Division | None = None) -> list[str]:
    """Return a share for each island that reads so many tokens of a corpus with ``corpus`` tokens.

    The shares overlap only where the corpus is too small for their margins, and then they cover all of it. With the
    ``division``, a share grows until its whole parts are large enough, which matters for a corpus of few files.
    """
    total = sum(reads)
    widths = [MARGIN * PERCENTILES * read / max(corpus, total) for read in reads]
    squeeze = PERCENTILES / max(PERCENTILES, sum(widths))
    shares = []
    grown = 0  # by which the earlier shares push this one on, if the corpus has room
    for number, width in enumerate(widths):
        first = round(squeeze * sum(widths[:number])) + (grown if squeeze == 1 else 0)
        count = max(2, math.ceil(width))  # one percentile may fall between two parts
        least = width * LEAST_MARGIN / MARGIN
        while division and count < PERCENTILES and _stored(division, _share(first, count)) < least:
            count += 1
            grown += 1
        shares.append(_share(first, count))
    return shares


def _share(first: int, count: int) -> str:
    return compact(percentile % PERCENTILES for percentile in range(first, first + count))


def _stored(division: Division, share: str) -> float:
    """Return the percentiles that the parts of a share really fill."""
    sizes = division.sizes
    return PERCENTILES * sum(sizes[number] for number in division.held(share)[1:]) / sum(sizes[1:])


def expected_tokens(plan: Estimate, queued: Sequence[float]) -> list[float]:
    """Divide the run's tokens among islands that spend these parts of the time in the queue. Raises UserError."""
    if not all(0 <= fraction < 1 for fraction in queued):
        raise UserError("--queued: give fractions of the time, from 0 to below 1, such as 0.3")
    waits = per_island(queued or [0.0], len(plan.islands), "--queued")
    rates = [island.tokens * (1 - wait) for island, wait in zip(plan.islands, waits, strict=True)]
    total = plan.tokens or sum(island.tokens for island in plan.islands)
    return [total * rate / sum(rates) for rate in rates]


def propose(scenario: Scenario, plan: Estimate, queued: Sequence[float] = ()) -> list[Proposal]:
    """Return the proposals by source, then by island. Raises UserError.

    A corpus that is not on this machine is taken to last for exactly one epoch. There are none unless all islands list
    the same corpora, in the same order.
    """
    from torchtitan_diloco.data.reading.mixture import shares_of  # slow: imports NumPy

    tokens = expected_tokens(plan, queued)
    views = [island.config for island in scenario.islands]
    config = views[0]
    is_alike = config.data.shared and len({len(view.data.sources) for view in views}) == 1
    if len(views) < 2 or not (is_alike and config.semi_sync.traits.shared_anchor):
        return []
    weights = [shares_of(dict(enumerate(estimated_weights(view)))) for view in views]
    proposals = []
    for number, tables in enumerate(zip(*(view.data.sources for view in views), strict=True)):
        reads = [count * weight[number] for count, weight in zip(tokens, weights, strict=True)]
        if not any(reads):
            continue
        known = {
            path: training_tokens(stored_sequences(path, config.training.seq_len), config)
            for path in {table.path for table in tables}
        }
        path = max(sorted(known), key=lambda path: known[path] or 0)
        division = load_division(path) if is_divided(path) else None
        shares = side_by_side(reads, known[path] or sum(reads), division)
        for island, table, share in zip(plan.islands, tables, shares, strict=True):
            stored = corpus_bytes(config, path, share, sum(reads))
            proposals.append(Proposal(island.id, table.path, share, stored, table.share))
    return proposals


def share_lines(proposals: Sequence[Proposal], *, always: bool) -> Iterator[str]:
    """Yield the proposals, if ``always`` or if the run has divided or large corpora."""
    if (
        always
        or any(each.current for each in proposals)
        or sum(each.bytes for each in proposals) > LARGE_BYTES
    ):
        for each in proposals:
            now = f', now "{each.current}"' if each.current not in ("", each.share) else ""
            yield f'Share of {each.path} for island {each.island}: "{each.share}" ({size(each.bytes)}){now}'
