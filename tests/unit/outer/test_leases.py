"""Sets of samples and the table of leases, against plain sets."""

import json
import random
from unittest.mock import Mock

import numpy as np
import pytest

from torchtitan_diloco.data.reading.streams import Picks, Source, ids_of
from torchtitan_diloco.data.reading.walk import LeaseWalk
from torchtitan_diloco.exchange.gloo import state_transfer
from torchtitan_diloco.outer.samples.leases import (
    LeaseName,
    Leases,
    Request,
    check_request,
    parse_name,
    run_positions,
)
from torchtitan_diloco.outer.samples.places import (
    END,
    Block,
    Layout,
    Region,
    format_mask,
    parse_mask,
    periodic,
)


def places(layout, block):
    return [p for p in range(block.begin, block.end) if block.mask >> p % layout.samples % layout.shards & 1]


@pytest.mark.parametrize("seed", range(20))
def test_regions_and_blocks_behave_like_sets(seed):
    rng = random.Random(seed)
    layout = Layout(rng.randrange(9, 30), rng.randrange(1, 9))
    region, expected = Region(), set()
    for _ in range(15):
        block = Block(rng.randrange(1, 1 << layout.shards), *sorted(rng.sample(range(90), 2)))
        inside = places(layout, block)
        assert layout.size(block) == len(inside)
        assert [layout.after(block.mask, block.begin, n + 1) - 1 for n in range(len(inside))] == inside
        streams = {k: places(layout, Block(1 << k, 0, 90)) for k in range(layout.shards)}
        assert sorted(p for k, low, high in layout.positions(block) for p in streams[k][low:high]) == inside
        assert {p for part in region.missing(block) for p in places(layout, part)} == set(inside) - expected
        if rng.random() < 0.6:
            region, expected = region + block, expected | set(inside)
        else:
            region, expected = region - block, expected - set(inside)
        first = [p for part in region.first(layout, layout.everything, 7) for p in places(layout, part)]
        assert first == sorted(expected)[:7]


def test_masks_survive_their_text_form_and_patterns_stay_short():
    rng = random.Random(0)
    for _ in range(200):
        period = rng.randrange(1, 70)
        mask = periodic(rng.getrandbits(period), period, rng.randrange(1, 300)) >> 3 << 3
        assert parse_mask(format_mask(mask)) == mask
    assert format_mask(periodic(0b10, 64, 4096)) == "1-4033%64=1"


@pytest.mark.parametrize(
    "name", ["a/0", "a/@0#0.0", "a/3-1@0#0.0", "a/0-9%0=0@0#0.0", f"a/{'1' * 99}x@0#0.0"]
)
def test_a_malformed_name_is_rejected(name):
    with pytest.raises(ValueError, match=r"is not"):
        parse_name(name)


def request(table, wanted=10, keep=(), term=3, layout=(100, 4)):
    return Request(term=term, turn=table.turn, keep=list(keep), sources={"a": [*layout, wanted]})


@pytest.mark.parametrize(
    ("positions", "layout"),
    [
        ({"a/0@0#1.0": 1}, (100, 4)),
        ({"b/0@0#0.0": 1}, (100, 4)),
        ({"a/4@0#0.0": 1}, (100, 4)),
        ({"a/0@0#0.0": 1 << 50}, (100, 4)),
        ({}, (3, 4)),
        ({}, (3, 0)),
    ],
)
def test_a_request_that_does_not_fit_its_header_is_rejected(positions, layout):
    with pytest.raises(ValueError, match="source"):
        check_request(0, request(Leases(), layout=layout), positions, {})


def test_a_lease_that_is_not_renewed_goes_to_the_others_without_its_committed_samples():
    holds, table = {0: {"a": "0-3"}, 1: {"a": "0-3"}}, Leases()
    table = table.commit({0: request(table), 1: request(table, wanted=2)}, holds, {}, {})
    assert list(table.positions) == ["a/0-3@0#0.0", "a/0-3@15#1.0"]
    gone, kept = table.positions
    table = table.commit({0: request(table, keep=[gone])}, holds, {gone: 4}, {})
    returning = {0: (request(table), {gone: 6})}
    for _ in range(3):
        assert table.contested(returning, {}) == []
        table = table.commit({1: request(table, wanted=2, keep=[kept])}, holds, {}, {})
    assert table.contested(returning, {}) == [0]
    table = table.commit({1: request(table, wanted=2, keep=[kept])}, holds, {kept: 3}, {})
    assert table.positions == {kept: 3, "a/0-3@4#1.5": 0}
    assert run_positions({"leases": table.description}) == {"a/0": 5, "a/1": 5, "a/2": 1, "a/3": 4}
    assert Leases.from_json(json.loads(json.dumps(table.description))) == table
    released = table.released().pools["a"]
    assert not released.leases and released.consumed() == table.pools["a"].consumed()


def test_a_finished_gloo_island_waits_for_the_islands_of_the_last_term(monkeypatch):
    table, holds = Leases(), {island: {"a": "0-3"} for island in (0, 1, 7)}
    for islands in [(0, 1)] + [(1, 7)] * 3:
        table = table.commit({i: request(table, keep=table.positions) for i in islands}, holds, {}, {})
    monkeypatch.setattr(
        state_transfer,
        "Rendezvous",
        lambda *_, **__: Mock(serve=lambda behind: behind(), finished_islands=lambda state: []),
    )
    connection = Mock(
        behind=list, membership=Mock(hold_s=0.0), marker=Mock(shows_rollback=bool, shows_repetition=bool)
    )
    transfer = state_transfer.StateTransfer(connection, Mock())
    hello = Mock(finished=True, num_islands=2)
    assert transfer.join(hello, Mock(leases=table), Mock()) == [1, 7]
    assert transfer.join(hello, Mock(leases=None), Mock()) == [0, 1]


def test_leases_begin_after_the_positions_of_a_run_with_shards():
    table = Leases().commit({0: request(Leases(), 4)}, {0: {"a": "0-3"}}, {}, {"a/0": 26, "a/2": 1, "b/1": 9})
    assert list(table.positions) == ["a/1,3@0#0.0", "a/1-3@4#0.0"]


@pytest.mark.parametrize(
    "damage", [[0, 4], [100, 2], [100, 4, []], [100, 4, [[0, "0"]], {"b/0@0#0.0": [0, 1, 1, 1]}]]
)
def test_a_damaged_table_is_rejected(damage):
    pool = [100, 4, [[0, "0-3"]], {}]
    with pytest.raises(ValueError, match="malformed"):
        Leases.from_json({"turn": 0, "pools": {"a": damage + pool[len(damage) :]}})


def steady_table(islands, shards, slots=60):
    """Islands of speeds from 1 to 10 that begin with claims, and read their leases in order."""
    table, layout, holds = Leases(), (10**9, shards), {i: {"a": f"0-{shards - 1}"} for i in range(islands)}
    speeds = {i: 100 * (1 + i % 10) for i in holds}
    read = {str(LeaseName("a", periodic(1 << i, islands, shards), 0, i, 0, 0)): n for i, n in speeds.items()}
    keep = {i: [name] for i, name in enumerate(read)}
    for _ in range(slots):
        requests = {i: request(table, 8 * n, keep[i], 8, layout) for i, n in speeds.items()}
        table, read, keep = table.commit(requests, holds, read, {}), {}, {i: [] for i in holds}
        left = dict(speeds)
        for name, lease in sorted(table.pools["a"].leases.items(), key=lambda item: parse_name(item[0]).turn):
            if lease.done < lease.size:
                keep[island := parse_name(name).island].append(name)
                if count := min(left[island], lease.size - lease.done):
                    read[name], left[island] = lease.done + count, left[island] - count
        assert not any(left.values())
    return table


@pytest.mark.ci
def test_the_table_grows_with_the_islands_and_not_with_the_shards():
    size = lambda islands, shards: len(json.dumps(steady_table(islands, shards).description))
    assert size(64, 4096) < 1.3 * size(64, 64) < 64 * 500
    assert size(64, 4096) < 1.3 * 8 * size(8, 4096)


def test_ranks_divide_the_samples_of_leases_in_the_order_of_the_streams():
    sources = [Source.cut(name * 12, 23, shards=4, seed=1, weight=w) for name, w in (("a", 3), ("b", 1))]
    a, b = (source.name for source in sources)
    spans = {f"{a}/1,3@9#0.0": (1, 4), f"{a}/0-3@40#0.0+0": (0, END), f"{b}/2@0#0.0+0": (0, END)}
    whole, *ranks = walks = [LeaseWalk(sources, 6) for _ in range(3)]
    for walk in walks:
        walk.assign(spans)
    batches = [np.stack(whole.next_batch(0, 6)) for _ in range(6)]
    for batch in batches:
        np.testing.assert_array_equal(batch, np.hstack([w.next_batch(3 * r, 3) for r, w in enumerate(ranks)]))
    source, ids, epochs = np.hstack(batches)
    assert (source == 0).sum() == pytest.approx(27, abs=1)
    # Places 11, 13 and 15; then 40 and 41, which are 17 and 18 of epoch 1
    expected = ids_of(
        Picks(np.zeros(5, int), np.array([3, 1, 3, 1, 2]), np.array([2, 3, 3, 10, 10])), sources
    )
    np.testing.assert_array_equal([ids[source == 0][:5], epochs[source == 0][:5]], expected)
    assert whole.epoch() == 1
