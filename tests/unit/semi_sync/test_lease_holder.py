"""Where an island reads before it has a lease."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.walk import LeaseWalk
from torchtitan_diloco.outer.samples.leases import Leases, Pool, Request
from torchtitan_diloco.outer.samples.places import Block, Layout, Region
from torchtitan_diloco.semi_sync.data.lease_holder import LeaseHolder

LAYOUT, HOLDS, TERM, WANTED = Layout(10_000, 64), {"a": "0-63"}, 8, 20
NEWCOMER = 7


def outer_state(table):
    return SimpleNamespace(leases=table, positions={})


@pytest.mark.parametrize("founders", [1, 2, 3])
def test_the_first_grants_of_the_founders_do_not_take_a_newcomers_samples(founders):
    """The founders begin with claims, so they all get their largest grant in the same slot."""
    claims = {}
    for island in range(founders):
        holder = LeaseHolder(island, founders, {"a": LAYOUT}, HOLDS, TERM)
        (claims[island],) = holder.spans(outer_state(None), {})

    table = Leases()
    for slot in range(TERM):
        newcomer = LeaseHolder(NEWCOMER, founders, {"a": LAYOUT}, HOLDS, TERM)
        first_claim = next(iter(newcomer.spans(outer_state(table), {})))
        requests = {
            island: Request(term=TERM, turn=table.turn, keep=[claim], sources={"a": [*LAYOUT, WANTED]})
            for island, claim in claims.items()
        }
        read = dict.fromkeys(claims.values(), slot + 1)
        table = table.commit(requests, dict.fromkeys(claims, HOLDS), read, {})
        assert newcomer.is_valid(outer_state(table), {first_claim: 1}), slot
        if len(table.positions) > founders:
            return
    pytest.fail("no slot has granted a lease")


def test_the_first_grants_of_a_branch_do_not_take_what_is_read_during_the_overlap():
    """The origin's leases have left gaps of a few samples for each island."""
    overlap = 4
    free = Region((0, 100, 164, 300, 364, 500), (0, LAYOUT.everything) * 3)
    table = Leases(0, {"a": Pool(LAYOUT, free)})
    holders = [LeaseHolder(island, 2, {"a": LAYOUT}, HOLDS, TERM) for island in range(2)]
    walks = [LeaseWalk([Source.cut("a", LAYOUT.samples, shards=64, seed=0)], 4) for _ in holders]
    spans = [holder.spans(outer_state(table), {}) for holder in holders]

    def step(island, count):
        for _ in range(count):
            walks[island].next_batch(0, 4)

    for island, walk in enumerate(walks):
        walk.assign(spans[island])
    for _ in range(2 * TERM):
        requests = {}
        read = {}
        for island, (holder, walk) in enumerate(zip(holders, walks, strict=True)):
            step(island, 1)
            now = {name: (at, spans[island][name][1]) for name, at in walk.positions().items()}
            requests[island] = holder.request(outer_state(table), now, {"a": 4 * TERM * (1 + overlap)})
            read |= {name: end for name, (_, end) in holder.uncommitted(table, walk.positions()).items()}
            step(island, overlap)
        table = table.commit(requests, {0: HOLDS, 1: HOLDS}, read, {})
        for island, (holder, walk) in enumerate(zip(holders, walks, strict=True)):
            assert holder.is_valid(outer_state(table), walk.positions())
            spans[island] = holder.spans(outer_state(table), walk.positions())
            walk.assign(spans[island])
    assert Block(LAYOUT.everything, 100, 164) in table.pools["a"].consumed()
