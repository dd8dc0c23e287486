"""Rollbacks of real runs: the trainer's step, schedule, optimizer state, checkpoints and reports.

A run that is rolled back while it trains has no end, and the test stops it once the awaited events have happened.
Which island follows first, and how many steps the other one skips, depends on the machine.
So the expectations count each island's own steps.
"""

import json
import signal
from itertools import takewhile

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from harness.real_run import local_run, traces_of_ours, write_config
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.store.commit_marker import checkpoints

SMALL = ("--model.n_layers", "1", "--checkpoint.interval", "5", "--lighthouse.heartbeat_timeout_s", "15")
KEEP_ALL = ("--checkpoint.keep_latest_k", "0")
ENDLESS = ("--training.steps", "100000", "--debug.pace_step_seconds", "0.2")


def after_rollback(run, island, kind):
    events = run.events(island)
    last = max(i for i, event in enumerate(events) if event["event"] == "rewind")
    return [event for event in events[last:] if event["event"] == kind]


def stop_after_rollback(run, islands, step):
    def has_reached(island):
        steps = after_rollback(run, island, "inner") if run.events(island, "rewind") else []
        return steps and steps[-1]["step"] >= step

    run.until(lambda: all(map(has_reached, islands)), HANG_S)
    run.signal(signal.SIGINT)
    assert run.end(HANG_S) == 75, run.output + run.errors


def rates_before_rollback(run, island):
    events = takewhile(lambda event: event["event"] != "rewind", run.events(island))
    return {event["step"]: event["lr"] for event in events if event["event"] == "inner"}


def adam_steps(checkpoint):
    dcp_to_torch_save(checkpoint, checkpoint.parent / "whole.pt")
    state = torch.load(checkpoint.parent / "whole.pt", weights_only=False)["optimizer"]
    return {int(value) for name, value in state.items() if name.endswith(".step")}


def saved_steps(folder):
    return sorted(one.seal.step for one in checkpoints(folder))


def test_a_finished_run_returns_to_a_checkpoint_and_repeats_its_history_bit_for_bit(tmp_path, corpus, capsys):
    config, options = write_config(tmp_path, corpus), (*SMALL, *KEEP_ALL, "--transport.kind", "hub")
    with local_run(tmp_path, config, *options) as run:
        assert run.end(400) == 0, run.output + run.errors
    losses = [event["loss"] for event in run.events(0, "inner")]
    assert dispatch(["rollback", str(run.path), "--step", "10"]) == 0
    assert [one.totals.step for one in read_folders(run.path).summaries().values()] == [10, 10]
    with local_run(tmp_path, config, *options) as run:
        assert run.end(400) == 0 and "as a rollback asks" in run.output, run.output + run.errors
    assert [event["loss"] for event in after_rollback(run, 0, "inner")] == losses[10:]
    assert len(run.common_digests()) == 4  # and each slot has had one digest
    for island in (0, 1):
        (aside,) = (run.island(island) / "checkpoint" / "discarded").iterdir()
        assert saved_steps(aside) == [15, 20]
    capsys.readouterr()
    assert dispatch(["status", str(run.path), "--json"]) == 0
    for row in json.loads(capsys.readouterr().out)["islands"]:
        assert (row["tokens_merged"], row["tokens_lost_by_cause"]) == (20 * 64, {"rollback": 10 * 64})
    assert audit_run([run.path]).epochs[0].consumed == 40 and traces_of_ours(run.logs()) == []


def test_a_training_run_goes_back_in_its_schedule_and_drops_its_moments(tmp_path, corpus):
    options = (*SMALL, *ENDLESS, *KEEP_ALL, "--lr_scheduler.warmup_steps", "1000")
    with local_run(tmp_path, write_config(tmp_path, corpus), *options) as run:
        run.until_step(16, within_s=300)
        assert dispatch(["rollback", str(run.path), "--step", "10", "--skip-data"]) == 0
        stop_after_rollback(run, (0, 1), 30)
        rewound_at = max(run.events(island, "rewind")[-1]["t"] for island in (0, 1))
    assert run.common_digests(since=rewound_at) and traces_of_ours(run.logs()) == []
    # The island that follows the rollback later may skip steps, to catch up with its peer.
    assert min(after_rollback(run, island, "inner")[0]["step"] for island in (0, 1)) == 11
    rate_per_step = (rates_before_rollback(run, 0) | rates_before_rollback(run, 1))[10] / 10  # in the warm-up
    for island, summary in read_folders(run.path).summaries().items():
        assert len(run.incarnations(island)) == 1
        after = after_rollback(run, island, "inner")
        assert after[0]["lr"] == pytest.approx(rate_per_step * after[0]["step"])
        steps = [point.step for point in summary.history.all()]
        assert steps == sorted(set(steps)) and steps[-1] >= 30
        folder = run.island(island) / "checkpoint"
        assert 15 in saved_steps(next((folder / "discarded").iterdir())) and 10 in saved_steps(folder)
        # It saves within two of its own steps, without waiting for the interval.
        first = min(step for step in saved_steps(folder) if step > 10)
        made = sum(event["step"] <= first for event in after)
        stored = max(made, 1)  # an optimizer without state is saved after one step on zero gradients
        assert made <= 2 and adam_steps(folder / f"step-{first}") == {stored}
    report = audit_run([run.path])
    assert report.ok and report.epochs[0].lost >= 10


def test_load_step_rolls_back_the_hub_too_or_says_that_it_did_not(tmp_path, corpus):
    config = write_config(tmp_path, corpus)

    def train(steps, load_step):
        flags = (
            f"--islands 1 --transport.kind hub --training.steps {steps} --checkpoint.load_step {load_step}"
        )
        with local_run(tmp_path, config, *SMALL, *KEEP_ALL, *flags.split()) as run:
            assert run.end(400) == 0, run.output + run.errors
        return run, " ".join(run.output.split())

    run, _ = train(20, -1)
    # Without a later checkpoint, the island cannot tell that there is anything to roll back.
    (run.island(0) / "checkpoint" / "step-20").rename(tmp_path / "lost")
    assert "checkpoint.load_step = 15 did not take effect" in train(20, 15)[1]
    assert "checkpoint.load_step = 5" not in train(20, 5)[1]
    assert [event["step"] for event in after_rollback(run, 0, "inner")] == list(range(6, 21))
    assert "checkpoint.load_step = 5 applies once, and was applied before" in train(21, 5)[1]
    assert run.events(0, "alert")[-1]["message"] == ""


def test_an_island_with_two_gateways_loads_a_milestone_whose_checkpoint_is_gone(tmp_path, corpus):
    flags = (
        "--islands 1 --ranks 2 --island.gateways 2 --semi_sync.fragments 2 --milestones.interval 10 "
        "--checkpoint.keep_latest_k 2 --transport.kind hub"
    )
    with local_run(tmp_path, write_config(tmp_path, corpus), *SMALL, *ENDLESS, *flags.split()) as run:
        run.until_step(22, islands=[0], within_s=300)
        assert dispatch(["rollback", str(run.path), "--step", "10"]) == 0
        stop_after_rollback(run, [0], 40)
    assert [event["step"] for event in after_rollback(run, 0, "inner")][:30] == list(range(11, 41))
    assert len(run.incarnations(0)) == 1 and traces_of_ours(run.logs()) == []
    for folder in (run.island(0) / "checkpoint", run.path / "syncer"):
        assert (folder / "milestones" / "discarded" / "step-20").is_dir()
    assert audit_run([run.path]).ok
