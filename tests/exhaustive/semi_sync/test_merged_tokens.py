"""Every trained token reaches the anchor or is counted as lost, through stops, kills, outages and slow links."""

import random
from functools import partial

import numpy as np
import pytest
import torch

from harness.sites import virtual_network
from tests.helpers.counting_sites import TOKENS, Fleet
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.data.auditing.audit import audit_run

SEEDS = single_seeds(ci=1, slow=2, release=13, sweep=100)


@pytest.fixture
def fleet_of(tmp_path):
    with virtual_network() as network:
        yield partial(Fleet, network, tmp_path)


def chain(site, job_s, queue_s):
    while site.run_job(job_s()) != "done":
        site.network.clock.sleep(queue_s())


def random_fleet(fleet_of, rng, **settings):
    step_s, uploads = [rng.uniform(0.7, 3) for _ in range(3)], rng.choices([0.2, 1, 3, 12], k=3)
    fleet = fleet_of(step_s, 150, uploads=uploads, fragments=rng.choice([1, 2, 4]), **settings)
    for site in fleet.sites:
        site.save_s = rng.choice([0, 4])
    return fleet, [
        partial(chain, s, lambda: rng.uniform(15, 90), lambda: rng.uniform(0, 60)) for s in fleet.sites
    ]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "shape",
    [
        {"method": "decoupled", "overlap": 1},
        {"method": "diloco", "overlap": 1},
        {"method": "diloco", "overlap": 5, "apply": "rebase"},
    ],
    ids=["decoupled", "diloco", "rebase"],
)
def test_the_account_agrees_with_the_anchor_under_random_faults(fleet_of, shape, seed):
    rng = random.Random(seed)
    options = {"max_staleness": rng.choice([2, 8]), "apply": rng.choice(["rebase", "rebase", "overwrite"])}
    fleet, chains = random_fleet(fleet_of, rng, options=options, **shape)
    for site in rng.choices(fleet.sites, k=4):
        fleet.clock.at(rng.uniform(5, 250), site.kill)
        fleet.cut(rng.randrange(3), begin := rng.uniform(5, 250), begin + rng.uniform(1, 80))
    for begin in (rng.uniform(5, 70), rng.uniform(120, 220)):
        fleet.clock.at(begin, fleet.network.kill_hub)
        fleet.clock.at(begin + rng.uniform(1, 40), fleet.network.start_hub)
    fleet.run(*chains)
    lost = fleet.check_accounts()
    assert not (fleet.sites[0].config.apply == "rebase" and lost["overwrite"])
    assert audit_run([fleet.folder]).problems == []


@pytest.mark.parametrize("seed", SEEDS)
def test_clean_stops_with_a_healthy_hub_lose_nothing(fleet_of, seed):
    fleet, chains = random_fleet(fleet_of, random.Random(seed))
    fleet.run(*chains)
    assert fleet.check_accounts() == {}
    (epoch,) = audit_run([fleet.folder]).epochs
    assert (epoch.consumed * TOKENS, epoch.lost) == (sum(site.trained for site in fleet.sites), 0)


@pytest.mark.sample(2)
@pytest.mark.parametrize("step", [42, 49, 50, 59])
def test_all_steps_before_a_stop_reach_every_fragment(fleet_of, step):
    fleet = fleet_of([1], 60, sync_every=40, fragments=8)
    fleet.run(partial(chain, fleet.sites[0], lambda: step - 0.5, lambda: 100))
    assert fleet.arrived[:, 0].tolist() == [60] * 8 and fleet.sites[0].trained == 60 * TOKENS


def test_the_work_of_an_island_that_never_returns_is_merged_and_shown(fleet_of):
    fleet = fleet_of([1, 1], 100, uploads=[0.2, 3])
    fleet.run(fleet.sites[0].run_job, partial(fleet.sites[1].run_job, 28.5))
    assert fleet.arrived[:, 1] == pytest.approx([29, 29], abs=0.01)
    assert (fleet.status()["tokens_merged"], fleet.status()["tokens_lost"]) == (129 * TOKENS, 0)


@pytest.mark.parametrize("method", ["decoupled", "diloco"])
@pytest.mark.usefixtures("unlimited_outage")
def test_an_offline_island_leaves_and_its_progress_is_merged_after_the_restart(fleet_of, method):
    fleet = fleet_of([1], 120, method=method, overlap=0)
    fleet.sites[0].island.offline_timeout_s = 60
    fleet.clock.at(20.1, fleet.network.kill_hub)
    (reason,) = fleet.run()
    assert "island.offline_timeout_s" in reason and 80 < fleet.clock.now < 100
    assert fleet.status()["tokens_pending"] > 50 * TOKENS
    fleet.network.start_hub()
    fleet.run()
    assert fleet.check_accounts() == {} and fleet.arrived[:, 0].tolist() == [120, 120]


@pytest.mark.sample(1)
@pytest.mark.parametrize("queue_s", [0, 40])
def test_error_feedback_survives_a_stop(fleet_of, queue_s, monkeypatch):
    """Top-k sends two of an island's three coordinates, and the residual holds the smallest."""
    codec = CodecConfig(wire="topk", density=1e-4, error_feedback=True)
    fleet = fleet_of([1, 1], 100, codec=codec)
    train = type(fleet.sites[0].learner).train

    def train_more(self, step):
        for weight in self.model:
            weight.data[2:] += torch.tensor([1, 0.001])
        return train(self, step)

    monkeypatch.setattr(type(fleet.sites[0].learner), "train", train_more)
    site = fleet.sites[1]
    fleet.run(fleet.sites[0].run_job, partial(chain, site, iter([28.5, 1000]).__next__, lambda: queue_s))
    for index in range(2):
        residual = site.method.loop.session.wire.residuals()[f"residual.{index}"]
        assert -residual[3] == pytest.approx(0.001 * site.trained / TOKENS, abs=1e-4)


def test_a_checkpoint_that_is_resumed_twice_is_merged_once(fleet_of):
    fleet = fleet_of([1], 60)
    (site,) = fleet.sites
    fleet.run(partial(site.run_job, 9.5))
    fleet.clock.at(fleet.clock.now + 10, site.kill)
    assert fleet.run() + fleet.run() == ["killed", "done"]
    assert fleet.check_accounts().keys() == {"crash"} and fleet.arrived.max() <= 60


@pytest.mark.sample(1)
@pytest.mark.parametrize("method", ["decoupled", "diloco"])
@pytest.mark.usefixtures("unlimited_outage")
def test_a_cut_off_island_does_not_advance_the_run_and_rereads_its_samples(fleet_of, method, caplog):
    fleet = fleet_of([3, 1], 200, method=method, sync_every=4, overlap=0)
    fleet.cut(1, 12, 190)
    steps = []
    fleet.clock.at(200, lambda: steps.extend(site.step for site in fleet.sites))
    fleet.run()
    assert max(steps) < 90 and fleet.arrived.sum(axis=1).min() >= 200
    assert fleet.check_accounts()["stale"] > 150 * TOKENS
    (epoch,) = audit_run([fleet.folder]).epochs
    assert epoch.consumed == pytest.approx(fleet.arrived.sum(axis=1).max(), abs=4)
    assert any("island 1 lost" in warning for warning in fleet.status()["warnings"])
    assert "trained tokens are lost: the island fell behind" in caplog.text
    assert "training continues" in caplog.text


@pytest.mark.slow
def test_an_island_whose_uploads_never_arrive_does_not_use_up_the_schedule(fleet_of):
    fleet = fleet_of([3, 1], 200, uploads=[0.2, 1e6])
    fleet.run()
    assert fleet.arrived[:, 0].min() >= 180 and fleet.check_accounts()["stale"]
    assert any("an upload to the hub at virtual" in warning for warning in fleet.status()["warnings"])


@pytest.mark.slow
def test_equal_islands_with_unequal_uploads_contribute_equally(fleet_of):
    fleet = fleet_of([1, 1, 1], 600, uploads=[2, 2, 8], sync_every=200, fragments=4, overlap=9)
    fleet.run()
    for state in fleet.network.hub.run.state.states:
        np.testing.assert_allclose(state.anchor[:3], 200, rtol=0.05)


@pytest.mark.slow
def test_an_upload_of_six_sync_intervals_is_merged_and_reported(fleet_of):
    fleet = fleet_of([1, 1], 400, uploads=[0.2, 48])
    warnings = []
    fleet.clock.at(300, lambda: warnings.extend(fleet.status()["warnings"]))
    fleet.run()
    assert fleet.check_accounts() == {}
    useful, upload = warnings
    assert useful.startswith("island 1's deltas were late")
    assert upload.startswith("island 1: an upload to the hub at virtual takes")


def test_overwritten_steps_are_lost(fleet_of):
    fleet = fleet_of([1], 400, {"apply": "overwrite"}, uploads=[15], sync_every=20)
    fleet.sites[0].route.download_s = 15
    fleet.run()
    assert fleet.check_accounts()["overwrite"] > 300 * TOKENS
    assert any('apply = "rebase"' in warning for warning in fleet.status()["warnings"])


@pytest.mark.slow
def test_a_crash_before_a_long_wait_in_the_queue_is_not_mistaken_for_a_fork(fleet_of, monkeypatch):
    """The island's receipts are from several intervals after its checkpoint."""
    monkeypatch.setattr("torchtitan_diloco.outer.history.lineage.KEPT", 4)
    monkeypatch.setattr("torchtitan_diloco.hub.core.run.REMEMBERED", 4)
    fleet = fleet_of([1, 1], 200, sync_every=4)
    fleet.clock.at(55, fleet.sites[1].kill)
    fleet.run(fleet.sites[0].run_job, partial(chain, fleet.sites[1], lambda: 1000, lambda: 100))
    assert fleet.sites[1].jobs == 2 and not list(fleet.folder.glob("*/forks"))


def test_a_long_wait_in_the_queue_is_not_mistaken_for_a_fork(fleet_of, monkeypatch):
    monkeypatch.setattr("torchtitan_diloco.outer.history.lineage.KEPT", 4)
    fleet = fleet_of([1, 1], 150)
    fleet.run(fleet.sites[0].run_job, partial(chain, fleet.sites[1], lambda: 30, lambda: 70))
    assert fleet.check_accounts() == {} and not list(fleet.folder.glob("*/forks"))


@pytest.mark.parametrize("alive_s", [0.1, 0.5, 1.5])
def test_a_crash_right_after_a_resume_keeps_the_progress_of_the_checkpoint(fleet_of, alive_s):
    fleet = fleet_of([1], 120, sync_every=40, fragments=4)
    (site,) = fleet.sites
    fleet.cut(0, 5, 70)
    fleet.run(partial(site.run_job, 64.5))
    fleet.clock.at(fleet.clock.now + alive_s, site.kill)
    assert fleet.run() + fleet.run() == ["killed", "done"]
    assert fleet.check_accounts().total() <= TOKENS


def test_nothing_is_merged_twice_if_only_the_checkpoint_survives_a_crash(fleet_of):
    fleet = fleet_of([1], 100)
    (site,) = fleet.sites
    site.save_every = 1000
    fleet.run(partial(site.run_job, 9.5))
    fleet.clock.at(fleet.clock.now + 35, site.kill)
    fleet.run()
    (fleet.folder / "island-0/account.json").unlink()
    fleet.run()
    assert fleet.arrived.max() <= 101


def test_nothing_is_merged_twice_if_the_hub_returns_to_a_backup(fleet_of):
    fleet, backup = fleet_of([1, 1], 100), []
    store = fleet.network.store

    def restore_backup():
        store.saved, store.journal = backup
        fleet._seen = store.journal[-1]
        fleet.network.start_hub()

    fleet.clock.at(25, lambda: backup.extend((store.saved, list(store.journal))))
    fleet.clock.at(45.5, restore_backup)
    fleet.run(fleet.sites[0].run_job, partial(chain, fleet.sites[1], iter([29.5, 1000]).__next__, lambda: 35))
    assert fleet.arrived[:, 1] == pytest.approx([fleet.sites[1].trained / TOKENS] * 2, abs=0.1)


@pytest.mark.sample(1)
@pytest.mark.parametrize("until", [104, 108, 112, 116])
def test_work_that_only_some_fragments_merge_does_not_advance_the_run(fleet_of, until):
    fleet = fleet_of([3, 1], 200, sync_every=4, overlap=0)
    fleet.cut(1, 12, until)
    fleet.run()
    assert fleet.arrived.sum(axis=1).min() >= 200


def test_the_end_of_a_run_does_not_wait_for_a_joiner_to_compile(fleet_of):
    fleet = fleet_of([1, 550], 200, sync_every=40)
    ended, _ = fleet.run(lambda: fleet.sites[0].run_job() and fleet.clock.now, fleet.sites[1].run_job)
    assert ended < 220


def test_adding_steps_keeps_the_deltas_that_a_stopped_island_has_left(fleet_of):
    fleet = fleet_of([1, 1], 60)
    fleet.run(*(partial(site.run_job, 28.5) for site in fleet.sites))
    fleet.sites[0].steps = 80
    fleet.run(fleet.sites[0].run_job)
    assert fleet.arrived[:, 1] == pytest.approx([29, 29], abs=0.01)
