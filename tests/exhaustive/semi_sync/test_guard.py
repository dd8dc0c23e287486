"""Islands that fault, and healthy ones that look as if they did, with the production methods and hub."""

import math
from dataclasses import replace
from functools import partial

import pytest
import torch

from harness import recipe_guard
from harness.events import events
from harness.guarded_runs import (
    HARDEST,
    METHODS,
    Case,
    GuardedSite,
    Island,
    fault_cases,
    healthy_cases,
    keeps_digests,
    run,
    times,
)
from harness.sites import setup_of, virtual_network
from tests.helpers import event_schema
from tests.helpers.counting_sites import TOKENS, Counting, Fleet
from tests.helpers.gossip import config_of, islands_of, run_all
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, GuardConfig
from torchtitan_diloco.exchange.memory import MemoryNet, MemoryTransport
from torchtitan_diloco.hub.http.routes import status_of
from torchtitan_diloco.semi_sync import make_method

USUAL = Island()
HUB_METHODS = ("diloco", "decoupled")
slow = partial(pytest.param, marks=pytest.mark.slow)


class Faulty(Counting):
    """In the given steps, it also moves the coordinate that belongs to no island, by ``size``."""

    def __init__(self, island, fragments, steps, size):
        super().__init__(island, fragments)
        self.steps, self.size = steps, size

    def train(self, step):
        for weight in self.model if step in self.steps else ():
            weight.data[3] += self.size
        return super().train(step)


@pytest.fixture
def fleet_of(tmp_path):
    """Return a factory of runs whose last island is faulty."""

    def make(method, faulty_steps, size=1000.0, step_s=(1.0, 1.0, 1.0), steps=160, **settings):
        fleet = Fleet(network, tmp_path, step_s, steps, method=method, **settings)
        site = fleet.sites[-1]
        site.learner = Faulty(site.island.id, fleet.fragments, faulty_steps, size)
        fleet.sites[-1] = GuardedSite(**vars(site))
        return fleet

    with virtual_network() as network:
        yield make


def damage(fleet):
    """Return the largest share of the fault in the anchor or in the weights of an island that finished."""
    anchors = [state.anchor for state in fleet.network.hub.run.state.states]
    weights = [w.detach() for site in fleet.sites if site.done for w in site.learner.model]
    return max(abs(float(values[3])) for values in (*anchors, *weights))


def events_of(fleet, island, *kinds):
    return events(fleet.folder / f"island-{island}", *kinds)


@pytest.mark.sample(1)
@pytest.mark.parametrize("method", HUB_METHODS)
@pytest.mark.parametrize("step", [slow(1), 43, slow(160)])
def test_one_fault_is_rejected_and_counted_as_lost(fleet_of, method, step):
    fleet = fleet_of(method, [step])
    assert fleet.run() == ["done"] * 3
    assert damage(fleet) == 0
    assert 0 < fleet.check_accounts()["rejected"] <= 16 * TOKENS
    slots = [e["round"] for e in events_of(fleet, 2, "outlier") if e["rejected"]]
    for island in range(3):
        assert [e["round"] for e in events_of(fleet, island, "round") if e.get("rejected") == [2]] == slots
    assert event_schema.problems(events_of(fleet, 2, "outlier", "alert")) == []
    alerts = [e["message"] for e in events_of(fleet, 2, "alert") if e["kind"] == "outlier"]
    assert "was rejected" in alerts[0] and (alerts[-1] == "") == (step < 160)


@pytest.mark.parametrize("method", HUB_METHODS)
@pytest.mark.parametrize(
    "settings",
    [
        {"mix_alpha": 0.5},
        {"codec": CodecConfig(wire="int8", error_feedback=True)},
        {"codec": CodecConfig(wire="topk_2bit", error_feedback=True, error_decay=0.95, result="exact")},
        {"fragments": 1, "overlap": 0},
    ],
    ids=["mix_alpha", "error feedback", "sparseloco", "blocking"],
)
@pytest.mark.slow
def test_nothing_of_a_huge_value_survives(fleet_of, method, settings):
    fleet = fleet_of(method, [43], size=1e37, steps=64, **settings)
    assert fleet.run() == ["done"] * 3
    assert damage(fleet) == 0


@pytest.mark.parametrize("method", HUB_METHODS)
@pytest.mark.parametrize("stop", [44.5, 46.5, 48.5])
@pytest.mark.slow
def test_a_fault_does_not_return_from_a_checkpoint(fleet_of, method, stop):
    codec = CodecConfig(wire="int8", error_feedback=True)
    fleet = fleet_of(method, [43], size=1e6, steps=80, step_s=(1.0, 1.0), codec=codec, uploads=(0.2, 1.5))
    site = fleet.sites[1]
    assert fleet.run(fleet.sites[0].run_job, lambda: (site.run_job(stop), site.run_job())[1]) == ["done"] * 2
    assert damage(fleet) == 0


@pytest.mark.parametrize("method", HUB_METHODS)
def test_an_island_exits_after_repeated_rejections_and_the_others_finish(fleet_of, method):
    fleet = fleet_of(method, range(24, 80), steps=80)
    *others, end = fleet.run()
    assert others == ["done"] * 2 and damage(fleet) == 0
    assert end.startswith("semi_sync.guard.max_rejections: 5 deltas of this island were rejected")


@pytest.mark.parametrize("method", HUB_METHODS)
@pytest.mark.slow
def test_rejections_far_apart_do_not_add_up(fleet_of, method):
    fleet = fleet_of(method, [35, 130], guard=GuardConfig(max_rejections=2))
    assert fleet.run() == ["done"] * 3 and damage(fleet) == 0


@pytest.mark.parametrize("method", HUB_METHODS)
def test_a_lone_island_recovers_from_a_flipped_bit(fleet_of, method):
    fleet = fleet_of(method, [43], size=1e37, steps=64, step_s=(1.0,))
    assert fleet.run() == ["done"] and damage(fleet) == 0


@pytest.mark.parametrize("step_s", [(1.0, 3.0), (3.0, 1.0)], ids=["slow", "fast"])
@pytest.mark.slow
def test_a_quorum_of_one_does_not_let_a_fault_through(fleet_of, step_s):
    fleet = fleet_of("decoupled", range(60, 70), step_s=step_s, options={"grace": 0.0})
    fleet.run()
    assert damage(fleet) == 0 and events_of(fleet, 1, "outlier")


@pytest.mark.parametrize("method", HUB_METHODS)
@pytest.mark.parametrize("mode", ["warn", "off"])
@pytest.mark.slow
def test_the_other_modes_merge_an_outlier(fleet_of, method, mode):
    fleet = fleet_of(method, [43], steps=64, guard=GuardConfig(mode=mode))
    assert fleet.run() == ["done"] * 3 and damage(fleet) > 100
    assert {e["rejected"] for e in events_of(fleet, 2, "outlier")} == ({False} if mode == "warn" else set())


@pytest.mark.parametrize("method", HUB_METHODS)
def test_the_status_shows_the_norms_and_the_rejections(fleet_of, method):
    fleet = fleet_of(method, [35], steps=48)
    fleet.run()
    slot = next(each for each in status_of(fleet.network.hub)["last"] if each.get("rejected") == [2])
    assert slot["delta_norms"]["2"] == pytest.approx(1000, 0.01) and slot["delta_norms"]["0"] <= 8
    own = next(e for e in events_of(fleet, 0, "round") if e["round"] == slot["slot"])
    assert own["local_delta_norm"] == slot["delta_norms"]["0"] == own["local_steps"]


@pytest.mark.parametrize("islands, size", [(1, 1e37), (2, 1000.0), (3, 1000.0), (5, 1000.0)])
def test_peers_reach_the_same_verdict_without_a_hub(islands, size):
    """This is the protocol of gloo. Five islands each merge a slice, also the rejected one."""
    net, config = MemoryNet(), SemiSyncConfig(num_islands=islands, sync_every=4, fragments=2, overlap=1)
    learners = [Faulty(i % 3, 2, [20] if i == islands - 1 else [], size) for i in range(islands)]
    for learner in learners:
        learner.assign({"unused": 0})
    connect = partial(MemoryTransport, net=net)
    loops = [
        make_method(setup_of(config, 100, i, each.replica, None, make_transport=connect))
        for i, each in enumerate(learners)
    ]
    for loop in loops:
        loop.join(0)
    net.run(10.0)
    for step in range(1, 32):
        for loop, learner in zip(loops, learners, strict=True):
            assert loop.after_inner_step(step, learner.train(step)) == step
        net.run(1.0)
    assert len({loop.outer.lineage for loop in loops}) == 1
    assert all(weight[3] == 0 for learner in learners for weight in learner.model)
    rejected = ["rejected" in method.loop.token_account.counts().lost for method in loops]
    assert rejected == [False] * (islands - 1) + [True]


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "mixes", [("global", "global"), ("global", "pair"), ("global", "none")], ids="-".join
)
@pytest.mark.parametrize("step", [2, 12, 20])
@pytest.mark.parametrize("size", [100.0, 1e37])
def test_gossip_keeps_a_fault_out_of_the_final_model(mixes, step, size):
    islands = islands_of(config_of(3, mix1=mixes[0], mix2=mixes[1]), steps=20)
    islands[2].hooks[step] = lambda: islands[2].flat[0].add_(size)
    run_all(islands)
    assert [bool(island.events("outlier")) for island in islands] == [False, False, True]
    assert all(torch.equal(island.flat, islands[0].flat) for island in islands)
    assert islands[0].flat.abs().max() < 3
    assert islands[2].method.token_account.counts().lost["rejected"] > 0


# ---- a real model ------------------------------------------------------------------------------------------------------

HEALTHY = {f"{method}: {name}": case for method in HARDEST for name, case in healthy_cases(method).items()}


@pytest.mark.sample(20)
@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_run_has_no_outlier_and_keeps_its_digests(tmp_path, name):
    result = run(HEALTHY[name], tmp_path / "on")
    assert result.of("outlier") == [] and not result.waits and set(result.ends) == {"done"}
    assert result.margin < 0.8 * GuardConfig().threshold
    assert keeps_digests(name, HEALTHY[name], result, tmp_path / "off") is not False


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_faulty_island_costs_at_most_a_percent_of_the_loss(tmp_path, method):
    case = Case((USUAL, USUAL), METHODS[method], steps=120)
    without = run(case, tmp_path / "without").loss
    for name, island in {"rate": times(100), "later": times(100, 0.5), "bit": Island(flip=60)}.items():
        result = run(replace(case, islands=(USUAL, USUAL, island)), tmp_path / name)
        assert {e["island"] for e in result.of("outlier")} == {2}, name
        assert math.isfinite(result.loss) and result.loss < 1.01 * without, name


FAULTS = {
    f"{method}, {islands}: {name}": cases
    for method in ("diloco", "decoupled", "gossip", "diloco, adaptive", "decoupled, adaptive")
    for islands in ((2,) if "adaptive" in method else (1, 2, 3))
    for name, cases in fault_cases(method, islands).items()
}


@pytest.mark.sample(20)
@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_the_model_is_that_of_a_run_without_the_faulty_steps(tmp_path, name):
    faulty, without = (run(case, tmp_path / str(i)) for i, case in enumerate(FAULTS[name]))
    # The wait before a rejection costs steps, which gossip rounds up to one of this run's 24 intervals.
    assert faulty.loss < (1.015 if "gossip" in name and "all islands" in name else 1.01) * without.loss
    assert event_schema.problems(faulty.of("outlier")) == [] and "stuck" not in faulty.ends
    if "all islands" not in name:
        assert {e["island"] for e in faulty.of("outlier")} == {len(faulty.ends) - 1}


@pytest.mark.parametrize("method", ["streaming", slow("decoupled"), slow("gossip")])
def test_a_risen_loss_withholds_every_fragment_until_an_interval_and_the_warm_up_are_healthy(
    tmp_path, method
):
    spike = Island(rate=lambda progress, job: 100.0 if 40 < 84 * progress < 44 else 1.0)
    result = run(Case((spike,), METHODS[method], steps=84), tmp_path)
    (outlier,) = result.of("outlier")
    sent = [e["step"] for e in result.of("round") if "local_steps" in e and e["round"] >= outlier["round"]]
    latest = 29 if method == "gossip" else 24  # a wait ends between two of its rounds
    assert outlier["step"] + 20 <= min(sent) <= outlier["step"] + latest and result.ends == ["done"]
    assert [e["rejected"] for e in result.of("round") if "rejected" in e] == [[0]]
    assert result.of("account")[-1]["counts"]["lost"]["rejected"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "decoupled", "gossip"])
def test_a_lone_faulty_island_exits_unless_it_only_warns(tmp_path, method):
    # The run is long enough for five probations to end before the rate has decayed to a harmless one.
    case = Case((times(100, 0.15),), METHODS[method], steps=320)
    assert "semi_sync.guard.max_rejections: 5 deltas" in run(case, tmp_path / "reject").ends[0]
    warned, off = (run(case.under({"guard.mode": mode}), tmp_path / mode) for mode in ("warn", "off"))
    assert warned.loss == off.loss and {e["rejected"] for e in warned.of("outlier")} == {False}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_a_large_delta_with_a_healthy_loss_ends_no_island(tmp_path, method):
    settings = METHODS[method] | {"guard.max_rejections": 1}
    result = run(Case((times(0.05), times(0.05), USUAL), settings), tmp_path)
    assert result.ends == ["done"] * 3 and result.of("outlier")[0]["rejected"]
    assert 2 in result.of("round")[-1]["participants"], "it has shown that its deltas are useful"


@pytest.mark.slow
@pytest.mark.parametrize("site, seed", [*((2, seed) for seed in range(20)), (1, 1), (0, 1)])
def test_a_site_of_the_recipe_contributes_within_100_steps_of_a_bad_update(tmp_path, site, seed):
    case = recipe_guard.bad_update_case(site, seed)
    result = run(case, tmp_path)
    # At first, this model learns more than `loss_rise` during one step of the slowest site, which then waits once.
    assert {e["island"] for e in result.of("guard") if e["step"] > 100} == {site}
    assert {e["island"] for e in result.of("account") if e["counts"]["lost"]} == {site}
    assert result.ends == ["done"] * 3
    assert recipe_guard.steps_out(case, result, site) <= 100
    assert result.loss < 2.3, "the untrained model has 4.6"


@pytest.mark.slow
def test_a_joiner_is_not_rejected_for_what_the_others_learn_while_it_compiles(tmp_path):
    # This model learns only about 0.1 nats meanwhile, so the margin is tightened.
    case = recipe_guard.recipe_case(2, 420, 0, starts=190.0, compile_s=88.0).under({"guard.loss_rise": 0.07})
    result = run(case, tmp_path)
    first = next(e for e in result.of("comparison") if e["island"] == 2)
    assert first["state"] == "healthy" and result.of("outlier") == []
    assert any(2 in e["participants"] and e["step"] < 360 for e in result.of("round"))
