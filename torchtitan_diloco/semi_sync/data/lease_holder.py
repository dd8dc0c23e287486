"""One island's side of elastic data: which leases it reads, what it claims, and what its headers ask for."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any

from torchtitan_diloco.data.reading.walk import Spans
from torchtitan_diloco.outer.samples.assignment import Holds
from torchtitan_diloco.outer.samples.leases import FULL, Lease, LeaseName, Leases, Pool, Request, parse_name
from torchtitan_diloco.outer.samples.places import END, Block, Layout, Region, parse_mask, periodic, shards_of
from torchtitan_diloco.outer.state import OuterState

NEWCOMER_LANES = 4
"""Least number of parts into which the shards are divided for islands without a lease."""
FASTER = 4
"""How many times as much as this island the others are taken to ask for, until the table shows it."""
SURPLUS = 4
"""Terms of samples beyond which an island gives leases back, once its term is shortened."""

Positions = Mapping[str, int]


class LeaseHolder:
    """Turns the run's table and the island's read positions into the spans to read next.

    Only the gateway chooses spans, on its training thread, and ``LeasedData`` broadcasts them. No method is a collective.
    The spans cover only samples that the gateway's table leases to this island or leaves free. Each source ends with an
    endless claim, so the loader never waits for a slot. ``outer.samples.leases`` defines leases, grants, claims and terms.

    Args:
        founders: The number of initial members.
        term: The longest term. See ``outer.samples.leases.Request``.

    Attributes:
        committed: The committed positions of the island's leases, as of the latest table that listed each.
        masks: The island's shards of each source.
    """

    def __init__(
        self, island: int, founders: int, layouts: Mapping[str, Layout], holds: Holds, term: int
    ) -> None:
        self._known = set(range(founders))
        self._island = island
        self._layouts = layouts
        self._longest = term
        self._term = term
        self._leads: dict[str, float] = {}
        # What the last header has asked of each unread source without leases.
        self._needs: dict[str, int] = {}
        self.masks = {source: parse_mask(holds[source]) for source in layouts}
        self.committed: dict[str, int] = {}
        self._given_up: dict[str, int] = {}  # leases that are left to expire, and the turn of that decision
        self._restarts = 0

    def uncommitted(self, table: Leases | None, read: Positions) -> dict[str, tuple[int, int]]:
        """Return the range of each lease that the island has read and the run has not committed."""
        known = table.positions if table else {}
        begins = {name: known.get(name, self.committed.get(name, 0)) for name in read}
        return {name: (begins[name], end) for name, end in sorted(read.items()) if end > begins[name]}

    def _pending(self, outer: OuterState, read: Positions) -> dict[str, int]:
        return {name: end for name, (_, end) in self.uncommitted(outer.leases, read).items()}

    def _pool(self, outer: OuterState, source: str) -> Pool:
        return (outer.leases or Leases()).pool(source, self._layouts[source], outer.positions)

    def pools(self, outer: OuterState) -> dict[str, Pool]:
        return {source: self._pool(outer, source) for source in self._layouts}

    def set_term(self, term: int, leads: Mapping[str, float]) -> None:
        """Ask for this term from now on. ``leads`` has the samples that the run may commit until a claim is merged."""
        self._term = term
        self._leads = dict(leads) if term < self._longest else {}

    def is_valid(self, outer: OuterState, read: Positions) -> bool:
        """Return whether the uncommitted samples are still the island's, or free."""
        pending = self._pending(outer, read)
        if not all(parse_name(name).source in self._layouts for name in pending):
            return False
        # Apply the hub's own test, with a request that only describes the sources.
        empty_request = self.request(outer, {}, dict.fromkeys(self._layouts, 0.0))
        reads = {self._island: (empty_request, pending)}
        return not (outer.leases or Leases()).contested(reads, outer.positions)

    def is_secure(self, outer: OuterState, read: Positions) -> bool:
        """Return whether the uncommitted samples stay the island's through a slot of every fragment."""
        table = outer.leases or Leases()
        for name, end in self._pending(outer, read).items():
            lease = self._pool(outer, parse_name(name).source).leases.get(name)
            if lease is None or end > lease.size or lease.expires <= table.turn + len(outer.states):
                return False
        return True

    def request(self, outer: OuterState, spans: Spans, per_term: Mapping[str, float]) -> Request:
        """Ask for ``per_term`` samples of each source, and keep the leases that have samples left and are wanted."""
        table = outer.leases or Leases()
        surplus = self._surplus(self._own(outer))
        keep = []
        for name, (position, stop) in spans.items():
            is_unread_claim = not position and name not in table.positions
            is_wanted = per_term[parse_name(name).source] and name not in surplus
            if position < stop and not is_unread_claim and is_wanted:
                keep.append(name)
        return Request(
            term=self._term,
            turn=table.turn,
            keep=keep,
            sources={name: [*self._layouts[name], math.ceil(count)] for name, count in per_term.items()},
        )

    def expect_grants(self, outer: OuterState, request: Request, unread: Set[str]) -> None:
        """Have the claims of ``unread`` sources leave room for their first grants, which the table does not foretell."""
        self._needs = {
            source: wanted
            for source, (*_, wanted) in request["sources"].items()
            if source in unread and not self._pool(outer, source).leases
        }

    def moved_claims(self, outer: OuterState, spans: Spans, unread: Set[str]) -> Spans | None:
        """Return the spans with the claims of the ``unread`` sources beyond the expected grants; None if they are already.

        A grant that arrives before its source is read replaces the claim, so the move then leaves the sample order alone.
        """
        turn = (outer.leases or Leases()).turn
        sources = unread & self._needs.keys()
        moved = {name: span for name, span in spans.items() if parse_name(name).source not in sources}
        for source in sorted(sources):
            moved |= self._source_spans(source, self._pool(outer, source), turn, {}, {})
        return None if moved == spans else moved

    def _surplus(self, leases: Mapping[str, Lease]) -> set[str]:
        """Return the island's grants that it would not finish in time, as after a much faster island has joined."""
        surplus: set[str] = set()
        stock: Counter[str] = Counter()
        for name in (
            sorted(leases, key=lambda name: parse_name(name).begin) if self._term < self._longest else ()
        ):
            about = parse_name(name)
            unread = leases[name].size - leases[name].done
            if about.island != self._island or about.claim is not None or name in self._given_up:
                continue
            if stock[about.source] + unread > SURPLUS * leases[name].wanted:
                surplus.add(name)
            else:
                stock[about.source] += unread
        return surplus

    def restart(self, outer: OuterState, in_flight: Positions, skipped: Positions) -> Spans:
        """Return to the committed positions, since the island has discarded its progress.

        Args:
            in_flight: The positions of deltas that may yet be merged. Their leases cannot be read again.
            skipped: The ends of samples that must not be read again.
        """
        table = outer.leases or Leases()
        turn = table.turn
        leases = self._own(outer)
        in_flight = self._pending(outer, in_flight)
        self._restarts += 1  # gives new claims other names than the discarded ones
        # A rollback or a fork may have moved the turn back.
        self._given_up = {name: min(turn, since) for name, since in self._given_up.items()}
        term = self._term
        if self._restarts == 1:
            # An island without a checkpoint has yet to learn that the terms are short, but the table shows it.
            expiries = (lease.expires for pool in table.pools.values() for lease in pool.leases.values())
            term = min(term, max(expiries, default=0) + 1 - turn)
        # A lease that is about to expire might do so before the island's first header arrives.
        expiring = [name for name, lease in leases.items() if lease.expires - turn < term // 2]
        self._given_up |= dict.fromkeys([*in_flight, *expiring], turn)
        self.committed = {}
        read = {name: min(end, leases[name].size) for name, end in skipped.items() if name in leases}
        return self.spans(outer, read, avoid=in_flight)

    def spans(self, outer: OuterState, read: Positions, avoid: Positions | None = None) -> Spans:
        """Follow a new table. The positions in ``read`` must be valid, and none of them moves back."""
        turn = (outer.leases or Leases()).turn
        leases = self._own(outer)
        read = {name: end for name, end in read.items() if name in leases} | self._pending(outer, read)
        self.committed = {name: lease.done for name, lease in leases.items()}
        self._given_up = {
            name: since
            for name, since in self._given_up.items()
            if name in leases or turn - since < self._longest
        }
        by_source: dict[str, dict[str, int]] = {source: {} for source in self._layouts}
        for name, end in read.items():
            by_source.get(parse_name(name).source, {})[name] = end
        spans: dict[str, tuple[int, int]] = {}
        for source, own in by_source.items():
            spans |= self._source_spans(source, self._pool(outer, source), turn, own, avoid or {})
        return spans

    def _own(self, outer: OuterState) -> dict[str, Lease]:
        pools = outer.leases.pools if outer.leases else {}
        return {
            name: lease
            for source in self._layouts.keys() & pools.keys()
            for name, lease in pools[source].leases.items()
            if parse_name(name).island == self._island
        }

    def _source_spans(self, source: str, pool: Pool, turn: int, read: Positions, avoid: Positions) -> Spans:
        """List the grants in order of place, then the surplus and the claims unless there is a grant, then new claims."""
        names = {name: parse_name(name) for name in (*pool.leases, *read)}
        names = {name: n for name, n in names.items() if (n.source, n.island) == (source, self._island)}
        spans: dict[str, tuple[int, int]] = {}
        has_grant = False
        free = pool.free
        for name, position in avoid.items():
            if parse_name(name).source == source:
                free -= pool.unleased(name, position)
        spare = self._surplus(pool.leases) | {
            name for name, about in names.items() if about.claim is not None
        }
        epochs = {name: self._epoch(pool.layout, about, read.get(name, 0)) for name, about in names.items()}
        grants_first = sorted(names.items(), key=lambda n: (n[0] in spare, epochs[n[0]], n[1].begin, n[0]))
        for name, about in grants_first:
            lease = pool.leases.get(name)
            position = max(read.get(name, 0), lease.done if lease else 0)
            stop = position  # a lease that is given up keeps an empty span, which records its position
            lacks_shards = about.mask & ~self.masks[source]
            is_needless = has_grant and name in spare
            if lacks_shards or is_needless:
                self._given_up.setdefault(name, turn)
            if name not in self._given_up and lease:
                stop = max(position, lease.size)
                has_grant |= name not in spare and position < stop
            elif name not in self._given_up:
                # The table does not list these samples, so they can be read only as far as they are free.
                still_free = free.prefix(Block(about.mask, about.begin))
                stop = max(position, _length(pool.layout, still_free))
            spans[name] = position, stop
            free -= Block(about.mask, about.begin) if stop == END else pool.unleased(name, stop)
        if not any(stop == END for _, stop in spans.values()):
            for block in self._claims(source, pool, free):
                claim = LeaseName(source, block.mask, block.begin, self._island, turn, self._restarts)
                spans[str(claim)] = 0, _length(pool.layout, block)
        # The loader reads the spans in order, so it would never get past an endless one.
        return dict(sorted(spans.items(), key=lambda item: item[1][1] == END))

    def _epoch(self, layout: Layout, lease: LeaseName, position: int) -> int:
        """Return the epoch of a lease's next sample, so that one which has passed an epoch's end waits for the others."""
        if self._term == self._longest:
            return 0
        return (layout.after(lease.mask, lease.begin, position + 1) - 1) // layout.samples

    def _claims(self, source: str, pool: Pool, free: Region) -> Iterator[Block]:
        """Yield free samples beyond those that the next slot's grants can take. The last block is endless."""
        held = self.masks[source]
        wanted = pool.wanted()
        lane = self._lane(pool.layout, held, sorted(wanted))
        # One slot may grant every island its full stock, as it does when the initial members' claims end.
        stock = sum(wanted.values()) if wanted else FASTER * self.islands * self._needs.get(source, 0)
        lead = max(stock, self._leads.get(source, 0.0))
        next_grants = free.first(pool.layout, held, int(FULL * lead))
        begin = max((block.end for block in next_grants), default=0)
        for taken in free.missing(Block(lane, begin)):
            block = Block(lane, begin, taken.begin)
            # A branch begins with gaps among its free samples, and without leases to keep the first grants away from a claim.
            # Those grants would take the gaps that the island has gone on to read since its header.
            if pool.leases and pool.layout.size(block):
                yield block
            begin = taken.end
        yield Block(lane, begin)

    def _lane(self, layout: Layout, held: int, holders: list[int]) -> int:
        """Return shards that other islands do not claim at the same time.

        Islands with leases claim during an outage, and divide all shards. Islands without may not know of each other, so
        they round the number of islands up to a power of two.
        """
        if self._island in holders:
            index = holders.index(self._island)
            count = len(holders)
        else:
            known = sorted({self._island, *self._known, *holders})
            index = known.index(self._island)
            count = 1 << (max(len(known), NEWCOMER_LANES) - 1).bit_length()
        count = min(count, layout.shards)
        # Masks have one bit per shard. The lane takes one shard in every ``count``.
        lane = held & periodic(1 << (index % count), count, layout.shards)
        if lane:
            return lane
        # None of the lane's shards is present at this site, so the island risks sharing one that is.
        shards = shards_of(held)
        return 1 << shards[index % len(shards)]

    def meet(self, islands: Iterable[int]) -> None:
        """Record islands that may be claiming samples too."""
        self._known.update(islands)

    @property
    def islands(self) -> int:
        """The number of islands that are known to take part."""
        return len({self._island, *self._known})

    def state(self) -> dict[str, Any]:
        return {
            "committed": self.committed,
            "given_up": self._given_up,
            "restarts": self._restarts,
            "term": self._term,
            "leads": self._leads,
            "needs": self._needs,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self.committed = dict(state["committed"])
        self._given_up = dict(state["given_up"])
        self._restarts = int(state["restarts"])
        self._needs = dict(state.get("needs", {}))
        self.set_term(int(state.get("term", self._longest)), state.get("leads", {}))


def _length(layout: Layout, block: Block) -> int:
    return END if block.end == END else layout.size(block)
