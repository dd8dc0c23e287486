"""Where an island reads before it has a lease."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.outer.samples.leases import Leases, Request
from torchtitan_diloco.outer.samples.places import Layout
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
