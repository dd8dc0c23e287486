"""Amendments: when they take effect, on which islands, and how they persist."""

import math
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from tests.golden.compare import rounds
from tests.golden.turns import Turns
from tests.helpers.amended_run import STEPS, AmendedRun
from tests.helpers.constant_step_island import Pacer
from tests.helpers.methods import method_of
from tests.helpers.schedules import Feed, source
from torchtitan_diloco.config.schema.diloco import OuterConfig, SemiSyncConfig
from torchtitan_diloco.exchange.memory import MemoryNet, MemoryTransport
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.store.amendment_requests import ask, asked

MEAN = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
CONFIG = SemiSyncConfig(sync_every=10, num_islands=2, outer=MEAN)
CASES = [
    CONFIG,
    replace(CONFIG, fragments=2),
    replace(CONFIG, fragments=2, overlap=7),
    replace(CONFIG, num_islands=3, fragments=3, overlap=2),
]


@pytest.mark.sample(3)
@pytest.mark.parametrize("config", CASES, ids=lambda c: f"{c.num_islands}-{c.fragments}-{c.overlap}")
def test_one_island_is_asked_and_all_change_at_the_same_slot(config: SemiSyncConfig, tmp_path: Path) -> None:
    run = AmendedRun(tmp_path, config)
    run.train(21)
    run.ask(1, every=8)
    run.train(STEPS)
    run.agree()
    parts = config.fragments
    adopted = 21 * parts // 10  # the first slot that is sent after that
    slot = adopted + parts
    for island in run.islands:
        (event,) = run.events(island.number, "amend")
        assert event["slot"] == slot
        assert event["changes"] == {"semi_sync.sync_every": [10, 8]}
    until = slot * 10  # in steps times fragments
    regular = [math.ceil((k + 1) * 10 / parts) for k in range(slot)]
    regular += [math.ceil((until + (k + 1) * 8) / parts) for k in range(1000)]
    assert run.due() == [step for step in regular if step < STEPS] + [STEPS] * parts


def test_more_steps_between_exchanges_than_are_left_are_refused_and_the_run_continues_as_it_was(
    tmp_path: Path,
) -> None:
    run = AmendedRun(tmp_path, CONFIG)
    run.train(21)
    run.ask(1, every=STEPS)
    run.train(STEPS)
    run.agree()
    (error,) = run.events(1, "error")
    left = STEPS - 30  # when the next slot is sent
    assert error["message"].startswith(
        f"semi_sync.sync_every: {STEPS} is more than the {left} steps that are"
    )
    assert run.events(0, "amend") == run.events(1, "amend") == []
    assert not asked(tmp_path / "island-1"), "nor does it when the run is given more steps"


@pytest.mark.parametrize(("fragments", "overlap", "least"), [(3, 0, 3), (2, 5, 6)])
def test_a_window_too_short_for_its_fragments_is_refused(
    fragments: int, overlap: int, least: int, tmp_path: Path
) -> None:
    """As islands were started with them, whatever the file says that `amend` was given."""
    run = AmendedRun(tmp_path, replace(CONFIG, fragments=fragments, overlap=overlap))
    run.ask(0, every=least - 1)
    run.train(21)
    run.ask(0, "2-b", every=least)
    run.train(STEPS)
    run.agree()
    (error,) = run.events(0, "error")
    assert error["message"].endswith(f"an overlap of {overlap} steps; give at least {least}")
    assert [event["id"] for event in run.events(1, "amend")] == ["2-b"]


def test_of_changes_that_come_together_each_reports_what_held_before_it(tmp_path: Path) -> None:
    run = AmendedRun(tmp_path, CONFIG)
    run.train(21)
    for name, lr in (("1-a", 0.6), ("1-b", 0.7)):
        run.ask(1, name, lr=lr)
    run.train(STEPS)
    run.agree()
    for island in (0, 1):
        changes = [event["changes"]["semi_sync.outer.lr"] for event in run.events(island, "amend")]
        assert changes == [[1.0, 0.6], [0.6, 0.7]]


def test_the_outer_learning_rate_changes_for_all_and_only_from_then_on(tmp_path: Path) -> None:
    """Both islands move by 1.5 a step on average, so an anchor moves by 15 a slot with lr 1."""
    run = AmendedRun(tmp_path, CONFIG)
    run.train(15)
    run.ask(0, lr=0.5)
    moved = []
    for until in range(20, STEPS + 1, 10):
        before = run.islands[0].method.outer
        assert before is not None
        anchor = before.states[0].anchor.clone()
        run.train(until)
        assert run.islands[0].method.outer is not None
        moved.append(float((run.islands[0].method.outer.states[0].anchor - anchor)[0]))
    run.agree()
    assert moved == [15.0, 7.5, 7.5, 7.5, 7.5]


def test_what_is_asked_later_counts_and_a_request_counts_once(tmp_path: Path) -> None:
    run = AmendedRun(tmp_path, CONFIG)
    run.ask(0, "2-b", every=7)
    run.ask(1, "1-a", every=3)
    run.train(10)
    run.ask(1, "2-b", every=7)
    run.train(30)
    run.ask(0, "3-c", every=20)
    run.train(STEPS)
    run.agree()
    assert run.due() == [10, 17, 24, 31, 51, 60]
    assert [e["slot"] for e in run.events(0, "amend")] == [1, 1, 4]
    assert [e["changes"]["semi_sync.sync_every"] for e in run.events(1, "amend")] == [
        [10, 3],
        [3, 7],
        [7, 20],
    ]


def test_what_no_run_can_continue_with_is_not_passed_on(tmp_path: Path) -> None:
    run = AmendedRun(tmp_path, CONFIG)
    run.ask(0, every=0)
    run.train(STEPS)
    run.agree()
    assert run.events(0, "amend") == []
    (event,) = run.events(0, "error")
    assert (
        event["kind"] == "amend" and "semi_sync.sync_every cannot be changed to [10, 0]" in event["message"]
    )


@pytest.mark.parametrize("own", [4, 20])
def test_an_island_with_its_own_sync_interval_keeps_its_ratio_to_the_run(own: int, tmp_path: Path) -> None:
    run = AmendedRun(tmp_path, CONFIG, {1: own})
    fast, slow = run.islands
    run.turns.run([partial(fast.train, 15), partial(slow.train, 15 * own // 10)])
    run.ask(0, every=20)
    run.turns.run([partial(fast.train, STEPS), partial(slow.train, STEPS * own // 10)])
    assert run.due(0) == [10, 20, 40, 60]
    assert run.due(1) == [step * own // 10 for step in run.due(0)]
    assert slow.step == slow.method.last_step() == STEPS * own // 10
    assert [slow.method.progress(step) for step in run.due(1)] == run.due(0)
    assert all(e["participants"] == [0, 1] for e in rounds(tmp_path / "island-1"))


def test_sources_are_mixed_by_other_weights_from_a_slot_on_also_after_a_restart(tmp_path: Path) -> None:
    """The island's own file says 1 and 1; the run is asked for 1 and 0."""
    net, names = MemoryNet(), ["a", "b"]

    def start(incarnation: str) -> tuple[DiLoCo, Feed]:
        feed = Feed([source(name, samples=1000, shards=4) for name in names], batch=1, island=0)
        transport = lambda merge: MemoryTransport(merge, net)
        model = nn.Linear(3, 1, bias=False)
        config = SemiSyncConfig(sync_every=10)
        return method_of(model, config, tmp_path, transport, incarnation=incarnation, feed=feed), feed

    def read(method: DiLoCo, feed: Feed, first: int, last: int) -> Counter[str]:
        seen: Counter[str] = Counter()
        for step in range(first, last + 1):
            seen.update(name for name, _, _ in feed.next_batch())
            method.after_inner_step(step, 1)
        return seen

    method, feed = start("first")
    (a, b) = [s.name for s in feed.sources]
    ask(tmp_path / "island-0", "1-a", {"data.sources.weight": [1.0, 0.0]})
    method.join(0)
    assert set(read(method, feed, 1, 10)) == {a, b}
    assert read(method, feed, 11, 25) == {a: 15}
    (description, tensors), positions = method.state(), feed.positions()
    tensors = {name: tensor.clone() for name, tensor in tensors.items()}
    method.leave("drain")

    method, feed = start("second")
    feed.assign(positions)
    method.restore(description, tensors)
    method.join(25)
    assert read(method, feed, 26, 40) == {a: 15}


def saved(island: Pacer) -> tuple[Any, torch.Tensor, int]:
    description, tensors = island.method.state()
    kept = {name: tensor.clone() for name, tensor in tensors.items()}
    island.method.leave("drain")
    return (description, kept), island.model.weight.detach().clone(), island.step


@pytest.mark.parametrize("stopped", [21, 24], ids=["before it holds", "after"])
@pytest.mark.parametrize("file", [10, 4], ids=["old value", "new value"])
def test_it_outlives_a_restart_of_everything_whatever_the_files_say(
    file: int, stopped: int, tmp_path: Path
) -> None:
    run = AmendedRun(tmp_path, CONFIG)
    run.train(11)
    run.ask(1, every=4)
    run.train(stopped)
    kept = [saved(island) for island in run.islands]

    config = replace(CONFIG, sync_every=file)
    run.turns = Turns(MemoryNet())
    run.islands = [Pacer(i, run.turns, tmp_path, config, steps=STEPS, incarnation="second") for i in range(2)]
    for island, (state, weight, step) in zip(run.islands, kept, strict=True):
        island.method.restore(*state)
        with torch.no_grad():
            island.model.weight.copy_(weight)
        island.step = island.method.join(step)
        assert island.step == stopped
    run.turns.net.run(1.0)
    run.train(STEPS)
    run.agree()
    assert run.due() == [10, 20, *range(24, STEPS, 4), STEPS]
    assert len(run.events(0, "amend")) == 1, "said once"


@pytest.mark.parametrize("file", [10, 4], ids=["old value", "new value"])
def test_an_island_that_joins_later_has_it_whatever_its_configuration(file: int, tmp_path: Path) -> None:
    run = AmendedRun(tmp_path, replace(CONFIG, num_islands=1))
    run.train(11)
    run.ask(0, every=4)
    run.train(29)
    newcomer = Pacer(1, run.turns, tmp_path, replace(CONFIG, sync_every=file), steps=STEPS)
    newcomer.step = newcomer.method.join(0)
    assert newcomer.step == 29
    run.turns.net.run(1.0)
    run.islands.append(newcomer)
    run.train(STEPS)
    assert run.due(0) == run.due(1) == [10, 20, *range(24, STEPS, 4), STEPS]
    assert [e["slot"] for e in run.events(1, "amend")] == [2]
    assert all(e["participants"] == [0, 1] for e in rounds(tmp_path / "island-1"))
