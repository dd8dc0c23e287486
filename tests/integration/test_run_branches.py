"""Real two-island runs, each a branch of the one before, with another method."""

import json
from pathlib import Path

import pytest

from harness.real_run import local_run, write_config
from tests.helpers.held_out_run import evaluate
from tests.helpers.ledgers import merged_samples
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.outer.history.amendments import LR, LR_SCALE, SYNC_EVERY
from torchtitan_diloco.store.amendment_requests import ask

COMMON = (
    "--model.n_layers 1 --model.dim 32 --model.n_heads 2 --model.n_kv_heads 2 --model.ffn_dim 64 "
    "--data.held_out 0.005 --validation.enable true --validation.freq 1 --validation.sequences 3 "
    "--milestones.interval 10 --checkpoint.initial_load_model_only false"
)
STILL = "--optimizer.lr 1e-30"

pytestmark = pytest.mark.timeout(1200)


def train(folder: Path, corpus: Path, name: str, flags: str, tables: str = ""):
    file = write_config(folder, corpus)
    file.write_text(file.read_text() + tables)
    arguments = f"{COMMON} --job.name {name} {flags}".split()
    with local_run(folder, file, *arguments, name=name) as run:
        assert run.end(400) == 0, run.errors
    assert audit_run([run.path]).problems == []
    return run


def losses(run, step: int) -> list[float]:
    return [e["loss"] for island in (0, 1) for e in run.events(island, "validation") if e["step"] == step]


def test_each_method_branches_from_the_global_model_and_repeats_no_sample(tmp_path, corpus):
    gossip = train(tmp_path, corpus, "gossip", "--semi_sync.method gossip --training.steps 15")

    # The mean of both islands' anchors, loaded by two ranks that are both gateways.
    start = gossip.island(1) / "checkpoint" / "milestones" / "step-10"
    flags = "--semi_sync.method decoupled --transport.kind hub --semi_sync.fragments 2 --semi_sync.overlap 1"
    decoupled = train(
        tmp_path, corpus, "decoupled",
        f"{flags} --ranks 2 --island.gateways 2 --data.assignment elastic --training.steps 30 "
        f"--debug.pace_step_seconds 0.2 --checkpoint.initial_load_path {start}",
    )  # fmt: skip
    assert len(merged_samples(gossip.path, 2)) == 20 and not merged_samples(gossip.path, 2) & merged_samples(
        decoupled.path
    )
    assert not any(decoupled.events(island, "branch")[0]["warnings"] for island in (0, 1))
    # An island that joins a moment later skips step 11.
    first, second = (decoupled.events(island, "validation")[0]["loss"] for island in (0, 1))
    assert first == pytest.approx(second, rel=1e-5)

    (start,) = (path for path in decoupled.path.glob("*/milestones/step-2*"))  # the hub's
    slot = json.loads((start / "outer.json").read_text())["outer"]["slot"]
    sync = train(
        tmp_path, corpus, "sync",
        f"--semi_sync.method sync --training.steps 32 {STILL} --checkpoint.initial_load_path {start}",
    )  # fmt: skip
    assert not (merged_samples(gossip.path, 2) | merged_samples(decoupled.path, slot)) & merged_samples(
        sync.path
    )
    options = ["--config", str(decoupled.path / "config.toml")]
    assert losses(sync, 32) == pytest.approx([evaluate(start, *options)["loss"]] * 2, rel=1e-5)

    start = sync.island(0) / "checkpoint" / "step-32"
    again = train(
        tmp_path, corpus, "again",
        f"--semi_sync.method gossip --training.steps 36 {STILL} --checkpoint.initial_load_path {start}",
    )  # fmt: skip
    assert not (merged_samples(decoupled.path, slot) | merged_samples(sync.path)) & merged_samples(again.path)
    assert losses(again, 36) == pytest.approx(losses(sync, 32), rel=1e-5)


@pytest.mark.parametrize("method", ["decoupled --transport.kind hub", "diloco --transport.kind gloo"])
def test_an_island_without_the_checkpoint_gets_the_runs_amendments(method, tmp_path, corpus):
    flags = (
        f"--semi_sync.method {method} --validation.enable false --metrics.log_freq 1 --optimizer.lr 1e-3 "
        "--lr_scheduler.warmup_steps 1 --lr_scheduler.decay_ratio 0 --island.rewarm_steps 0 "
        "--semi_sync.sync_every 4 --debug.pace_step_seconds 0.2"
    )
    trunk = train(tmp_path, corpus, "trunk", f"{flags} --training.steps 6")
    ask(trunk.island(0), "1", {LR_SCALE: 0.25, LR: 0.5, SYNC_EVERY: 3})
    train(tmp_path, corpus, "trunk", f"{flags} --training.steps 20")
    start = trunk.island(0) / "checkpoint" / "step-20"
    tables = f'\n[[islands]]\nid = 0\n[[islands]]\nid = 1\ncheckpoint.initial_load_path = "{start}"\n'
    branch = train(tmp_path, corpus, "branch", f"{flags} --training.steps 36", tables)
    for island in (0, 1):
        assert {event["lr"] for event in branch.events(island, "inner")} == {0.25e-3}
        assert len(branch.events(island, "amend")) == 3
    assert len({branch.events(island, "round")[-1]["digest"] for island in (0, 1)}) == 1
