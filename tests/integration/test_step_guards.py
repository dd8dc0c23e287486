"""The guard's hooks in the real trainer, on each layout: the losses that it reads, and the steps that it skips."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from harness.events import events
from harness.ports import free_port
from tests.helpers import event_schema
from tests.helpers.checkpointed_island import on_ranks, several, train
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.island import step_checks
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.alerts import has_diverged
from torchtitan_diloco.observe.views.status import headline, run_status
from torchtitan_diloco.semi_sync.guard.loss import LossLevel
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.step_losses import StepLosses
from torchtitan_diloco.trainer import DiLoCoTrainer

HERE = "tests.integration.test_step_guards"
PIPELINE = {"parallelism.pipeline_parallel_degree": 2, "parallelism.pipeline_parallel_microbatch_size": 1}
LAYOUTS: dict[str, tuple[int, dict[str, Any]]] = {
    "single": (1, {"optimizer.implementation": "foreach"}),
    "accumulating": (2, {"training.global_batch_size": 4}),
    "pipeline": (2, {"batch": 2, "layers": 2, **PIPELINE}),
    "tensor": (2, {"parallelism.tensor_parallel_degree": 2}),
}
BAD_STEP = 10


def compared(*, folder: str, options: dict[str, Any]) -> dict[str, Any]:
    """Train with a comparison at every slot, and return what the guard has read."""
    seen: dict[str, list[Any]] = {"take": [], "compare": []}

    def recording(name: str) -> Any:
        method = getattr(StepLosses, name)
        return lambda *arguments: seen[name].append(method(*arguments)) or seen[name][-1]

    with (
        mock.patch.object(LossLevel, "has_risen", return_value=True),
        mock.patch.multiple(StepLosses, take=recording("take"), compare=recording("compare")),
    ):
        return on_ranks(folder=folder, steps=4, options=options | {"semi_sync.sync_every": 2}) | seen


def with_bad_step(*, folder: str, options: dict[str, Any]) -> dict[str, Any]:
    """Multiply one step's gradients, and return the steps that changed neither the weights nor the moments."""
    unchanged, passes, attempt = [], Trainer.forward_backward_step, DiLoCoTrainer._attempt

    def faulty(self: Any, **batch: Any) -> Any:
        loss = passes(self, **batch)
        for parameter in self.model_parts[0].parameters() if self.step == BAD_STEP else ():
            local_part(parameter.grad).mul_(100.0)
        return loss

    def watched(self: Any, batches: Any, step: int) -> None:
        state = lambda: [float(t.double().sum()) for t in self._setup.replica.tensors(moments=step > 1)]
        before = state()
        attempt(self, batches, step)
        unchanged.extend([step] if state() == before else [])

    with (
        mock.patch.object(Trainer, "forward_backward_step", faulty),
        mock.patch.object(DiLoCoTrainer, "_attempt", watched),
        mock.patch.object(step_checks, "MIN_HISTORY", BAD_STEP - 2),
    ):
        on_ranks(folder=folder, steps=12, options=options | {"semi_sync.guard.skip_bad_steps": True})
    return {"unchanged": unchanged}


@pytest.fixture(scope="module", params=LAYOUTS)
def folder(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder, (size, options) = tmp_path_factory.mktemp("guards"), LAYOUTS[request.param]
    cases = {
        "on": ("compared", {"semi_sync.guard.loss_rise": 9.0}),
        "off": ("compared", {"semi_sync.guard.loss_rise": 0.0}),
        "skip": ("with_bad_step", {}),
    }
    common = lambda name: {"size": size, "folder": str(folder / name / "island-0")}
    run_cases(
        folder,
        {
            name: common(name) | {"call": f"{HERE}:{call}", "options": options | more}
            for name, (call, more) in cases.items()
        },
    )
    return folder


def test_the_guard_reads_the_logged_losses(folder: Path) -> None:
    logged, seen = events(folder / "on" / "island-0", "inner"), facts(folder, "on")[0]
    taken = [step for steps in seen["take"] for step in steps]
    assert taken == [pytest.approx([event["loss"], event["lr"]], rel=1e-5) for event in logged]
    # The first step of each interval was trained from the anchor.
    assert [anchors[0] for _, anchors in seen["compare"]] == pytest.approx(
        [taken[0][0], taken[2][0]], rel=1e-5
    )
    assert all(sum(own) < sum(anchors) for own, anchors in seen["compare"])


def test_comparisons_change_neither_the_weights_nor_the_token_count(folder: Path) -> None:
    on, off = ([rank["weights"] for rank in facts(folder, name)] for name in ("on", "off"))
    assert on == off and facts(folder, "off")[0]["take"] == []
    assert len({events(folder / name / "island-0", "end")[0]["tokens"] for name in ("on", "off")}) == 1


def test_a_bad_step_changes_nothing_and_is_counted(folder: Path) -> None:
    assert all(rank["unchanged"] == [BAD_STEP] for rank in facts(folder, "skip"))
    assert event_schema.problems(events(folder / "skip" / "island-0", "skip")) == []
    status = run_status(RunFolder(folder / "skip").read())
    assert status["islands"][0]["skipped_steps"] == 1 and "1 bad steps skipped" in headline(status)


@pytest.mark.ci
def test_a_lone_island_keeps_its_model_when_its_next_job_has_100_times_the_rate(tmp_path: Path) -> None:
    constant, rates = {"lr_scheduler.min_lr_factor": 1.0}, []
    healthy = train(tmp_path, 16, **constant)
    with register_optimizer_step_pre_hook(
        lambda optimizer, *_: rates.append(optimizer.param_groups[0].get("lr"))
    ):
        faulty = train(tmp_path, 40, lr=1.0, **constant)
    assert faulty["weights"] == healthy["weights"]
    assert [rate for rate in rates if rate][19:22] == pytest.approx([1.0, 0.05, 0.1]), "it warms up"
    assert (
        events(tmp_path, "outlier")[0]["step"] == 36  # the rate's trial begins with 20 steps
        and event_schema.problems(events(tmp_path, "outlier")) == []
    )
    assert not any(event["committed"] for event in events(tmp_path, "round")[4:])
    assert events(tmp_path, "account")[-1]["counts"]["lost"]["rejected"] > 0


@pytest.mark.ci
def test_a_comparison_signals_progress_between_its_passes(tmp_path: Path) -> None:
    """The island's watchdog counts the polls of the drain flag, and the hub the calls of the transport."""
    signals, passes = [], Trainer.forward_backward_step

    def watched(self: Any, **batch: Any) -> Any:
        signals.append((self.drain.asked, keep_alive.call_count))
        return passes(self, **batch)

    with (
        mock.patch.object(LossLevel, "has_risen", return_value=True),
        mock.patch.object(Trainer, "forward_backward_step", watched),
        mock.patch.object(DiLoCo, "keep_alive", autospec=True, side_effect=DiLoCo.keep_alive) as keep_alive,
    ):
        train(tmp_path, 4)
    polls, calls = zip(*signals, strict=True)
    assert len(set(polls)) == len(polls) == 8 and len(set(calls[3:])) == 5
    (comparison,) = events(tmp_path, "comparison")
    assert event_schema.problems([comparison]) == [] and comparison["seconds"] > 0


def on_corpus(corpus: Path) -> dict[str, Any]:
    return {
        "vocab": 2048,
        "seq_len": 64,
        "dataloader": CorpusDataLoader.Config(sources=[DataSource(path=str(corpus))]),
        "tokenizer": HuggingFaceTokenizer.Config(),
        "hf_assets_path": str(resolve("bundled:bpe2048")),
        "lr_scheduler.min_lr_factor": 1.0,
    }


def with_jump(folder: Path, corpus: Path, lr: float, jump: int) -> list[int]:
    """Train with 100 times ``lr`` from step ``jump`` on. Return the steps of the merged deltas."""
    with mock.patch.object(
        DiLoCo, "lr_scale", lambda self: 100.0 if self.setup.trace.step >= jump - 1 else 1.0
    ):
        train(folder, jump + 8, lr=lr, interval=1000, dim=32, batch=2, **on_corpus(corpus))
    return [event["local_steps"] for event in events(folder, "round") if event["committed"]]


def test_a_slot_waits_for_the_damage_of_its_last_step(tmp_path: Path, corpus: Path) -> None:
    """This small model fits the batch of its ruinous step, so only the next steps show the damage."""
    assert with_jump(tmp_path, corpus, 2e-3, jump=100) == [4] * 24
    assert 100 < events(tmp_path, "outlier")[0]["step"] <= 104


def test_a_healthy_jump_of_the_rate_loses_no_step(tmp_path: Path, corpus: Path) -> None:
    assert with_jump(tmp_path, corpus, 2e-5, jump=8) == [4, 6, 2, 4] and events(tmp_path, "outlier") == []
    assert events(tmp_path, "account")[-1]["counts"]["lost"] == {}


@pytest.mark.parametrize("fragments, every, batch", [(1, 20, 8), (2, 10, 1)])
def test_a_young_model_is_safe_from_a_job_at_100_times_the_rate(tmp_path, corpus, fragments, every, batch):
    """The island's own loss is below the young anchors', but one outer step would raise theirs from 8 to over 10."""
    step = DiLoCoTrainer.train_step

    def stopping(self: DiLoCoTrainer, batches: Any) -> None:
        step(self, batches)
        if self.step in (20, 85):
            self.drain.request("walltime")

    for lr in (1e-3, 1e-1):
        options = on_corpus(corpus) | {"semi_sync.sync_every": every, "semi_sync.fragments": fragments}
        with mock.patch.object(DiLoCoTrainer, "train_step", stopping):
            train(tmp_path, 400, lr=lr, interval=1000, dim=64, batch=batch, **options)
    assert [event["step"] for event in events(tmp_path, "round") if event["committed"]][-1] == 20
    assert "outer steps could raise" in events(tmp_path, "outlier")[0]["message"]


def waiting_over_gloo(**case: Any) -> dict[str, Any]:
    """Train ``several`` islands. The rate of island 0 jumps to its usual value in the last step before a slot."""

    def scale(self: DiLoCo) -> float:
        return 0.01 if self.setup.island == 0 and self.setup.trace.step < 7 else 1.0

    with mock.patch.object(DiLoCo, "lr_scale", scale):
        return several(**case)


def test_an_island_of_two_ranks_waits_over_gloo_and_loses_no_step(tmp_path: Path, corpus: Path) -> None:
    run, ranks = tmp_path / "run", [2, 1]
    case = {"call": f"{HERE}:waiting_over_gloo", "size": sum(ranks), "ranks": ranks, "steps": 16}
    case |= {"folder": str(run), "corpus": str(corpus), "ports": [free_port() for _ in ranks]}
    with LighthouseProcess(tmp_path, **PATIENT) as lighthouse:
        run_cases(tmp_path, {"wait": case | {"lighthouse": lighthouse.address}})
    assert len({rank["weights"] for rank in facts(tmp_path, "wait")} - {None}) == 1
    for island, steps in enumerate([[4, 6, 2, 4], [4, 4, 4, 4]]):
        folder = run / f"island-{island}"
        assert [event.get("local_steps", 0) for event in events(folder, "round")] == steps
        assert events(folder, "outlier") == [] and events(folder, "account")[-1]["counts"]["lost"] == {}
    assert audit_run([run]).problems == []


def test_a_run_that_explodes_from_its_first_step_has_diverged(tmp_path: Path) -> None:
    train(tmp_path / "island-0", 12, lr=30.0)
    assert has_diverged(RunFolder(tmp_path).read())
