"""Islands drained in turn, in every phase, resume where they stopped."""

import os
import random
from collections import Counter
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any, get_args

import pytest

from harness.events import events
from tests.helpers.jobs import STREAMING, Cluster, Killed, asked_when, one_world
from tests.helpers.seeds import replayed_by, single_seeds
from tests.helpers.tiers import slow, sweep
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.store.commit_marker import last_checkpoint
from torchtitan_diloco.trainer import DiLoCoTrainer

PHASES: tuple[Phase, ...] = get_args(Phase)
INTERVAL = 3
Stops = list[tuple[Phase, int]]


def live(cluster: Cluster, folder: Path, island: int, stops: Stops, busy: set[int]) -> None:
    """The jobs of an island: each is told to stop when it comes to its phase for the nth time.

    One more shows that what the last has left can be loaded. It goes on for as long as islands are ``busy``, which need
    others for some phases.
    """
    own = folder / "run" / f"island-{island}"
    for phase, nth in [*stops, (None, 0)]:
        trainer = cluster.start(island, folder)
        if phase is not None:
            cluster.inject_fault(trainer, phase, nth)
        else:
            asked_when(trainer, partial(nobody_is, busy, cluster, island))
        trainer.train()
        trainer.close()
        drain, state = events(own, "drain")[-1], read_state(own)
        assert drain["incarnation"] == trainer.incarnation and drain["phase"] == (phase or "inner step")
        assert state is not None and (state.state, state.reason) == ("resume", "SIGTERM")
        assert state.step == trainer.step == (last_checkpoint(own / "checkpoint") or 0)


def nobody_is(busy: set[int], cluster: Cluster, island: int) -> bool:
    """Asked in an inner step of its last job. While another's history is further, it may need that one to take it from."""
    if len({trainer.method.outer.lineage for trainer in cluster.latest.values()}) == 1:  # type: ignore[attr-defined]
        busy.discard(island)
    return not busy


def made_twice(entries: list[dict[str, Any]]) -> list[tuple[int, int]]:
    """(island, step) of the inner steps that were made twice, from the events of all islands.

    One that heals goes on from where its source stands, which may be a step before its own. In an exchange, the step that
    led there is written down after the heal.
    """
    last, source, heals = Counter[int](), Counter[int](), Counter[int]()
    twice = []
    for entry in sorted(entries, key=itemgetter("t")):
        island = entry["island"]
        if entry["event"] == "heal":
            source[island], heals[island] = last[entry["source"]], 2  # it may be the second step from here
            continue
        step = entry["step"]
        if step <= last[island] and not (heals[island] > 0 and step > source[island]):
            twice.append((island, step))
        last[island] = step
        heals[island] -= 1
    return twice


def one(seed: int, corpus: Path, folder: Path) -> None:
    rng = random.Random(seed)
    fragments = rng.choice([1, 2])
    settings: dict[str, Any] = {
        "training.steps": 100,
        "checkpoint.interval": INTERVAL,
        "semi_sync.sync_every": 2 * fragments,
        "semi_sync.fragments": fragments,
        "semi_sync.overlap": rng.choice([0, 1]),
        "validation.enable": True,
        "validation.freq": 2,
        "validation.steps": 2,
    }
    stops: tuple[Stops, Stops] = ([], [])
    for phase in rng.sample(PHASES, len(PHASES)):
        once = phase in ("start-up", "membership wait")
        rng.choice(stops).append((phase, 1 if once else rng.randint(1, 2)))
    cluster = Cluster(corpus, **settings)
    busy = {0, 1}
    cluster.turns.run([partial(live, cluster, folder, i, stops[i], busy) for i in (0, 1)])
    written = [event for i in (0, 1) for event in events(folder / "run" / f"island-{i}", "inner", "heal")]
    assert made_twice(written) == []
    assert audit_run([folder / "run"]).problems == []


def uncommitted(trainers: list[DiLoCoTrainer]) -> int:
    """Samples that islands have read and no slot of the run's history has settled."""
    outer = max((t.method.outer for t in trainers), key=lambda held: held.slot)  # type: ignore[attr-defined]
    read = {name: end for t in trainers for name, end in t.dataloader.positions().items()}
    return sum(max(0, end - outer.positions.get(name, 0)) for name, end in read.items())


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, *slow(8), *sweep(20)])
def test_kill_9_of_all_islands_costs_at_most_the_steps_since_the_last_checkpoint(
    count: int, corpus: Path, tmp_path: Path
) -> None:
    rng = random.Random(int(os.environ.get("DILOCO_SEED", "3000")))
    own = [tmp_path / "run" / f"island-{i}" for i in (0, 1)]
    settings = {**STREAMING, "training.steps": 1000, "checkpoint.interval": INTERVAL}
    saved = [0, 0]
    with one_world():
        for _ in range(count):
            cluster = Cluster(corpus, **settings)
            trainers = [cluster.start(i, tmp_path) for i in (0, 1)]
            phase = rng.choice([p for p in PHASES if p not in ("start-up", "validation")])
            once = phase == "membership wait"
            cluster.inject_fault(rng.choice(trainers), phase, 1 if once else rng.randint(1, 5), kills=True)
            with pytest.raises(Killed):
                cluster.turns.run([trainer.train for trainer in trainers])
            for i, trainer in enumerate(trainers):
                joined = [
                    e["step"] for e in events(own[i], "join") if e["incarnation"] == trainer.incarnation
                ]
                assert all(step >= saved[i] for step in joined)
                saved[i] = last_checkpoint(own[i] / "checkpoint") or 0
            # One that has taken the other's state has not saved that yet.
            assert max(t.step for t in trainers) - max(saved) <= INTERVAL
            report = audit_run([tmp_path / "run"])
            assert report.problems == []
            # Named are also those of earlier jobs; not yet that of a step which was not done.
            named = sum(epoch.in_flight + epoch.lost for epoch in report.epochs)
            # Until both have entered the run, the ledgers tell of the history that was killed.
            assert phase == "membership wait" or named >= uncommitted(trainers) - len(trainers)


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=1, sweep=50))
def test_a_drained_island_resumes_from_any_phase(seed: int, corpus: Path, tmp_path: Path) -> None:
    """Nine stops, one in each phase, over the jobs of two islands."""
    with replayed_by(f"DILOCO_SEED={seed} DILOCO_SEEDS=1"), one_world():
        one(seed, corpus, tmp_path)
