"""The guard on deltas with real trainers, sockets and a released peer."""

from contextlib import ExitStack
from unittest import mock

import pytest

from benchmarks.harness import real_run
from benchmarks.harness.events import events
from benchmarks.harness.real_run import REPO, HandStarted, local_run, write_config
from tests.helpers import event_schema
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.integration.hub.test_released_peers import package_of, released  # noqa: F401 - fixtures
from tests.integration.test_gateways import FEEDBACK, STREAMING, runs  # noqa: F401 - a fixture
from torchtitan_diloco.data.auditing.run_audit import audit_run

SMALL = (
    "--model.n_layers=1 --semi_sync.num_islands=3 "
    "--lighthouse.heartbeat_timeout_s=60 --lighthouse.join_timeout_s=10"
)
FAULT = "--optimizer.lr=0.1"


@pytest.mark.timeout(400)
def test_run_finishes_without_an_island_at_100_times_the_rate(tmp_path, corpus):
    config = write_config(tmp_path, corpus)
    tables = "[[islands]]\nid = 0\n[[islands]]\nid = 1\n[[islands]]\nid = 2\noptimizer.lr = 0.1\n"
    config.write_text(config.read_text().replace("num_islands = 2", "num_islands = 3") + tables)
    with local_run(tmp_path, config, *SMALL.split(), "--semi_sync.guard.max_rejections=2") as run:
        assert run.end(360) == 1, run.output + run.errors
    assert "island 2 has left the run and is not restarted: semi_sync.guard.max_rejections" in run.output
    assert [run.state(island)["state"] for island in range(3)] == ["done", "done", "fatal"]
    assert len(run.incarnations(2)) == 1 and event_schema.problems(run.events(2)) == []
    assert [event["participants"] for event in run.events(0, "round")] == [[0, 1]] * 4
    assert [event.get("rejected") for event in run.events(1, "round")] == [[2], [2], None, None]
    assert run.events(2, "account")[-1]["counts"]["lost"] == {"rejected": 10 * 64}
    assert audit_run([run.path]).problems == []


@pytest.mark.timeout(400)
def test_an_island_with_two_gateways_is_rejected_and_reset(runs):  # noqa: F811
    islands = (1, 1, ""), (1, 1, ""), (2, 2, FAULT)
    runs.add("gloo", "gloo", f"{STREAMING} {FEEDBACK}", *islands)
    runs.add(
        "hub", "hub", f"{STREAMING} --semi_sync.method decoupled --semi_sync.decoupled.quorum 3", *islands
    )
    runs.train()
    for name in ("gloo", "hub"):
        rounds = [events(runs.island(name, island), "round") for island in range(3)]
        assert any(event.get("local_delta_norm") for event in rounds[2])
        if name == "gloo":  # under "decoupled", timing decides how many steps a delta covers
            assert [event["participants"] for event in rounds[0]] == [[0, 1]] * 5
            assert all(event["rejected"] == [2] for event in rounds[2] if "local_delta_norm" in event)
        assert len({each[-1]["digest"] for each in rounds}) == 1


@pytest.mark.real_processes
@pytest.mark.titan03
@pytest.mark.timeout(400)
def test_over_gloo_a_released_peer_turns_a_rejection_into_a_warning(tmp_path, corpus, released):  # noqa: F811
    """It selects the participants itself, so the islands would otherwise disagree."""
    config, islands = write_config(tmp_path, corpus), []
    with ExitStack() as stack:
        lighthouse = stack.enter_context(LighthouseProcess(tmp_path, **PATIENT))
        for island, (source, own) in enumerate([(released, ""), (REPO, ""), (REPO, "--optimizer.lr=30")]):
            settings = f"--island.id {island} {SMALL} --lighthouse.address={lighthouse.address} --training.steps=5 {own}"
            with mock.patch.object(real_run, "REPO", source):
                islands.append(HandStarted(tmp_path, config, *settings.split()))
            stack.callback(islands[-1].stop)
        for island in islands:
            assert island.end(300) == 0, island.output[-4000:]
    run = islands[0]
    assert [event["rejected"] for event in run.events(2, "outlier")] == [False]
    assert [event["participants"] for event in run.events(0, "round")] == [[0, 1, 2]]
    assert run.digests(0) == run.digests(1) == run.digests(2)
