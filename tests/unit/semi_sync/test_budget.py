"""Runs with a token budget, on virtual sites with the production hub, hub client and methods."""

from functools import partial

import pytest

from harness.sites import VirtualClient, virtual_network
from tests.helpers.counting_sites import TOKENS, Fleet
from tests.helpers.leasing_sites import LeasingFleet
from tests.unit.semi_sync.test_rollback import Run as RollbackRun
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.amendment_requests import ask

H, BUDGET = 8, 100 * TOKENS + 1
MODES = {
    "blocking": {"method": "diloco", "fragments": 1, "overlap": 0},
    "local_sgd": {"method": "local_sgd", "fragments": 1, "overlap": 0},
    "fragments": {"method": "diloco", "fragments": 2, "overlap": 0},
    "streaming": {"method": "diloco", "fragments": 4, "overlap": 3},
    "rebase": {"method": "diloco", "fragments": 4, "overlap": 3, "apply": "rebase"},
    "decoupled": {"method": "decoupled", "fragments": 2, "overlap": 1},
}
some_modes = pytest.mark.parametrize(
    "mode",
    [
        pytest.param("blocking", marks=pytest.mark.slow),
        pytest.param("streaming", marks=pytest.mark.slow),
        pytest.param("rebase", marks=pytest.mark.slow),
        "decoupled",
    ],
)


@pytest.fixture
def network():
    with virtual_network() as network:
        yield network


def fleet_of(network, folder, mode, step_s=(1.0, 1.0), tokens=BUDGET, steps=20):
    return Fleet(network, folder, step_s, steps, tokens=tokens, sync_every=H, **MODES[mode])


def assert_ended(fleet, budget, islands=2, sites=None):
    """All sites hold the hub's final state, which has merged the budget and less than another round."""
    state = fleet.network.hub.run.state
    assert budget <= state.merged_tokens < budget + islands * H * TOKENS
    for site in sites or fleet.sites:
        assert site.done and site.method.outer.describe()["fragments"] == state.describe()["fragments"]
        assert site.method.loop.clock.slots == state.slot


def test_an_island_that_learns_of_the_end_while_it_stops_saves_the_final_model(
    network, tmp_path, monkeypatch
):
    fleet = fleet_of(network, tmp_path, "fragments", tokens=20 * TOKENS)
    peer, site = fleet.sites
    peer.batch_share = 10
    result = VirtualClient.result
    withdraw = VirtualClient.withdraw
    stopping = []

    def end_outage_and_withdraw(client):
        stopping.append(client)
        withdraw(client)

    def is_cut_off(client):
        return client is site.method.loop.session.transport and not stopping

    def result_unless_cut_off(client, slot, seconds):
        return fleet.clock.sleep(seconds) if client.is_cut_off else result(client, slot, seconds)

    monkeypatch.setattr(VirtualClient, "is_cut_off", property(is_cut_off))
    monkeypatch.setattr(VirtualClient, "result", result_unless_cut_off)
    monkeypatch.setattr(VirtualClient, "withdraw", end_outage_and_withdraw)
    fleet.run(peer.run_job, lambda: (site.run_job(11), site.run_job()), limit_s=800)
    anchors = [state.anchor.tolist() for state in network.hub.run.state.states]
    assert site.done and [weight.tolist() for weight in site.learner.model] == anchors


@pytest.mark.sample(4)
@pytest.mark.ci
@pytest.mark.parametrize("mode", MODES)
def test_the_run_ends_when_the_budget_is_merged_whatever_its_steps(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode)
    assert fleet.run() == ["done", "done"]
    assert_ended(fleet, BUDGET)
    fleet.check_accounts()
    status = fleet.status()
    assert (status["budget_tokens"], status["time_left_s"]) == (BUDGET, 0)
    assert status["budget_merged"] == status["tokens_merged"] == network.hub.run.state.merged_tokens


@some_modes
def test_a_smaller_fleet_trains_longer_and_a_queued_island_finds_the_run_finished(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode)
    first, second = fleet.sites

    def stop_and_return():
        assert second.run_job(20) == "walltime"
        fleet.clock.sleep(500)
        trained = second.trained
        return second.run_job(), second.trained - trained

    assert fleet.run(first.run_job, stop_and_return) == ["done", ("done", 0)]
    assert first.step > 80
    assert_ended(fleet, BUDGET)


@pytest.mark.ci
@some_modes
def test_a_finished_run_continues_with_a_higher_budget(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode)
    fleet.run()
    trained = [site.trained for site in fleet.sites]
    assert fleet.run() == ["done", "done"] and trained == [site.trained for site in fleet.sites]
    for site in fleet.sites:
        site.tokens = 2 * BUDGET
    assert fleet.run() == ["done", "done"]
    assert_ended(fleet, 2 * BUDGET)


@some_modes
def test_one_site_raises_the_budget_and_the_other_follows_with_a_warning(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode)
    stale, site = fleet.sites

    def raise_and_leave():
        site.run_job(15)
        site.tokens = 2 * BUDGET
        return site.run_job(25)

    assert fleet.run(stale.run_job, raise_and_leave) == ["done", "walltime"]
    assert_ended(fleet, 2 * BUDGET, sites=[stale])
    warning = (
        f"island 0: training.tokens is {BUDGET:,} in this island's configuration, but the run's budget is"
    )
    assert any(text.startswith(warning) for text in fleet.status()["warnings"])


@some_modes
def test_amend_lowers_the_budget_although_the_files_keep_theirs(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode, tokens=100 * BUDGET)
    fleet.clock.at(15, lambda: ask(tmp_path / "island-0", "1", {"training.tokens": BUDGET}))
    assert fleet.run() == ["done", "done"]
    assert_ended(fleet, BUDGET)
    assert not any("update its file" in text for text in fleet.status()["warnings"])


@pytest.mark.parametrize("islands", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("mode", [pytest.param("streaming", marks=pytest.mark.slow), "decoupled"])
def test_islands_that_are_cut_off_wait_instead_of_passing_the_budget(network, tmp_path, mode, islands):
    budget = 60 * islands * TOKENS
    fleet = fleet_of(network, tmp_path, mode, [1.0, 2.0, 2.0][:islands], budget)
    for island in range(islands):
        fleet.cut(island, 40, 400)
    assert set(fleet.run()) == {"done"}
    intervals = (network.hub.run.state.merged_tokens - budget) / (islands * H * TOKENS)
    assert -0.5 < intervals < (1 if islands == 1 else 1.5)  # islands that reconnect in turn miss a slot


@pytest.mark.parametrize("islands", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_exchanges_of_several_intervals_do_not_pass_the_budget(network, tmp_path, islands):
    fleet = fleet_of(network, tmp_path, "decoupled", [1.0] * islands, 150 * islands * TOKENS)
    for site in fleet.sites:
        site.route.upload_s = site.route.download_s = 2.0 * H
    assert set(fleet.run()) == {"done"}
    assert_ended(fleet, 150 * islands * TOKENS, islands)


@pytest.mark.slow
def test_an_island_that_waits_at_the_budget_stops_at_its_walltime_and_resumes(network, tmp_path):
    fleet = fleet_of(network, tmp_path, "decoupled", [1.0], 60 * TOKENS)
    fleet.cut(0, 40, 200)
    (site,) = fleet.sites
    assert fleet.run(lambda: (site.run_job(100), site.trained, site.run_job())) == [
        ("walltime", pytest.approx(60 * TOKENS, abs=H * TOKENS), "done")
    ]
    assert_ended(fleet, 60 * TOKENS, 1)


def test_an_island_without_the_budget_is_refused(network, tmp_path):
    fleet = fleet_of(network, tmp_path, "decoupled")
    fleet.sites[1].tokens = None

    def late():
        fleet.clock.sleep(1)
        with pytest.raises(UserError, match=f"must agree on training.tokens: None here, {BUDGET} in the run"):
            fleet.sites[1].run_job()

    fleet.run(lambda: fleet.sites[0].run_job(5), late)


@some_modes
def test_a_run_with_steps_can_switch_to_a_budget(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode, tokens=None)
    fleet.run()
    for site in fleet.sites:
        site.tokens = BUDGET
    assert fleet.run() == ["done", "done"]
    assert_ended(fleet, BUDGET)


@some_modes
def test_the_inner_schedule_follows_the_tokens_of_all_islands(network, tmp_path, mode):
    fleet = fleet_of(network, tmp_path, mode, tokens=200 * TOKENS, steps=1000)
    site, seen = fleet.sites[0], []

    def sample():
        trained = sum(each.trained for each in fleet.sites)
        merged = network.hub.run.state.merged_tokens
        seen.append((merged, site.method.schedule_step(site.step) / 1000 * site.tokens, trained))

    for second in range(5, 120, 3):
        fleet.clock.at(second, sample)
    fleet.run(site.run_job, lambda: fleet.sites[1].run_job(40))
    assert len(seen) > 30
    assert all(merged - H * TOKENS <= position <= trained + H * TOKENS for merged, position, trained in seen)
    assert site.method.schedule_step(site.step) == 999


def test_the_outer_schedule_follows_the_merged_tokens(network, tmp_path):
    fleet = fleet_of(network, tmp_path, "blocking", step_s=(1.0,), tokens=4 * H * TOKENS, steps=3)
    fleet.sites[0].config.outer = OuterConfig(
        lr=1.0, momentum=0.0, nesterov=False, schedule="linear", min_lr_factor=0.0
    )
    fleet.run()
    assert network.hub.run.state.states[0].anchor[0] == H * (1 + 0.75 + 0.5 + 0.25)


@some_modes
def test_a_rollback_of_a_finished_run_spends_the_budget_again(network, tmp_path, monkeypatch, mode):
    run = RollbackRun(network, tmp_path, monkeypatch, tokens=BUDGET, sync_every=H, **MODES[mode])
    run.fleet.run()
    run.at_hub(24)
    assert run.fleet.run() == ["done", "done"]
    run.check()
    assert_ended(run.fleet, BUDGET)


@some_modes
def test_with_elastic_data_sites_come_and_go_and_a_new_one_finds_the_run_finished(
    network, tmp_path, monkeypatch, mode
):
    fleet = LeasingFleet(network, tmp_path, monkeypatch, 2, 20, sync_every=H, **MODES[mode])
    sites, budget = [fleet.add(i) for i in range(4)], 300
    for site in sites:
        site.tokens = budget

    def after(seconds, site):
        fleet.clock.sleep(seconds)
        return site.run_job()

    fleet.clock.at(35, sites[0].kill)
    results = fleet.run(*map(partial, [after] * 4, (0, 0, 20, 300), sites))
    assert results == ["killed", "done", "done", "done"] and not sites[3].trained
    state = network.hub.run.state
    assert abs(state.merged_tokens - budget) < 2 * H * 2 and fleet.merged.max() == 1
    assert all(site.method.outer.lineage == state.lineage for site in sites[1:])
