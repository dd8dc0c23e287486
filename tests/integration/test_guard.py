"""The guard on deltas with real trainers and sockets."""

import csv
import math
from contextlib import ExitStack
from statistics import fmean

import psutil
import pytest

from harness.events import events
from harness.hub_islands import RUN
from harness.real_run import HandStarted, local_run, write_config
from tests.helpers import event_schema
from tests.helpers.hub_process import HubProcess
from tests.integration.test_gateways import FEEDBACK, STREAMING, runs  # noqa: F401 - a fixture
from torchtitan_diloco.data.auditing.audit import audit_run

SMALL = (
    "--model.n_layers=1 --semi_sync.num_islands=3 "
    "--lighthouse.heartbeat_timeout_s=60 --lighthouse.join_timeout_s=10"
)
FAULT = "--optimizer.lr=0.1"
COLLAPSE = (
    "--model.n_layers=1 --model.dim=32 --model.n_heads=2 --model.n_kv_heads=2 --model.ffn_dim=64 --optimizer.lr=30 "
    "--semi_sync.num_islands=1 --semi_sync.sync_every=4 --training.steps=12 --training.local_batch_size=4 "
    "--lr_scheduler.warmup_steps=2 --lr_scheduler.decay_ratio=0 --data.held_out=0.02 "
    "--validation.enable --validation.freq=4 --validation.sequences=16"
)


@pytest.mark.timeout(400)
def test_run_finishes_without_an_island_at_100_times_the_rate(tmp_path, corpus):
    config = write_config(tmp_path, corpus)
    tables = "[[islands]]\nid = 0\n[[islands]]\nid = 1\n[[islands]]\nid = 2\noptimizer.lr = 0.1\n"
    config.write_text(config.read_text().replace("num_islands = 2", "num_islands = 3") + tables)
    with local_run(tmp_path, config, *SMALL.split(), "--semi_sync.guard.max_rejections=1") as run:
        assert run.end(360) == 1, run.output + run.errors
    assert "island 2 has left the run and is not restarted: the guard rejects its progress" in run.output
    assert [run.state(island)["state"] for island in range(3)] == ["done", "done", "resume"]
    assert len(run.incarnations(2)) == 1 and event_schema.problems(run.events(2)) == []
    assert [event["participants"] for event in run.events(0, "round")] == [[0, 1]] * 4
    assert [event["step"] for event in run.events(2, "outlier")] == [8], (
        "a wait of half an interval comes first"
    )
    assert run.events(2, "account")[-1]["counts"]["lost"] == {"rejected": 8 * 64}
    assert audit_run([run.path]).problems == []


@pytest.mark.timeout(400)
def test_gossip_finishes_without_the_work_of_an_island_at_100_times_the_rate(tmp_path, corpus):
    config = write_config(tmp_path, corpus)
    config.write_text(config.read_text() + "[[islands]]\nid = 0\n[[islands]]\nid = 1\noptimizer.lr = 0.1\n")
    settings = f"{SMALL} --semi_sync.num_islands=2 --semi_sync.method=gossip --training.steps=10"
    with local_run(tmp_path, config, *settings.split()) as run:
        run.end(360)
    assert [run.state(island)["state"] for island in range(2)] == ["done"] * 2, run.output + run.errors
    assert run.events(0, "outlier") == [] and run.events(1, "outlier")[0]["step"] == 8
    assert run.events(1, "account")[-1]["counts"]["lost"] == {"rejected": 10 * 64}
    rounds = run.events(0, "round")
    assert [event["weights"] for event in rounds[:2]] == [[1.0, 0.0]] * 2
    assert rounds[-1]["digest"] == run.events(1, "round")[-1]["digest"]
    assert audit_run([run.path]).problems == []


@pytest.mark.timeout(400)
def test_run_fails_if_the_model_collapses_to_a_uniform_prediction(tmp_path, corpus):
    settings = f"{COLLAPSE} --semi_sync.guard.mode=off"
    with local_run(tmp_path, write_config(tmp_path, corpus), *settings.split()) as run:
        assert run.end(360) == 1, run.output + run.errors
    losses = [event["loss"] for event in run.events(0, "validation")]
    assert max(losses) > 100 and losses[-1] == pytest.approx(math.log(2048), abs=0.01)
    assert run.state(0)["state"] == "done" and "alert [diverged]" in run.output


@pytest.mark.timeout(400)
def test_a_sweep_reports_a_collapsed_model_as_diverged_with_and_without_the_guard(tmp_path, corpus):
    (tmp_path / "arms.toml").write_text('[guarded]\n[unguarded]\nsemi_sync.guard.mode = "off"\n')
    settings = f"--arms arms.toml --seeds 1 {COLLAPSE}"
    with local_run(tmp_path, write_config(tmp_path, corpus), *settings.split(), command="sweep") as sweep:
        sweep.end(360)
    rows = csv.DictReader((tmp_path / "outputs/trial.sweep/runs.csv").read_text().splitlines())
    assert [row["state"] for row in rows] == ["diverged"] * 2, sweep.output + sweep.errors


@pytest.mark.timeout(400)
def test_an_island_with_two_gateways_is_rejected_and_reset(runs):  # noqa: F811
    islands = (1, 1, ""), (1, 1, ""), (2, 2, FAULT)
    runs.add("gloo", "gloo", f"{STREAMING} {FEEDBACK}", *islands)
    # Without a pace, the others can finish their eight steps during the faulty island's first.
    decoupled = "--semi_sync.method decoupled --semi_sync.decoupled.quorum 3 --debug.pace_step_seconds 1"
    runs.add("hub", "hub", f"{STREAMING} {decoupled}", *islands)
    runs.train()
    for name in ("gloo", "hub"):
        rounds = [events(runs.island(name, island), "round") for island in range(3)]
        assert any(event["rejected"] for event in events(runs.island(name, 2), "outlier"))
        if name == "gloo":  # under "decoupled", timing decides how many steps a delta covers
            assert [event["participants"] for event in rounds[0]] == [[0, 1]] * 5
            assert rounds[2][0]["rejected"] == [2]
        assert len({each[-1]["digest"] for each in rounds}) == 1


@pytest.fixture
def start(tmp_path, corpus):
    """Return a function that starts a job of an endless run with a hub."""
    config, hub = write_config(tmp_path, corpus), HubProcess(tmp_path, heartbeat_timeout_s=60.0)

    def job(island, own):
        settings = (
            f"--island.id {island} --transport.kind=hub --transport.urls={hub.url} --semi_sync.fragments=2 "
            "--semi_sync.sync_every=10 --model.n_layers=1 --training.steps=10000 --checkpoint.interval=10000 "
            f"--data.assignment=elastic --debug.pace_step_seconds=0.2 --semi_sync.guard.max_rejections=2 {own}"
        )
        started = HandStarted(tmp_path, config, *settings.split(), name=RUN)
        stack.callback(started.stop)
        return started

    with ExitStack() as stack:
        stack.callback(hub.kill)
        hub.start()
        yield job


def train(job, island, steps):
    target = len(job.events(island, "inner")) + steps
    job.until(lambda: len(job.events(island, "inner")) >= target)


def drain(job):
    for rank in psutil.Process(job.process.pid).children():
        rank.terminate()
    job.end()


@pytest.mark.real_processes
@pytest.mark.timeout(400)
@pytest.mark.parametrize("method, peers", [("decoupled", 0), ("decoupled", 1), ("diloco", 0), ("diloco", 1)])
def test_a_next_job_at_100_times_the_rate_does_not_reach_the_model(start, method, peers):
    run = f"--semi_sync.method={method} --semi_sync.num_islands={1 + peers}"
    first, healthy = start(0, run), start(1, run) if peers else None
    train(first, 0, 40)
    drain(first)
    faulty = start(0, f"{run} {FAULT}")
    faulty.end(300)
    assert "semi_sync.guard.max_rejections" in faulty.state(0)["reason"], faulty.output[-4000:]
    train(healthy := healthy or start(1, run), 1, 30)
    drain(healthy)
    before, later = faulty.incarnations(0)
    rejected = next(event["round"] for event in later if event["event"] == "outlier")
    assert not any(0 in e["participants"] and e["round"] >= rejected for e in healthy.events(1, "round"))
    assert event_schema.problems(later) == [] and healthy.events(1, "outlier") == []
    level = lambda trace: fmean([event["loss"] for event in trace if event["event"] == "inner"][-30:])
    assert level(healthy.events(1)) < level(before)
    assert audit_run([healthy.path]).problems == []


@pytest.mark.real_processes
@pytest.mark.timeout(400)
def test_a_faulty_island_is_rejected_beside_a_peer_whose_deltas_are_as_small_as_in_a_cooldown(start):
    run = "--semi_sync.method=diloco --semi_sync.num_islands=2"
    first, peer = start(0, run), start(1, f"{run} --optimizer.lr=1e-6")
    train(first, 0, 40)
    drain(first)
    faulty = start(0, f"{run} {FAULT}")
    faulty.end(300)
    drain(peer)
    assert "semi_sync.guard.max_rejections" in faulty.state(0)["reason"], faulty.output[-4000:]
    joined = faulty.events(0, "join")[-1]["slot"]
    later = [event for event in peer.events(1, "round") if event["round"] >= joined]
    assert later and all(event["participants"] == [1] for event in later if event["committed"])
    assert peer.events(1, "outlier") == []


@pytest.mark.real_processes
@pytest.mark.timeout(400)
def test_a_healthy_newcomer_is_merged_beside_an_island_at_a_tenth_of_the_rate(start):
    run = "--semi_sync.method=decoupled --semi_sync.num_islands=1"
    train(start(0, f"{run} --optimizer.lr=1e-4"), 0, 40)
    train(newcomer := start(1, run), 1, 80)
    own = [event for event in newcomer.events(1, "round") if "local_steps" in event]
    assert newcomer.events(1, "outlier") == [] and own and all(1 in event["participants"] for event in own)
