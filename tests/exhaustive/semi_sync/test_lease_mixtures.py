"""Elastic data on virtual sites whose sources are rare, or stored only in part."""

import json
import re
from functools import partial

import pytest

from harness.sites import virtual_network
from tests.helpers.leasing_sites import LeasingFleet, source
from torchtitan_diloco.data.reading.streams import Part
from torchtitan_diloco.outer.history.stages import Stage
from torchtitan_diloco.semi_sync.data.lease_holder import LeaseHolder

PARTS = [Part(2 * k, 2, 100) for k in range(8)]


@pytest.fixture
def fleet_of(tmp_path, monkeypatch):
    with virtual_network() as network:
        yield partial(LeasingFleet, network, tmp_path, monkeypatch)


@pytest.mark.sample(4)
@pytest.mark.parametrize(("islands", "batch_size"), [(1, 1), (3, 2)])
@pytest.mark.parametrize("method", ["decoupled", "diloco"])
@pytest.mark.parametrize("weight", [0.1, 0.02])
def test_a_rare_source_costs_no_steps(fleet_of, method, islands, batch_size, weight):
    """The rare source is first read between an island's first header and its result."""
    more = {"apply": "rebase"} if method == "diloco" else {}
    fleet = fleet_of(islands, 50, method=method, sync_every=10, fragments=2, overlap=4, **more)
    for island in range(islands):
        fleet.add(
            island,
            sources=[source("a", 400), source("b", 400, weight=weight)],
            batch_size=batch_size,
            upload_s=2,
        )
    assert fleet.run() == ["done"] * islands
    assert not fleet.lost()["duplicate"]
    assert not any(row.lost for row in fleet.check() if method == "diloco")


def test_a_rare_source_that_is_first_read_after_its_grant_keeps_its_order(tmp_path, monkeypatch):
    def samples_read(name):
        with virtual_network() as network:
            fleet = LeasingFleet(
                network, tmp_path / name, monkeypatch, 1, 30, sync_every=10, fragments=2, overlap=4
            )
            sources = [source("a", 400), source("b", 400, weight=0.1)]
            site = fleet.add(0, sources=sources, batch_size=1, upload_s=2)
            fleet.run()
        assert not fleet.lost()["duplicate"] and site.learner.read[1].any()
        return site.learner.read

    read = samples_read("new")
    monkeypatch.setattr(LeaseHolder, "expect_grants", lambda *_: None)  # as in release 0.8.0
    assert (read == samples_read("old")).all()


def alerts(fleet, island):
    """Return each alert about the island's share."""
    lines = (fleet.folder / f"island-{island}/events.jsonl").read_text().splitlines()
    return [e["message"] for e in map(json.loads, lines) if e.get("kind") == "share"]


def share(*numbers):
    return [source(samples=800).stored_as(tuple(PARTS[number] for number in numbers))]


@pytest.mark.parametrize("method", ["decoupled", "diloco"])
@pytest.mark.slow
def test_an_alert_comes_well_before_a_share_runs_out(fleet_of, method):
    fleet = fleet_of(2, 130, method=method, sync_every=4, overlap=0)
    fleet.add(0, sources=share(0, 1), batch_size=2)
    fleet.add(1, sources=share(2, 3, 4, 5, 6, 7), batch_size=3)
    fleet.run()
    (message,) = alerts(fleet, 0)
    used, needed = map(float, re.match(r"(\d+)% .* needs (\d+)%", message).groups())
    assert 50 <= used < 60 and needed == pytest.approx(130, abs=15)
    assert not alerts(fleet, 1)


@pytest.mark.slow
def test_no_alert_comes_if_all_shares_end_together(fleet_of):
    fleet = fleet_of(2, 300, sync_every=4)
    fleet.add(0, sources=share(0, 1, 2, 3))
    fleet.add(1, sources=share(4, 5, 6, 7))
    fleet.run()
    assert not alerts(fleet, 0) and not alerts(fleet, 1)


def staged_alerts(fleet_of, at_tokens, stored_of_b):
    """Return the alerts of an island that reads 2/5 of 800 samples: from "a", of which it stores 200, and then from "b"."""
    fleet = fleet_of(2, 160, sync_every=4, overlap=0)
    for island, part_of in enumerate([lambda count: PARTS[:count], lambda count: PARTS[count:]]):
        a = source("a", 800).stored_as(tuple(part_of(2)))
        b = source("b", 800, weight=0).stored_as(tuple(part_of(stored_of_b)))
        site = fleet.add(island, sources=[a, b], batch_size=2 + island)
        site.tokens = 800
        site.stages = [Stage(at_tokens, {b.name: 1.0})]
    fleet.run()
    assert not alerts(fleet, 1)
    return alerts(fleet, 0)


@pytest.mark.slow
def test_an_alert_comes_before_the_stage_that_needs_a_larger_share(fleet_of):
    first = staged_alerts(fleet_of, at_tokens=440, stored_of_b=1)[0]
    needed = re.match(r"0% of its share of b+ is read, .* needs (\d+)%", first)[1]
    assert int(needed) == pytest.approx(144, abs=15)


@pytest.mark.slow
def test_no_alert_comes_for_a_share_that_lasts_until_its_source_is_dropped(fleet_of):
    assert not staged_alerts(fleet_of, at_tokens=400, stored_of_b=3)
