"""With elastic data no sample is merged twice, and epochs end together, through joins, stops, kills and outages."""

import random
import shutil
from functools import partial

import pytest

from harness.sites import virtual_network
from tests.helpers.leasing_sites import ELASTIC, LeasingFleet, Marking, chain, early_repeats, source
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.history import committed_positions
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.fault_injection import poison
from torchtitan_diloco.outer.description import leases_of
from torchtitan_diloco.outer.history.rollback import rollbacks_of, rolled_back
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.semi_sync.data.leased import LeasedData
from torchtitan_diloco.store.folder import IslandPaths

SEEDS = single_seeds(ci=0, slow=3, release=7, sweep=60)
METHODS = ["decoupled", "diloco"]


@pytest.fixture
def fleet_of(tmp_path, monkeypatch):
    with virtual_network() as network:
        yield partial(LeasingFleet, network, tmp_path, monkeypatch)


def reserve(fleet):
    """The most samples that leases and the space before claims can hold: four terms of all islands."""
    slots = [record.slot for record in fleet.network.store.journal if record.status == "committed"]
    stretch = (slots[-1] + 1) / len(slots)  # the hub skips sync intervals if the links cannot keep up
    config = fleet.config
    term = config.decoupled.max_staleness + 2 if config.method == "decoupled" else 4
    return 4 * stretch * term * config.sync_every * sum(site.learner.batch_size for site in fleet.sites)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("method", [*METHODS, "rebase"])
def test_no_sample_is_merged_twice_under_random_faults(fleet_of, method, seed):
    rng = random.Random(seed)
    options = {"max_staleness": rng.choice([2, 2, 8]), "apply": rng.choice(["rebase", "rebase", "overwrite"])}
    shape = {"sync_every": 4, "fragments": rng.choice([1, 2, 4]), "overlap": rng.choice([0, 1, 3])}
    if method == "rebase":
        method = "diloco"
        shape |= {"apply": "rebase", "overlap": shape["overlap"] or 2}
    fleet = fleet_of(2, 220, options, method, **shape)
    shards, chains = rng.choice([4, 16, 300]), []
    for island in (0, 1, rng.choice([2, 8, 41])):  # 8 and 41 claim in the shards of 0 and 1
        sources = [source(samples=700, shards=shards)]
        site = fleet.add(
            island, rng.uniform(0.7, 3), sources, rng.choice([1, 2, 3]), rng.choice([0.2, 1, 3, 8])
        )
        site.save_s, site.save_every = rng.choice([0, 4]), rng.choice([7, 30])
        begin_s = rng.uniform(0, 100) if island > 1 else 0
        chains.append(partial(chain, site, lambda: rng.uniform(15, 150), lambda: rng.uniform(0, 60), begin_s))
    for site in rng.choices(fleet.sites, k=4):
        fleet.clock.at(rng.uniform(5, 300), site.kill)
        fleet.cut(rng.choice(fleet.sites), begin := rng.uniform(5, 300), begin + rng.uniform(1, 60))
    for begin in (rng.uniform(5, 70), rng.uniform(120, 220)):
        fleet.clock.at(begin, fleet.network.kill_hub)
        fleet.clock.at(begin + rng.uniform(1, 30), fleet.network.start_hub)
    fleet.run(*chains)
    fleet.check()
    assert max(fleet.unread_at_new_epoch.values(), default=0) <= reserve(fleet)


SHAPES = {
    "decoupled": {"options": {"max_staleness": 2}, "overlap": 0},
    "streaming": {"method": "diloco", "overlap": 0},
    "rebase": {"method": "diloco", "overlap": 3, "apply": "rebase"},
    "blocking": {"method": "diloco", "overlap": 0, "fragments": 1},
    "local_sgd": {"method": "local_sgd", "overlap": 0, "fragments": 1},
}


def shapes(*names):
    """Only the first runs in CI."""
    cases = [
        pytest.param(SHAPES[name], id=name, marks=[pytest.mark.slow] * bool(i))
        for i, name in enumerate(names)
    ]
    return pytest.mark.parametrize("shape", cases)


def small_fleet(fleet_of, steps, shape=SHAPES["decoupled"], founders=2):
    return fleet_of(founders, steps, sync_every=4, **shape)


def all_merged_once(fleet):
    """Check that every trained sample is in every fragment, and that the audit agrees."""
    rows, trained = fleet.check(), sum(site.trained for site in fleet.sites)
    assert fleet.merged.sum(axis=(1, 2, 3)).tolist() == [trained] * fleet.config.fragments
    assert sum(row.consumed for row in rows) == trained and fleet.lost() == {}
    return rows


@shapes(*SHAPES)
def test_unequal_islands_finish_an_epoch_together(fleet_of, shape):
    fleet = small_fleet(fleet_of, 100, shape)
    (
        fleet.add(0, 1, [source(samples=700)], batch_size=10),
        fleet.add(1, 2, [source(samples=700)], batch_size=1),
    )
    fleet.run()
    assert all_merged_once(fleet)[0].consumed == 700


def budgeted_fleet(fleet_of, shape, batch_sizes, epochs, samples=400):
    """The longest term of ``decoupled`` has its default length, which is more than an epoch."""
    fleet = fleet_of(2, 1000, sync_every=4, **shape | {"options": {}})
    for island, batch_size in enumerate(batch_sizes):
        fleet.add(island, 1, [source(samples=samples)], batch_size).tokens = int(epochs * samples)
    return fleet


def repeated_early(fleet):
    return early_repeats(fleet.merged.any(axis=0)[0], fleet.merged.shape[-1])


@pytest.mark.sample(2)
@pytest.mark.parametrize("ending", ["walltime", "kill"])
@pytest.mark.parametrize("first_s", [10, 30])
@shapes("decoupled", "rebase", "blocking")
def test_a_late_site_reads_what_an_absent_one_has_leased(fleet_of, shape, first_s, ending):
    """Only a site that stops in good order can make room for one that is far faster."""
    fleet = budgeted_fleet(fleet_of, shape, (2, 8) if ending == "walltime" else (4, 4), epochs=0.96)
    first, late = fleet.sites
    if ending == "kill":
        fleet.clock.at(first_s - 0.5, first.kill)
    fleet.run(partial(first.run_job, first_s))
    assert fleet.run(late.run_job) == ["done"]
    fleet.check()
    assert repeated_early(fleet) <= 2 * fleet.config.sync_every * first.learner.batch_size


@pytest.mark.slow
def test_a_slow_site_gives_leases_back_when_a_fast_one_joins(fleet_of):
    fleet = budgeted_fleet(fleet_of, SHAPES["decoupled"], (1, 16), epochs=0.97, samples=3000)
    slow, fast = fleet.sites
    fleet.run(slow.run_job, partial(chain, fast, lambda: 1000, lambda: 0, 150))
    all_merged_once(fleet)
    assert repeated_early(fleet) == 0


def test_a_site_with_a_long_round_trip_loses_little_near_the_ends_of_epochs(fleet_of):
    fleet = fleet_of(2, 300, sync_every=4, overlap=0, fragments=1)
    fleet.add(0, 1, [source(samples=400)])
    far = fleet.add(1, 1, [source(samples=400)], upload_s=20)
    fleet.run()
    fleet.check()
    assert far.method.loop.token_account.counts().merged > 0.8 * far.trained


def test_the_leases_at_the_end_of_a_budget_leave_few_samples_for_a_branch_to_skip(fleet_of):
    fleet = budgeted_fleet(fleet_of, SHAPES["decoupled"], (2, 2), epochs=0.2, samples=3000)
    fleet.run()
    consumed = all_merged_once(fleet)[0].consumed
    assert sum(run_positions(fleet.network.hub.run.state.describe()).values()) - consumed <= 64


@pytest.mark.slow
def test_an_island_with_the_longest_term_shares_a_run_with_a_bounded_one(fleet_of, monkeypatch):
    """Releases before 0.8.0 always ask for the longest term."""
    bound = LeasedData._bound_term
    monkeypatch.setattr(
        LeasedData, "_bound_term", lambda data, *given: bound(data, *given) if data._island else data._longest
    )
    fleet = budgeted_fleet(fleet_of, SHAPES["decoupled"], (2, 2), epochs=2)
    fleet.run()
    all_merged_once(fleet)


def test_each_site_reads_all_of_its_own_source_and_only_its_present_shards(fleet_of):
    fleet = small_fleet(fleet_of, 150)
    fleet.add(0, 1, [source("a", 200, present="0-3"), source("b", 200, weight=2)], batch_size=3)
    fleet.add(1, 1, [source("a", 200, present="2-7")], batch_size=1)
    fleet.run()
    rows = {(row.source[0], row.epoch): row for row in all_merged_once(fleet)}
    assert (rows["a", 0].consumed, rows["a", 0].deferred, rows["b", 0].consumed) == (104, 96, 200)
    assert fleet.merged[0, 1].sum() == pytest.approx(300, abs=10)


@shapes(*reversed(SHAPES))
def test_a_run_gains_a_site_and_loses_another_for_good(fleet_of, shape):
    fleet = small_fleet(fleet_of, 120, shape)
    first, second, new = (fleet.add(island, 1, [source(samples=400)]) for island in (0, 1, 57))
    fleet.clock.at(50.5, first.kill)
    fleet.run(first.run_job, second.run_job, partial(chain, new, lambda: 1000, lambda: 0, 20))
    assert fleet.check()[0].consumed == 400 and new.trained > 150
    lost = fleet.lost()
    if fleet.config.overlap:  # the new site joins while slots are in flight, and heals once
        assert lost.pop("stale", 0) <= fleet.config.sync_every * new.learner.batch_size
    assert set(lost) <= {"crash"}
    assert not any("#0." in name for name in fleet.network.hub.run.state.leases.positions)


@pytest.mark.slow
@shapes("decoupled", "blocking", "rebase")
@pytest.mark.usefixtures("unlimited_outage")
def test_nobody_waits_or_loses_work_in_a_hub_outage_that_outlasts_the_reserve(fleet_of, shape):
    fleet = small_fleet(fleet_of, 150, shape)
    fleet.add(0), fleet.add(1)
    steps = []
    fleet.clock.at(30.1, fleet.network.kill_hub)
    fleet.clock.at(110, lambda: (steps.extend(site.step for site in fleet.sites), fleet.network.start_hub()))
    fleet.run()
    all_merged_once(fleet)
    assert min(steps) > 90


@pytest.mark.slow
def test_the_leases_of_a_source_that_a_site_stops_reading_go_to_the_others(fleet_of):
    fleet = small_fleet(fleet_of, 120, SHAPES["streaming"])
    for island in (0, 1):
        fleet.add(island, 1, [source("a", 200), source("b", 200)], batch_size=4)
    walk = lambda: fleet.sites[1].method.setup.feed.leases
    fleet.clock.at(25.5, lambda: walk().weigh({"b" * 12: 0}))
    fleet.run()
    assert [row.consumed for row in all_merged_once(fleet) if row.epoch == 0] == [200, 200]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_the_samples_of_a_non_finite_delta_are_skipped(fleet_of, method, monkeypatch):
    fleet = fleet_of(2, 80, {"max_staleness": 2}, method, sync_every=4, overlap=0)
    fleet.add(0, 1, [source(samples=200)]), fleet.add(1, 1, [source(samples=200)])

    def train(learner, step, train=Marking.train):
        if step == 22 and learner.leases is fleet.sites[1].method.setup.feed.leases:
            learner.model[0].data[0] = learner.model[1].data[0] = float("nan")
        return train(learner, step)

    monkeypatch.setattr(Marking, "train", train)
    fleet.run()
    first = fleet.check()[0]
    assert first.lost > 0 and first.consumed + first.lost == 200 and set(fleet.lost()) == {"non_finite"}


def test_the_hub_drops_a_fresh_delta_whose_samples_another_island_has_taken(fleet_of):
    """Islands 1 and 9 do not know of each other, and the run is too small for them to claim different shards."""
    fleet = small_fleet(fleet_of, 60, founders=1)
    _, *rivals = (fleet.add(island, 1, [source(shards=1)]) for island in (0, 1, 9))
    fleet.run(fleet.sites[0].run_job, *(partial(chain, s, lambda: 1000, lambda: 0, 20) for s in rivals))
    fleet.check()
    assert next(record.contested for record in fleet.network.store.journal if record.contested) == (9,)
    assert 0 < fleet.lost()["duplicate"] == fleet.lost().total() <= 8


@shapes("streaming", "decoupled", "blocking")
def test_a_stored_run_switches_to_elastic_data_but_not_back(fleet_of, shape):
    fleet = small_fleet(fleet_of, 160, shape)
    for island, batch_size in enumerate([4, 1]):
        fleet.add(island, 1, [source(samples=500)], batch_size, settings={})
    stop_after_30_s = [partial(site.run_job, 30.5) for site in fleet.sites]
    fleet.run(*stop_after_30_s)
    for site in fleet.sites:
        site.settings = ELASTIC
    fleet.run(*stop_after_30_s)
    fleet.sites[0].settings = {}
    with pytest.raises(ValueError, match="cannot switch back"):
        fleet.sites[0].run_job()
    fleet.sites[0].settings = ELASTIC
    fleet.run()
    assert fleet.check()[0].consumed == 500


def test_one_ledger_is_enough_after_its_island_has_missed_whole_leases(fleet_of, monkeypatch):
    monkeypatch.setattr("torchtitan_diloco.hub.storage.result_log.ResultLog.between", lambda *_: None)
    fleet = small_fleet(fleet_of, 140, SHAPES["streaming"])
    always, seldom = fleet.add(0), fleet.add(1)
    fleet.run(always.run_job, partial(chain, seldom, iter([20, 20, 1000]).__next__, lambda: 40))
    both = fleet.check()
    shutil.rmtree(fleet.folder / "island-0")
    alone = audit_run([fleet.folder])
    assert alone.problems == [] and any("only by healing" in note for note in alone.notes)
    assert alone.epochs[0].consumed == both[0].consumed


def schedule_rollback(fleet, skip):
    """Roll back from 40 s to 18 s. The result will hold the samples that the rollback has ``discarded``."""
    network, kept = fleet.network, {}

    def roll_back():
        state, now = kept["state"], network.hub.run.state.describe()
        ledger = committed_positions(read_ledger(fleet.folder / "island-0" / IslandPaths.ledger)[0])
        assert (
            all(end <= run_positions(now)[name] for name, end in ledger.items())
            and sum(ledger.values()) > 100
        )
        description = rolled_back(state.describe(), 16, (), skip_to=[run_positions(now)] * skip)
        state.positions, state.rollbacks = description["positions"], rollbacks_of(description)
        state.leases, kept["discarded"] = leases_of(description), fleet.merged - kept["merged"]
        fleet.merged = kept["merged"]
        network.store.journal.clear()
        network.hub.roll_back(state)
        network.changes += 1

    fleet.clock.at(18.1, lambda: kept.update(state=network.hub.run.state.copy(), merged=fleet.merged.copy()))
    fleet.clock.at(40.1, roll_back)
    return kept


def test_a_rollback_rereads_the_samples_that_a_fault_had_skipped(fleet_of):
    fleet = small_fleet(fleet_of, 80, {"options": {"max_staleness": 32}, "overlap": 0})
    faulty = fleet.add(0, 1, [source(samples=2000, shards=2)])
    fleet.add(1, 1, [source(samples=2000, shards=2)])
    fleet.clock.at(30.5, lambda: poison(faulty.method.setup.replica.tensors(moments=False)))
    schedule_rollback(fleet, skip=False)
    fleet.run()
    assert "non_finite" in fleet.lost()
    assert fleet.check()[0].lost == 0


@pytest.mark.parametrize("skip", [pytest.param(False, marks=pytest.mark.slow), True])
@shapes("decoupled", "streaming", "rebase")
def test_a_rollback_rereads_or_skips_the_leased_samples(fleet_of, shape, skip):
    fleet = small_fleet(fleet_of, 80, shape)
    fleet.add(0, 1, [source(samples=200)]), fleet.add(1, 1, [source(samples=200)])
    kept = schedule_rollback(fleet, skip)
    fleet.run()
    first = fleet.check()[0]
    discarded = kept["discarded"].all(axis=0)
    reread = (fleet.merged.any(axis=0) & discarded).sum()
    assert discarded.sum() > 50 and first.consumed + first.lost == 200
    if skip:
        assert reread == 0 and first.lost >= discarded.sum()
    else:
        assert reread == discarded.sum() and first.lost == 0


def test_an_island_without_the_setting_is_refused_by_name(fleet_of):
    fleet = small_fleet(fleet_of, 40, founders=1)
    first, other = fleet.add(0), fleet.add(1, settings={})

    def join_later():
        fleet.clock.sleep(10)
        with pytest.raises(UserError, match="assignment: None here, 'elastic' in the run"):
            other.run_job()

    fleet.run(first.run_job, join_later)
