"""Resumed runs with real trainers, corpora and checkpoints match uninterrupted runs."""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from harness.events import events
from tests.helpers.jobs import MOMENTS, STREAMING, Cluster, Moment, asked_after, one_world
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.island.parameters import canonical_tensors, local_part

STEPS = 24


@dataclass
class Run:
    """What both islands hold at the end, and what became of the samples."""

    outer: list[dict[str, Any]]
    tensors: list[dict[str, torch.Tensor]]
    steps: list[list[int]]
    audit: Any


def run(
    corpus: Path,
    folder: Path,
    stop: int,
    order: tuple[int, int] = (0, 1),
    moment: Moment = MOMENTS[0],
    apply: str = "overwrite",
) -> Run:
    """One job of each island. stop: the step after which both are asked to stop, 0 = to the end."""
    # With elastic data, a stop returns the island's leases, so it goes on with other samples.
    settings = {"training.steps": STEPS, "semi_sync.apply": apply, "data.assignment": "shards"}
    cluster = Cluster(corpus, **STREAMING, **settings)
    trainers = {i: cluster.start(i, folder) for i in order}
    for trainer in trainers.values():
        asked_after(cluster, trainer, stop, moment)
    cluster.turns.run([trainers[i].train for i in order])
    outer, tensors = [], []
    for i in (0, 1):
        assert trainers[i].finished == (not stop) and trainers[i].step == (stop or STEPS)
        description, held = trainers[i].method.state()
        weights = {f"model {name}": local_part(t) for name, t in canonical_tensors(trainers[i].model_parts)}
        outer.append(description)
        tensors.append({name: tensor.clone() for name, tensor in {**held, **weights}.items()})
        trainers[i].close()
    steps = [[e["step"] for e in events(folder / "run" / f"island-{i}", "inner")] for i in (0, 1)]
    return Run(outer, tensors, steps, audit_run([folder / "run"]))


@pytest.fixture(scope="module")
def straight(corpus: Path, tmp_path_factory: pytest.TempPathFactory) -> Run:
    with one_world():
        return run(corpus, tmp_path_factory.mktemp("straight"), 0)


@pytest.mark.slow
@pytest.mark.parametrize("moment", MOMENTS)
def test_a_run_that_is_stopped_twice_ends_with_the_bits_of_one_that_was_not(
    moment: Moment, straight: Run, corpus: Path, tmp_path: Path
) -> None:
    """H = 4, P = 2, tau = 1: a slot is due after step 10, whose result is applied after 11. The second time the islands come
    back in the other order, the third time on another file system."""
    first, moved = tmp_path / "first", tmp_path / "moved"
    with one_world():
        run(corpus, first, 10, moment=moment)
        run(corpus, first, 17, (1, 0), moment)
        shutil.move(first, moved)
        stopped = run(corpus, moved, 0)
    assert stopped.steps == straight.steps == [list(range(1, STEPS + 1))] * 2
    assert stopped.outer == straight.outer
    for mine, theirs in zip(stopped.tensors, straight.tensors, strict=True):
        assert mine.keys() == theirs.keys()
        assert {re.split(r"[. ]", name)[0] for name in mine} == {"anchor", "momentum", "residual", "model"}
        assert [name for name in mine if not torch.equal(mine[name], theirs[name])] == []
    assert stopped.audit.problems == straight.audit.problems == []
    assert stopped.audit.epochs == straight.audit.epochs


@pytest.mark.slow
def test_a_run_that_rebases_and_stops_before_a_result_is_due_ends_with_the_same_bits(corpus, tmp_path):
    with one_world():
        straight = run(corpus, tmp_path / "straight", 0, apply="rebase")
        paused = run(corpus, tmp_path / "stopped", 10, moment=MOMENTS[-1], apply="rebase")
        stopped = run(corpus, tmp_path / "stopped", 0, apply="rebase")
    assert all("sent.0" in tensors for tensors in paused.tensors)
    for description in (*stopped.outer, *straight.outer):
        del description["own"]["guard"]["usual_rise"]  # a stop makes the guard compare the losses once more
    assert stopped.outer == straight.outer and stopped.steps == straight.steps
    torch.testing.assert_close(stopped.tensors, straight.tensors, rtol=0, atol=0)
    assert stopped.audit.problems == [] and stopped.audit.epochs == straight.audit.epochs
