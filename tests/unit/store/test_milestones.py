"""Milestones are atomic, cover every interval, outlive checkpoints, and serve `export` and `eval`."""

import errno
import json
import os
import shutil
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from harness.events import events
from harness.ports import free_port
from tests.helpers import held_out_run, tiny
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.held_out_run import evaluate, validations, write_run
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.store.milestones import (
    MilestoneWriter,
    list_milestones,
    set_aside_after,
    step_at,
    thin_out,
    write_description,
)
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.titan.checkpoint import milestones as island_milestones
from torchtitan_diloco.workflows.plan.resources import hub_disk, island_disk

SETTINGS = "--milestones.interval=4 --checkpoint.interval=2 --checkpoint.keep_latest_k=2 --training.steps=14"


def offer(writer, step):
    outer = {"slot": step // 2}
    return writer.offer(step, lambda folder: (write_description(folder, {"outer": outer}, {}), outer, None))


def test_plan_counts_the_milestones_of_tokens_and_stages_where_they_are_kept(tmp_path):
    (tmp_path / "run.toml").write_text(
        'training.tokens = "11T"\nmilestones = { tokens = "1T", interval = 0 }\ndata.sources = [{ path = "a" }]\n'
        'stages = [{ at_tokens = "8T", weights = { a = 1 } }, { at_tokens = "8.5T", weights = { a = 1 } }]'
    )
    alone, with_hub = (
        load_config(tmp_path / "run.toml", {"transport.kind": kind}).config for kind in ("gloo", "hub")
    )
    assert island_disk(alone, 1000)["11 milestones"] == hub_disk(with_hub, 1000)["11 milestones"] == 11 * 8000
    assert not any("milestones" in name for name in island_disk(with_hub, 1000))


def steps(folder):
    return [one.step for one in list_milestones(folder)]


def test_a_jump_over_the_interval_is_not_skipped_and_a_restart_repeats_nothing(tmp_path):
    for step in (3, 9, 11, 19, 47, 49, 50):
        offer(MilestoneWriter(tmp_path, 10, 0), step)
    assert steps(tmp_path) == [11, 47, 50]


@pytest.mark.parametrize(("keep", "count", "factor"), [(6, 20, 2), (6, 100, 3.25), (10, 100, 2)])
def test_a_good_milestone_survives_however_long_ago_the_run_went_bad(keep, count, factor):
    kept = []
    for now in range(1, count + 1):
        kept = thin_out([*kept, now], keep)
        assert len(kept) == min(now, keep) and kept[-1] == now
        # The run went bad just before `later`, and returns to `earlier`. Ages count from the next milestone.
        assert all(now + 1 - earlier <= factor * (now + 1 - later) for earlier, later in pairwise([0, *kept]))


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_final_milestone_is_neither_thinned_nor_counted(tmp_path, is_purged):
    writer = MilestoneWriter(tmp_path, 10, 2)
    written = offer(writer, 10)
    if is_purged:
        for file in written.path.iterdir():
            file.unlink()
    writer.offer(10, lambda folder: ({}, None, None), is_final=True)
    for step in range(20, 1000, 10):
        offer(writer, step)
    assert len(steps(tmp_path)) == 3 and steps(tmp_path)[0] == 10


def test_a_branch_keeps_the_milestones_that_a_new_run_would(tmp_path):
    for began in (0, 1000):
        writer = MilestoneWriter(tmp_path / str(began), 10, 4)
        for step in range(began + 1, began + 200):
            writer.offer(step, lambda folder: ({}, None, None), began=began)
    assert [step - 1000 for step in steps(tmp_path / "1000")] == steps(tmp_path / "0")


def test_a_failed_or_killed_write_leaves_no_milestone_and_is_repeated(tmp_path):
    def fail(error):
        def fill(folder):
            (folder / "anchor.0.safetensors").write_text("half")
            raise error

        with pytest.raises(type(error)):
            writer.offer(10, fill)

    writer = MilestoneWriter(tmp_path, 10, 2)
    fail(OSError(errno.ENOSPC, "full"))
    fail(KeyboardInterrupt())
    assert steps(tmp_path) == []
    for step in (11, 20, 30):
        offer(writer, step)
    assert len(steps(tmp_path)) == len(os.listdir(tmp_path)) == 2


def test_the_milestones_of_an_abandoned_history_are_moved_aside(tmp_path):
    writer = MilestoneWriter(tmp_path, 10, 0)
    for step in (10, 20, 30, 12, 20, 30):
        offer(writer, step)
    assert (steps(tmp_path), steps(tmp_path / "discarded")) == ([10, 20, 30], [20, 30])
    assert [path.name for path in set_aside_after(tmp_path, 20, slot=9)] == ["1-step-30", "1-step-20"]
    assert (set_aside_after(tmp_path, 20, slot=9), steps(tmp_path)) == ([], [10])


@pytest.mark.parametrize(("change", "why"), [({"step": 11}, "is damaged"), ({"format": 3}, "has format 3")])
def test_an_unreadable_milestone_is_reported_and_left_in_place(tmp_path, caplog, change, why):
    writer = MilestoneWriter(tmp_path, 10, 2)
    manifest = offer(writer, 10).path / "milestone.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | change))
    for step in (20, 30, 40):
        offer(writer, step)
    assert 10 not in steps(tmp_path) and manifest.exists() and why in caplog.text


def test_a_state_is_at_the_last_step_only_after_all_final_slots():
    clock = SlotClock(4, 8, fragments=2)
    assert [step_at(clock, slot) for slot in range(clock.slots + 1)] == [0, 2, 4, 6, 6, 8]


def train(run: Path, *overrides: str) -> Path:
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=[*SETTINGS.split(), *overrides])
    return run / "island-0/checkpoint/milestones"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    run = write_run(tmp_path_factory.mktemp("milestones") / "run")
    train(run, "--semi_sync.codec.wire=int8", "--semi_sync.codec.error_feedback")
    return run


@pytest.mark.slow
def test_an_island_links_the_global_state_of_its_checkpoints(run):
    folder = run / "island-0/checkpoint"
    assert sorted(os.listdir(folder)) == ["milestones", "step-12", "step-14"]
    assert (
        steps(folder / "milestones")
        == [e["step"] for e in events(run / "island-0", "milestone")]
        == [4, 8, 12, 14]
    )
    last = list_milestones(folder / "milestones")[-1]
    description, tensors = OuterParts().read(last.path)
    assert sorted(tensors) == ["anchor.0", "anchor.1", "momentum.0", "momentum.1"]
    assert description["outer"] == last.outer and run_positions(last.outer)
    assert (last.path / "anchor.0.safetensors").samefile(folder / "step-14/anchor.0.safetensors")


@pytest.mark.slow
def test_eval_reads_a_milestone_whose_checkpoint_is_gone(run, tmp_path, capsys):
    path = run / "island-0/checkpoint/milestones/step-4"
    for result in (evaluate(run, "--step", "4"), evaluate(path)):
        assert (result["loss"], result["checkpoint"]) == (
            pytest.approx(validations(run)[4], rel=1e-5),
            str(path),
        )
    damaged = shutil.copytree(path, tmp_path / "copy")
    (damaged / "anchor.0.safetensors").unlink()
    for arguments, why in (
        ([run, "--step", 5], "available steps: 4, 8, 12, 14"),
        ([run, "--hub"], "has no milestones of a hub"),
        ([damaged, "--config", run / "config.toml"], "lacks anchor.0"),
    ):
        assert cli.dispatch(["eval", *map(str, arguments)]) == 2 and why in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["", 'freeze = ["tok_embeddings"], '])
@pytest.mark.parametrize("method", ["none", "diloco"])
def test_export_of_a_milestone_equals_that_of_its_checkpoint(tmp_path, method, setting):
    run = write_run(tmp_path / "run", semi_sync=f'method = "{method}", sync_every = 2')
    (run / "config.toml").write_text(
        (run / "config.toml").read_text().replace("n_layers", f"{setting}n_layers")
    )
    train(run, "--checkpoint.async_mode=async")
    for name in "ab":
        command = [
            "export",
            str(run),
            "--step",
            "12",
            "--format",
            "safetensors",
            "--output",
            str(tmp_path / name),
        ]
        assert cli.dispatch(command) == 0
        shutil.rmtree(run / "island-0/checkpoint/step-12", ignore_errors=True)
    first, second = (load_file(next((tmp_path / name).glob("*.safetensors"))) for name in "ab")
    assert first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)


@pytest.mark.slow
def test_a_refused_milestone_is_an_alert_until_the_next_checkpoint_supplies_it(tmp_path, monkeypatch):
    link, refusals = island_milestones.link_or_copy, [OSError(errno.EDQUOT, "Disk quota exceeded")]

    def refuse_once(source, target):
        if refusals:
            raise refusals.pop()
        link(source, target)

    monkeypatch.setattr(island_milestones, "link_or_copy", refuse_once)
    run = write_run(tmp_path / "run")
    assert steps(train(run)) == [6, 8, 12, 14]
    alerts = [e["message"] for e in events(run / "island-0", "alert") if e["kind"] == "milestone"]
    assert "milestone of step 4 is not saved" in alerts[0] and alerts[1:] == [""]


@pytest.mark.slow
def test_several_gateways_write_a_milestone_that_one_process_reads(tmp_path):
    run = write_run(tmp_path / "run")
    hub = HubServer("127.0.0.1", 0, "run", Timeouts(lease_s=HANG_S))
    overrides = f"{SETTINGS} --island.gateways=2 --transport.kind=hub --transport.urls={hub.url}".split()
    case = {"call": "tests.helpers.gateway_runs:train", "size": 2, "folder": str(tmp_path), "run_id": "run"}
    case |= {
        "file": str(run / "config.toml"),
        "islands": [{"ranks": 2, "port": free_port(), "overrides": overrides}],
    }
    thread = hub.in_thread()
    try:
        run_cases(tmp_path, {"gateways": case})
    finally:
        hub.stop()
        thread.join()
    facts(tmp_path, "gateways")
    first = list_milestones(run / "island-0/checkpoint/milestones")[0]
    assert any("@" in name for name in first.files) and "anchor.1" in OuterParts().read(first.path)[1]
    assert evaluate(run, "--step", "4")["loss"] == pytest.approx(validations(run)[4], rel=1e-3)


def test_plan_counts_milestones_and_structured_logs(run):
    settings = "--milestones.interval=1000 --training.steps=100000 --transport.kind=hub"
    config = load_config(run / "config.toml", settings.split()).config
    assert island_disk(config, 10**9, 64)["6 milestones"] == hub_disk(config, 10**9)["6 milestones"] == 48e9
    assert island_disk(config, 10**9, 64)["structured logs"] == 1 << 30


def test_milestones_that_nobody_could_write_are_refused(run):
    with pytest.raises(UserError, match=r"milestones\.interval: \(4\) needs checkpoint\.enable"):
        load_config(run / "config.toml", ["--milestones.interval=4", "--checkpoint.enable=false"])
