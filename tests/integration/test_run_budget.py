"""Real runs with a token budget."""

import contextlib

import pytest

from harness.real_run import HandStarted, local_run, write_config
from tests.helpers.event_schema import problems
from tests.integration.exchange.conftest import serve
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status

COMMON = (
    "--model.n_layers 1 --model.dim 32 --model.n_heads 2 --model.n_kv_heads 2 --model.ffn_dim 64 "
    "--semi_sync.fragments 2 --semi_sync.outer.schedule linear --training.steps 10 "
    "--data.held_out 0.005 --validation.enable true --validation.freq 1000 --validation.steps 1"
)
SYNC_EVERY, SEQ_LEN = 5, 64


def check_end(run, budget, most_over):
    status = run_status(read_folders(run.path))
    assert budget <= status["budget_merged"] < budget + most_over
    assert (
        status["budget_merged"] == pytest.approx(status["tokens_merged"], abs=2)
        and status["time_left_s"] == 0
    )
    assert max(run.digests(0)) == max(run.digests(1)) == max(run.common_digests())
    for island in (0, 1):
        step = run.state(island)["step"]
        assert step > 10 and run.events(island, "checkpoint")[-1]["step"] == step
        assert run.events(island, "validation")[-1]["step"] == step
        assert problems(run.events(island, "budget", "round", "inner")) == []
    assert audit_run([run.path]).problems == []


@pytest.mark.timeout(900)
def test_streaming_over_gloo_ends_at_the_budget_and_continues_with_a_higher_one(tmp_path, corpus):
    config, flags = write_config(tmp_path, corpus), f"{COMMON} --semi_sync.overlap 1 --ranks 2,1"
    for budget in ("3e3", "6e3"):
        with local_run(tmp_path, config, *flags.split(), "--training.tokens", budget) as run:
            assert run.end(400) == 0, run.errors
        check_end(run, float(budget), 3 * SYNC_EVERY * SEQ_LEN)
    assert "from 3,000 tokens to 6,000 tokens" in " ".join(run.output.split())


@pytest.mark.timeout(600)
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_over_a_spool_the_run_ends_at_the_budget(tmp_path, corpus, method):
    spool = tmp_path / "spool"
    flags = f"{COMMON} --transport.kind spool --transport.dir {spool} --hub.spools {spool}"
    flags += f" --semi_sync.method {method} --debug.pace_step_seconds 1"
    with local_run(
        tmp_path, write_config(tmp_path, corpus), *flags.split(), "--training.tokens", "2e3"
    ) as run:
        assert run.end(400) == 0, run.errors
    # A decoupled delta covers the spool's round trip, and another is under way when the island learns of the end.
    longest = 2 * max(event["tokens"] for event in run.events(0, "round"))
    check_end(run, 2000, longest if method == "decoupled" else 2 * SYNC_EVERY * SEQ_LEN)
    assert not run.events(0, "heal")


@pytest.mark.timeout(600)
def test_over_gloo_an_island_that_starts_after_the_end_of_the_budget_is_done(tmp_path, corpus):
    config = write_config(tmp_path, corpus)
    with contextlib.contextmanager(serve)() as lighthouse, contextlib.ExitStack() as stack:
        flags = f"--lighthouse.address {lighthouse.address} --lighthouse.patience_s 10 --semi_sync.found any"
        for number in (0, 1):
            arguments = f"{COMMON} {flags} --training.tokens 600 --island.id {number}".split()
            island = HandStarted(tmp_path, config, *arguments)
            stack.callback(island.stop)
            assert island.end(300) == 0 and island.state(number)["state"] == "done", island.output
    assert island.events(0, "inner") and not island.events(1, "inner")
    assert island.state(1)["reason"].startswith("islands [0] have finished the run")
