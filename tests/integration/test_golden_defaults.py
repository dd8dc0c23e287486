"""Runs with the defaults over gloo and through a hub equal the NumPy reference bit for bit, and faulty ones do not.

The defaults are rebasing, the adaptive outer step, int4 and ``keep_pace``. Which steps a slower island trains depends on
when it hears of the fastest. The comparison and all other assertions hold for any such timing.
"""

import json
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.golden.compare import Mismatch, check_run, last_checkpoint, read_send
from tests.golden.gloo_run import GlooRun, run_gloo
from tests.golden.hub_run import HubRun
from tests.golden.island import BUFFERS, DefaultCase, Plan, make_model, paces, slots_of
from tests.golden.reference import Result, schedule
from tests.helpers.codec_forms import by_loops, by_torch
from tests.helpers.mutations import Fault, plant
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema import semi_sync as outer_schema
from torchtitan_diloco.island import parameters
from torchtitan_diloco.outer import quorum, slots
from torchtitan_diloco.outer.codec import integer
from torchtitan_diloco.outer.optim import base
from torchtitan_diloco.outer.optim import schedule as adaptive
from torchtitan_diloco.semi_sync import loop_state, streaming_loop
from torchtitan_diloco.semi_sync.methods import diloco

TRANSPORTS = ("gloo", "hub")
SYNC_EVERY = 8
STEPS = 25


@dataclass(frozen=True)
class Run:
    """A run whose islands have the step times ``strides``. ``ranks`` are those of its last island, over gloo."""

    strides: tuple[float, ...] = (1, 1, 2.5)
    fragments: int = 4
    overlap: int = 3
    alpha: float = 0.0
    budget: int = 0
    dtype: str = "float32"
    width: int = 12
    ranks: int = 1
    averaged: tuple[str, ...] = ()

    @property
    def plans(self) -> list[Plan]:
        """Similar batches, so that three islands count as more than two until the fade, and their lr falls."""
        return [
            Plan(SYNC_EVERY, STEPS, rows=2 + i % 3, dtype=self.dtype, width=self.width, stride=stride)
            for i, stride in enumerate(self.strides)
        ]

    def check(self, transport: str, folder: Path, environments: dict | None = None) -> list[Result]:
        """Train below ``folder``. Raises Mismatch unless all anchors and local parameters are the reference's."""
        case = DefaultCase(
            transport,
            (SYNC_EVERY, STEPS),
            self.fragments,
            self.overlap,
            self.alpha,
            self.budget,
            self.averaged,
        )
        plans = self.plans
        count = len(plans)
        ranks = [1] * (count - 1) + [self.ranks]
        run = folder / "golden"
        if transport == "hub":
            HubRun(case, plans).run(run)
        else:
            processes = [list(range(i, i + ranks[i])) for i in range(count)]
            run_gloo(
                folder,
                [GlooRun(run.name, case, plans, processes)],
                timeout_s=HANG_S,
                environments=environments,
            )

        outer = replace(case.outer(islands=count, slots=slots_of(case, plans[0])), hub=transport == "hub")
        if self.budget:  # the reference is told at which step the budget has ended the run
            amendments = amendments_of(run / "island-0")
            outer = replace(outer, amendments=amendments)
            plans = [replace(plan, steps=last_step_of(amendments)) for plan in plans]
        names = frozenset(make_model(0, self.width).state_dict() if self.dtype == "bfloat16" else ())
        coarse = dict.fromkeys(range(count), names)
        return check_run(
            run, range(count), outer, paces=paces(plans, ranks), coarse=coarse, gloo=transport == "gloo"
        )


def amendments_of(island: Path) -> list[dict]:
    fragments = json.loads((last_checkpoint(island) / "outer.json").read_text())["outer"]["fragments"]
    return [amendment for fragment in fragments for amendment in fragment.get("amendments", ())]


def last_step_of(amendments: list[dict]) -> int:
    return min(int(each["id"].rpartition("-")[2]) for each in amendments if each["id"].startswith("end-"))


def steps_of(folder: Path, island: int) -> list[dict[str, int]]:
    return json.loads((folder / "golden" / f"island-{island}" / "steps.json").read_text())


@pytest.mark.ci
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_three_islands_of_which_one_keeps_pace_equal_the_reference(transport: str, tmp_path: Path) -> None:
    results = Run().check(transport, tmp_path)
    assert len({result.digest for result in results}) == len(results) == 16

    slow = steps_of(tmp_path, 2)
    assert len(slow) < STEPS / 2 + 3, "the slow island has not skipped steps"
    turns = schedule(SYNC_EVERY, STEPS, DefaultCase(transport, (SYNC_EVERY, STEPS), fragments=4).outer())
    assert any(turns[e["slots_sent"] - 1].sent > e["reached"] for e in slow[2:]), "it has never sent early"
    assert any(1 / max(result.weights) > 2 for result in results[:8]), "the lr has never fallen"
    sent = read_send(tmp_path / "golden" / "island-0" / "sends" / "slot-000004.safetensors")
    assert sent.steps == SYNC_EVERY, "the steps of the overlap have not reached the next delta"


RUNS = {
    "one fragment, no overlap": Run(fragments=1, overlap=0),
    "one fragment": Run(fragments=1),
    "no overlap": Run(overlap=0),
    "all fragments in flight, mixed": Run(overlap=7, alpha=0.25),
    "a lone island": Run(strides=(1,)),
    "a step that outlasts the interval": Run(strides=(1, 10)),
    "five islands": Run(strides=(1, 1.5, 1, 3, 1)),
    "bfloat16": Run(dtype="bfloat16"),
    "a token budget": Run(budget=1200),
    "an averaged buffer": Run(averaged=BUFFERS),
    "an averaged buffer amid the parameters, mixed": Run(averaged=BUFFERS, fragments=1, alpha=0.25),
    "an averaged buffer in bfloat16": Run(averaged=BUFFERS, dtype="bfloat16"),
}


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("name", RUNS)
def test_other_runs_equal_the_reference(name: str, transport: str, tmp_path: Path) -> None:
    results = RUNS[name].check(transport, tmp_path)
    assert len({result.digest for result in results}) == len(results) >= 4


def test_a_slow_island_of_two_ranks_equals_the_reference(tmp_path: Path) -> None:
    assert len(Run(ranks=2).check("gloo", tmp_path)) == 16


@pytest.mark.parametrize("kernels", [by_torch, by_loops])
def test_both_kinds_of_kernels_equal_the_reference(
    kernels, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kernels(monkeypatch)
    assert len(Run().check("hub", tmp_path)) == 16


@pytest.mark.real_processes
def test_islands_with_other_vector_instructions_equal_the_reference(tmp_path: Path) -> None:
    environments = {0: {"ATEN_CPU_CAPABILITY": "default"}, 1: {"ATEN_CPU_CAPABILITY": "avx2"}}
    assert len(Run(strides=(1, 2.5), width=100).check("gloo", tmp_path, environments)) == 16
    cpus = [json.loads((tmp_path / "golden" / f"island-{i}" / "cpu.json").read_text()) for i in (0, 1)]
    assert cpus[0]["fused"] != cpus[1]["fused"], "both compute alike, so equal bits say nothing"


EVEN = Run(strides=(1, 1, 1))
MIXED = replace(EVEN, alpha=0.25)
BUDGET = replace(EVEN, budget=1200)
PACED = Run()
AVERAGED = replace(EVEN, averaged=BUFFERS)
REBASE = "values.sub_(before.to(held.dtype)).add_(base)"
FADE = "fade = min(1.0, (1 - done) / fade_ratio)"

FAULTS = [
    Fault("the rebase drops the overlap's steps", parameters, REBASE, "base", EVEN),
    Fault("the rebase rounds in another order", parameters, REBASE, "values.add_(base - before)", EVEN),
    Fault("the rebase mixes the present values", parameters, "base = before.float() * alpha", "base = held.float() * alpha",
          MIXED),
    Fault("the rebase keeps the sent steps in the count", loop_state, "-snapshot.steps, -snapshot.tokens", "0, 0", EVEN),
    Fault("an early send is applied early", diloco, "apply_at=loop.clock.due(slot) +", "apply_at=self.setup.trace.step +",
          PACED),
    Fault("a send comes too early", diloco, "would_delay(step, ", "would_delay(step + 4, ", PACED),
    Fault("a buffer is rebased like a parameter", parameters, "if shard.piece.spec.is_averaged:", "if False:", AVERAGED),
    Fault("no fade", adaptive, FADE, "fade = 1.0", EVEN),
    Fault("the fade ignores its setting", adaptive, FADE, "fade = min(1.0, (1 - done) / FADE)", EVEN),
    Fault("the fade is a slot late", slots, "self._way(self.slots - 1)", "self._way(self.slots)", EVEN),
    Fault("the fade spares the islands", adaptive, "(1 / self.weight - 1) * fade", "(1 / self.weight - 1)", EVEN),
    Fault("the fade spares the momentum", adaptive, "1 - momentum * fade", "1 - momentum", EVEN),
    Fault("the fade ignores the budget", base, "schedule.done(slot, spent)", "schedule.done(slot)", BUDGET),
    Fault("the lr does not fall beyond two islands", adaptive, "FULL_SUM = 2.0", "FULL_SUM = 3.0", EVEN),
    Fault("the lightest delta sets the step", adaptive, "cls(*max(zip(", "cls(*min(zip(", EVEN),
    Fault("weights by tokens", quorum, "math.sqrt(tokens) if", "float(tokens) if", EVEN),
    Fault("a fixed step's weights", outer_schema, '"adaptive" if outer.adaptive else merge.weight', "merge.weight", EVEN),
    Fault("weights by the batch alone", quorum, "math.sqrt(tokens) if", "math.sqrt(tokens * 8 / steps) if", PACED),
    Fault("skipped steps count as trained", streaming_loop, "loop.loss_guard.skip(reached - step)",
          "[loop.counters.count_step(0) for _ in range(reached - step)]", PACED),
    Fault("int4 rounds towards zero", integer, "scaled.round_()", "scaled.trunc_()", EVEN),
    Fault("int4 rounds its scale to the nearest", integer, ".add_(self._below).bitwise_and_", ".add_(0x7FFF).bitwise_and_",
          EVEN),
    Fault("int4 has a level less", integer, "Quantizer(size, block, 7,", "Quantizer(size, block, 6,", EVEN),
]  # fmt: skip


@pytest.mark.parametrize("run", dict.fromkeys(fault.case for fault in FAULTS))
def test_without_a_fault_the_comparison_passes(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    by_torch(monkeypatch)
    assert len(run.check("hub", tmp_path)) >= 8


@pytest.mark.release
@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_a_planted_fault_is_seen(fault: Fault[Run], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    by_torch(monkeypatch)  # whose code the faults are planted in
    plant(fault, monkeypatch)
    with pytest.raises(Mismatch):
        fault.case.check("hub", tmp_path)
