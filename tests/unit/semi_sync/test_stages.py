"""Stages: when they begin, and how they combine with `amend`, lost histories and branches."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from harness.events import events
from tests.helpers.event_schema import problems
from tests.helpers.methods import method_of
from tests.helpers.schedules import Feed, source
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.data.auditing.audit import Mixture, audit_run, describe_report
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.data.reading.listed import ListedSource
from torchtitan_diloco.exchange.memory import MemoryNet, MemoryTransport
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.completion import stage_lines
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.history.amendments import (
    COMPUTED_WEIGHTS,
    LR_SCALE,
    STAGES,
    TOKENS,
    WEIGHTS,
    WEIGHTS_SINCE,
    Amendment,
)
from torchtitan_diloco.outer.history.in_effect import repairs, requests_of
from torchtitan_diloco.outer.history.stages import Plan, Stage, plan_to_json, stage_id
from torchtitan_diloco.store.amendment_requests import ask, ask_again
from torchtitan_diloco.store.events import MISSED_STAGE

PLAN: Plan = [
    Stage(200, {"b": 1.0}, lr_scale=0.5),
    Stage(600, {"a": 1.0, "b": 3.0}, sync_every=20),
]
CAPPED = {"data.shared": True, "data.max_epochs": 1, "data.held_out": 0.0, "training.seq_len": 10}


class Island:
    """A lone island whose file reads only "a". A step has one sample and 10 tokens, and a sync interval 10 steps."""

    def __init__(
        self, folder: Path, plan: Plan, names: Sequence[str] = "ab", inherited: int = 0, cap: int = 0
    ) -> None:
        """``cap`` has the sequences of the source "b", of which the run may then read one epoch."""
        self.folder = folder / "island-0"
        self.feed = Feed([source(name, 1000, 4, float(name == "a")) for name in names], batch=1, island=0)
        self.names = {each.name: name for each, name in zip(self.feed.sources, names, strict=True)}
        net = MemoryNet()
        self.method = method_of(
            nn.Linear(3, 1, bias=False),
            SemiSyncConfig(sync_every=10),
            folder,
            lambda merge: MemoryTransport(merge, net),
            feed=self.feed,
            ledger=Ledger(self.folder, 0),
            steps=200,
            tokens=2000,
            stages=plan,
            sources=[
                ListedSource(
                    path=own,
                    stage_name=own,
                    name=name,
                    weight=float(own == "a"),
                    sequences=cap if own == "b" else 1000,
                )
                for name, own in self.names.items()
            ],
            settings=CAPPED if cap else {},
        )
        if inherited:
            self.method.inherited_tokens = inherited
            self.method.begin(0)
        self.step = self.method.join(0)

    def read(self, until: int) -> dict[str, int]:
        seen: Counter[str] = Counter()
        while self.step < until:
            seen.update(self.names[name] for name, _, _ in self.feed.next_batch())
            self.step = self.method.after_inner_step(self.step + 1, 10)
        return seen

    def events(self, kind: str) -> list[dict[str, Any]]:
        return events(self.folder, kind)


def adopted(name: str, slot: int, key: str, value: Any) -> Amendment:
    return Amendment(name, slot, {key: [value, value]})


def test_each_stage_begins_one_sync_interval_after_its_threshold(tmp_path: Path) -> None:
    island = Island(tmp_path, PLAN)
    assert island.read(30) == {"a": 30}
    assert island.method.lr_scale() == 0.5
    assert island.read(70) == {"b": 40}
    assert island.read(110) == {"a": 10, "b": 30}
    assert island.method.loop.clock.due(8) == 110 and island.method.lr_scale() == 0.5
    assert [event["slot"] for event in island.events("amend")] == [3, 7]
    reports = island.events("stages")
    assert [[stage["step"] for stage in each["stages"]] for each in reports] == [
        [None, None],
        [30, None],
        [30, 70],
    ]
    assert problems(reports) == []


@pytest.mark.parametrize("at_tokens, is_missed", [(1800, False), (1890, True), (2000, False)])
def test_a_stage_within_the_budget_that_gets_no_step_raises_an_alert(
    tmp_path: Path, at_tokens, is_missed
) -> None:
    island = Island(tmp_path, [Stage(at_tokens, {"b": 1.0})])
    assert ("b" in island.read(200)) == (at_tokens == 1800)
    island.method.leave("done")
    assert [event["kind"] for event in island.events("alert")] == [MISSED_STAGE] * is_missed
    assert (
        f"stage at {at_tokens:,} tokens" in str(run_status(read_folders(tmp_path))["alerts"])
    ) == is_missed


def test_the_audit_has_the_samples_of_each_stage(tmp_path: Path) -> None:
    island = Island(tmp_path, PLAN)
    island.read(110)
    a, b = island.names
    report = audit_run([tmp_path])
    assert report.mixtures == [
        Mixture(0, 0, {a: 30}),
        Mixture(3, 200, {b: 40}),
        Mixture(7, 600, {a: 10, b: 30}),
    ]
    assert f"from slot 7, the stage at 600 tokens: {a} 25%, {b} 75% of 40 samples" in describe_report(report)


def test_status_names_the_current_and_the_next_stage(tmp_path: Path) -> None:
    def lines() -> list[str]:
        return list(stage_lines(run_status(read_folders(tmp_path))))

    island = Island(tmp_path, PLAN)
    second = "at 200 tokens (b 100%, lr_scale = 0.5)."
    assert lines() == ["In stage 1.", f"Stage 2 begins {second}"]
    island.read(30)
    third = "Stage 3 begins at 600 tokens (a 25%, b 75%, sync_every = 20)."
    assert lines() == [f"In stage 2, which was due {second}", third]


def test_amended_weights_hold_until_the_next_stage(tmp_path: Path) -> None:
    island = Island(tmp_path, PLAN)
    island.read(30)
    ask(island.folder, "1-a", {WEIGHTS: [1.0, 0.0]})
    assert island.read(40) == {"b": 10}
    assert island.read(70) == {"a": 30}
    assert island.read(110) == {"a": 10, "b": 30}
    assert island.events("error") == []


@pytest.mark.parametrize("in_file", [[], PLAN[1:]], ids=["none", "others"])
def test_amend_gives_a_run_stages(tmp_path: Path, in_file: Plan) -> None:
    island = Island(tmp_path, in_file)
    ask(island.folder, "1-a", {STAGES: plan_to_json(PLAN[:1])})  # in the slot that also adopts the file's
    assert island.read(110) == {"a": 30, "b": 80}


def test_amend_changes_only_the_stages_that_have_not_begun(tmp_path: Path) -> None:
    island = Island(tmp_path, PLAN)
    island.read(20)  # the next slot adopts the first of them
    ask(island.folder, "1-a", {STAGES: plan_to_json(PLAN[1:])})
    ask(island.folder, "2-a", {STAGES: [PLAN[0].to_json(), {"at_tokens": 400, "weights": {"a": 1.0}}]})
    island.read(30)
    (error,) = island.events("error")
    assert error["id"] == "1-a" and "at 200 tokens (b 100%, lr_scale = 0.5) has begun" in error["message"]
    assert island.read(110) == {"b": 20, "a": 60}


def test_a_begun_stage_stays_if_the_file_retires_the_source_that_it_omits(tmp_path: Path) -> None:
    island = Island(tmp_path, [Stage(200, {"b": 1.0}, keeps_others=True)])
    island.read(50)
    retired = [{"at_tokens": 200, "weights": {"b": 1.0}}]
    ask(island.folder, "1-a", {STAGES: retired})
    island.read(80)
    assert island.events("error") == []
    assert island.read(120) == {"a": 20, "b": 20}  # the stage has not begun a second time


def test_a_stage_whose_sync_interval_does_not_fit_still_changes_the_mixture(tmp_path: Path) -> None:
    island = Island(tmp_path, [Stage(200, {"b": 1.0}, sync_every=500)])
    assert island.read(50) == {"a": 30, "b": 20}
    (error,) = island.events("error")
    assert "keeps the sync interval" in error["message"]


def test_a_branch_has_passed_the_stages_within_its_inherited_tokens(tmp_path: Path) -> None:
    island = Island(tmp_path, PLAN, inherited=300)
    assert island.read(40) == {"a": 40}
    assert island.read(80) == pytest.approx({"a": 10, "b": 30}, abs=1)
    assert [stage["number"] for stage in island.events("stages")[-1]["stages"]] == [3]


@pytest.mark.parametrize("is_own", [False, True], ids=["from another site", "from this site"])
@pytest.mark.parametrize(("step", "reads"), [(40, "a"), (60, "ab"), (70, "ab")])
def test_the_weights_of_a_lost_history_yield_to_a_later_stage(
    tmp_path: Path, step: int, reads: str, is_own: bool
) -> None:
    island = Island(tmp_path, PLAN)
    island.read(step)
    a, b = island.names
    change = Amendment("1-a", 4, {WEIGHTS: [{}, {a: 1.0, b: 0.0}], LR_SCALE: [0.5, 0.1]})
    lost = [adopted(stage_id(PLAN[0]), 3, WEIGHTS, {a: 0.0, b: 1.0}), change]
    if is_own:
        ask(island.folder, "1-a", {WEIGHTS: [1.0, 0.0], LR_SCALE: 0.1})
    ask_again(island.folder, requests_of(lost), island.method.loop.live_config.agreed)
    island.read(step + 20)
    assert set(island.read(step + 28)) == set(reads)
    assert island.method.lr_scale() == 0.1, "no later stage sets that"
    assert island.events("error") == []


def test_a_stage_is_not_undone_for_the_sake_of_requests_that_came_out_of_order() -> None:
    newer = adopted("2", 1, LR_SCALE, 0.2)
    older = adopted("1", 2, LR_SCALE, 0.1)
    stage = adopted(stage_id(PLAN[0]), 3, LR_SCALE, 0.5)
    assert repairs([newer, older, stage]) == {}
    assert repairs([newer, stage, older]) == {"2+1": {LR_SCALE: [0.1, 0.5]}}


def test_an_island_that_lacks_a_source_requests_it_by_name_and_the_others_translate_that(
    tmp_path: Path,
) -> None:
    without = Island(tmp_path / "without", PLAN[1:], names="a")
    without.read(70)
    agreed = without.method.loop.live_config.agreed
    island = Island(tmp_path / "with", [])
    island.method.loop.live_config.restore(agreed)
    a, b = island.names
    assert island.method.loop.live_config.weights(7) == {a: 1.0, b: 3.0}


def test_a_stage_changes_only_what_it_lists_also_after_amend(tmp_path: Path) -> None:
    plan: Plan = [
        Stage(400, {}, keeps_others=True, batch_scale=2),
        Stage(900, {"c": 1.0}, keeps_others=True),
    ]
    island = Island(tmp_path, plan, "abc")
    ask(island.folder, "1", {WEIGHTS: [0, 1, 0]})
    island.read(30)
    assert island.method.batch_scale() == 1
    assert island.read(90) == {"b": 60}
    assert island.method.batch_scale() == 2
    island.read(120)
    assert island.read(160) == {"b": pytest.approx(20, abs=1), "c": pytest.approx(20, abs=1)}
    assert island.events("stages")[-1]["stages"][1]["weights"] == {"b": 1, "c": 1}


@pytest.mark.ci
@pytest.mark.parametrize("amendment", [{}, {WEIGHTS: [1, 9]}, {TOKENS: 4000}])
def test_a_cap_holds_through_a_stage_and_an_amendment(tmp_path: Path, amendment: dict[str, Any]) -> None:
    island = Island(tmp_path, [Stage(200, {"b": 1.0}, keeps_others=True)], cap=69)
    seen = Counter(island.read(80))
    if amendment:
        ask(island.folder, "1", amendment)
    seen.update(island.read(amendment.get(TOKENS, 2000) // 10))
    assert 54 <= seen["b"] <= 62  # 60 are planned, and the rest of the cap is spare
    assert len(island.method.loop.live_config.agreed) < 9


def test_a_share_holds_through_later_stages_and_status_shows_it(tmp_path: Path) -> None:
    plan = [Stage(200, {"b": "25%"}, keeps_others=True), Stage(900, {"c": 2.0}, keeps_others=True)]
    island = Island(tmp_path, plan, "abc")
    island.read(30)
    assert next(stage_lines(run_status(read_folders(tmp_path)))).endswith("at 200 tokens (b = 25%).")
    assert island.read(90) == pytest.approx({"a": 45, "b": 15}, abs=1)
    island.read(100)
    assert island.read(200) == pytest.approx({"a": 25, "b": 25, "c": 50}, abs=1)


def test_a_stage_that_drops_all_that_amend_has_left_gets_the_weights_of_the_file(tmp_path: Path) -> None:
    island = Island(tmp_path, [Stage(600, {"b": 0.0}, keeps_others=True)])
    ask(island.folder, "1", {WEIGHTS: [0, 1]})
    island.read(70)
    assert island.read(100) == {"a": 30}


def test_a_capped_run_of_release_1_1_keeps_its_plan_until_its_weights_are_amended(tmp_path: Path) -> None:
    """That release has planned a stage as if it held to the end, although the next one drops the source."""
    plan = [Stage(400, {"b": 1.0}, keeps_others=True), Stage(1200, {"b": 0.0}, keeps_others=True)]
    island = Island(tmp_path, plan, cap=69)
    a, b = island.names
    live = island.method.loop.live_config
    stored = Amendment(COMPUTED_WEIGHTS, 1, {WEIGHTS: [{}, {a: 1.0, b: 0.0}], WEIGHTS_SINCE: [0, 0]})
    old = live.mixture([stored], 0)
    assert old.request(100) == {}
    ((_, begun),) = old.begin_stages(400)
    assert begun.weights == pytest.approx({a: 2 - 0.745, b: 0.745}, abs=1e-3)  # 596 of the last 1,600 tokens
    agreed = [stored, Amendment(stage_id(plan[0]), 5, begun.changes())]
    assert live.mixture(agreed, 0).request(500) == {}
    amended = live.mixture([*agreed, adopted("1", 6, WEIGHTS, {a: 1.0, b: 1.0})], 0)
    (changes,) = amended.request(600).values()
    assert changes[WEIGHTS][1] == {a: 1.0, b: 1.0}


def test_other_stages_make_a_capped_run_plan_again(tmp_path: Path) -> None:
    first = Stage(100, {"b": 1.0}, keeps_others=True)
    island = Island(tmp_path, [first], cap=69)
    seen = Counter(island.read(40))
    ask(island.folder, "1", {STAGES: plan_to_json([first, Stage(1200, {"b": 0.0}, keeps_others=True)])})
    seen.update(island.read(70))
    assert island.read(120) == pytest.approx({"a": 25, "b": 25}, abs=1)
