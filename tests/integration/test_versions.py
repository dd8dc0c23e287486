"""TorchTitan 0.3 and a later version resume each other's checkpoints and train one run together. Runs on the later one."""

import json
import os
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from harness.real_run import HandStarted, write_config
from tests.helpers import held_out_run
from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.timeouts import until
from tests.unit.compat.scenario import hub
from torchtitan_diloco.util.versions import INSTALL_03, INSTALL_04, TITAN_03

OLD, NEW = os.environ.get("DILOCO_PYTHON_03", ""), sys.executable

pytestmark = pytest.mark.skipif(
    TITAN_03 or not OLD,
    reason="needs TorchTitan 0.4 or 0.5 here, and the Python of an environment with 0.3 in DILOCO_PYTHON_03",
)

SMALL = "model.dim=32 model.n_heads=4 model.n_kv_heads=2 model.head_dim=8 model.ffn_dim=48"
MUON = "optimizer.name=Muon"
FSDP = "training.local_batch_size=1"
TP = "parallelism.tensor_parallel_degree=2"
PP = "parallelism.pipeline_parallel_degree=2"
EP = f"{FSDP} parallelism.expert_parallel_degree=2"
CP = "parallelism.context_parallel_degree=2"
ASYNC = "checkpoint.async_mode=async"


def train(python: str, runs: dict[Path, tuple[int, str]], call: str = "train") -> dict[Path, list[float]]:
    """Train each run on (ranks, settings) and return its losses."""
    folder = next(iter(runs)).parent
    cases = {
        run.name: {
            "call": f"tests.helpers.held_out_run:{call}",
            "size": ranks,
            "run": str(run),
            "overrides": [
                f"--{word}" for word in f"job.name={run.name} checkpoint.interval=2 {settings}".split()
            ],
        }
        for run, (ranks, settings) in runs.items()
    }
    with mock.patch.object(sys, "executable", python):
        run_cases(folder, cases)
    return {run: [loss for loss, _ in facts(folder, run.name)[0]["logged"]] for run in runs}


# Experts and Muon compute in bfloat16, whose rounding depends on the kernel and the sharding.
@pytest.mark.parametrize(
    "model, settings, layouts, tolerance",
    [
        pytest.param(
            "llama3",
            SMALL,
            [(2, f"{FSDP} {ASYNC}"), (2, TP), (2, PP)],
            1e-4,
            marks=pytest.mark.ci,
            id="llama3",
        ),
        pytest.param(
            "qwen3",
            f"{SMALL} optimizer.name=Adam activation_checkpoint.mode=selective semi_sync.optimizer_state.exp_avg=1",
            [
                (4, f"{FSDP} {TP}"),
                (2, f"{FSDP} parallelism.data_parallel_replicate_degree=2"),
                (2, f"{TP} parallelism.enable_sequence_parallel=false"),
            ],
            1e-4,
            id="qwen3",
        ),
        pytest.param("llama3", SMALL, [(2, CP)], 1e-4, id="context-parallel"),
        pytest.param("llama3", f"{SMALL} {MUON}", [(2, FSDP), (2, TP)], 1e-3, id="muon"),
        pytest.param(
            "qwen3", "model.flavor=debugmodel_moe model.n_layers=1", [(2, EP)], 1e-3, id="qwen3-moe"
        ),
        pytest.param(
            "deepseek_v3",
            "activation_checkpoint.mode=selective",
            [(1, ""), (2, f"{EP} {ASYNC}")],
            1e-3,
            id="deepseek_v3",
        ),
        # This model's loss spikes at step 3. The guard compares there only in a new job, and would delay that sync.
        pytest.param(
            "gpt_oss", "model.n_layers=1 semi_sync.guard.mode=warn", [(1, ""), (2, FSDP)], 1e-4, id="gpt_oss"
        ),
    ],
)
def test_a_run_moves_to_the_later_version_and_back_with_the_same_losses(
    model: str, settings: str, layouts: list[tuple[int, str]], tolerance: float, tmp_path: Path
) -> None:
    run = held_out_run.write_run(
        tmp_path / "run", model=model, layers=2, semi_sync='method = "diloco", sync_every = 2, fragments = 2'
    )
    settings += " checkpoint.keep_latest_k=0"
    # gpt_oss would compute everything in bfloat16, where the versions' losses differ by about 1%.
    call = "train_in_float32" if model == "gpt_oss" else "train"
    expected = train(OLD, {run: (1, settings)}, call)[run]
    copies = {
        shutil.copytree(run, tmp_path / f"copy-{i}"): (ranks, f"{settings} {layout} checkpoint.load_step=2")
        for i, (ranks, layout) in enumerate(layouts)
    }
    for copy, losses in train(NEW, copies, call).items():
        assert losses == pytest.approx(expected[2:], abs=tolerance), copies[copy]
        assert held_out_run.validations(copy) == pytest.approx(held_out_run.validations(run), abs=tolerance)
    for copy, losses in train(
        OLD, dict.fromkeys(copies, (1, f"{settings} checkpoint.load_step=4")), call
    ).items():
        assert losses == pytest.approx(expected[4:], abs=tolerance), copies[copy]


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param("semi_sync.fragments=2 semi_sync.overlap=1", marks=pytest.mark.ci, id="streaming"),
        pytest.param(
            # Without a pace, the first island can finish while the second still fetches its initial weights.
            "semi_sync.fragments=2 semi_sync.method=decoupled semi_sync.decoupled.quorum=2 debug.pace_step_seconds=0.5",
            marks=pytest.mark.ci,
            id="decoupled",
        ),
        pytest.param("semi_sync.method=local_sgd", id="local_sgd"),
    ],
)
def test_islands_of_both_versions_finish_with_equal_digests(
    settings: str, tmp_path: Path, corpus: Path
) -> None:
    config = write_config(tmp_path, corpus)
    with ExitStack() as stack:
        url = stack.enter_context(hub("trial"))
        words = [
            f"--{word}"
            for word in f"{SMALL} {settings} optimizer.lr=0.01 transport.kind=hub transport.urls={url}".split()
        ]
        islands = []
        for island, python in enumerate((OLD, NEW)):
            with mock.patch.object(sys, "executable", python):
                islands.append(HandStarted(tmp_path, config, "--island.id", str(island), *words))
            stack.callback(islands[-1].stop)
        for run in islands:
            assert run.end(300) == 0, run.output[-4000:]
    assert max(run.common_digests()) == max(run.digests(0)) == max(run.digests(1)) >= 3
    for island in (0, 1):
        assert run.state(island)["state"] == "done"
        assert [0, 1] in [event["participants"] for event in run.events(island, "round")]
        first, *_, last = (event["loss"] for event in run.events(island, "inner"))
        assert last < first - 0.5


def test_method_sync_refuses_islands_of_both_versions(tmp_path: Path, corpus: Path) -> None:
    config = write_config(tmp_path, corpus)
    with ExitStack() as stack:
        address = stack.enter_context(LighthouseProcess(tmp_path)).address
        words = [
            f"--{word}" for word in f"{SMALL} semi_sync.method=sync lighthouse.address={address}".split()
        ]
        islands = []
        for island, python in enumerate((OLD, NEW)):
            with mock.patch.object(sys, "executable", python):
                islands.append(HandStarted(tmp_path, config, "--island.id", str(island), *words))
            stack.callback(islands[-1].stop)
        until(lambda: any(run.process.poll() for run in islands), "a refusal", 200)
        assert any("install the same TorchTitan" in run.output for run in islands)
        assert not any(run.events(island, "inner") for island, run in enumerate(islands))


@pytest.mark.parametrize(
    "model, settings, forms",
    [
        pytest.param("llama3", SMALL, ("safetensors", "hf"), id="llama3"),
        pytest.param("gpt_oss", "", ("safetensors",), id="gpt_oss"),
    ],
)
def test_both_versions_export_the_same_tensors(
    model: str, settings: str, forms: tuple[str, ...], tmp_path: Path
) -> None:
    run = held_out_run.write_run(tmp_path / "run", model=model)
    file, shape = run / "config.toml", "".join(f"{word[6:]}, " for word in settings.split())
    file.write_text(file.read_text().replace("model = {", "model = {" + shape))
    untrained = train(NEW, {run: (1, "training.steps=4")})[run][0]
    for name, python in (("old", OLD), ("new", NEW)):
        cases = {
            form: {
                "call": "tests.helpers.held_out_run:export",
                "size": 1,
                "run": str(run),
                "to": str(tmp_path / name / form),
                "form": form,
            }
            for form in ("dcp", *forms)
        }
        (tmp_path / name).mkdir()
        with mock.patch.object(sys, "executable", python):
            run_cases(tmp_path, cases)
        assert [facts(tmp_path, form) for form in cases] == [[0]] * len(cases)

    def tensors(folder: Path) -> dict[str, torch.Tensor]:
        if folder.name != "dcp":
            return load_file(folder / "model-00001-of-00001.safetensors")
        dcp_to_torch_save(folder, tmp_path / "converted.pt")
        return torch.load(tmp_path / "converted.pt")

    for form in cases:
        old, new = (tensors(tmp_path / name / form) for name in ("old", "new"))
        torch.testing.assert_close(new, old, rtol=0, atol=0)
    # 0.3 and its older PyTorch start from what the later version exported.
    start = f"checkpoint.initial_load_path={tmp_path}/new/dcp job.name=warm training.steps=1"
    assert train(OLD, {run: (1, start)})[run][0] < untrained - 0.05  # on the same batch


@pytest.mark.parametrize(
    "first, second, install", [(OLD, NEW, INSTALL_03), (NEW, OLD, INSTALL_04)], ids=["upgrade", "downgrade"]
)
def test_the_position_of_the_other_versions_loader_is_refused(
    first: str, second: str, install: str, tmp_path: Path
) -> None:
    run = held_out_run.write_run(tmp_path / "run")
    (tmp_path / "text").mkdir()
    (tmp_path / "text/data.jsonl").write_text(
        "".join(json.dumps({"text": f"And he had {i} sons."}) + "\n" for i in range(40))
    )
    settings = f"{SMALL} data.sources=[] data.held_out=0 validation.enable=false training.dataset_path={tmp_path}/text"
    train(first, {run: (1, settings)})
    with pytest.raises(AssertionError, match=r"UserError.*training\.dataset: only TorchTitan") as refused:
        train(second, {run: (1, f"{settings} checkpoint.load_step=4")})
    assert install in str(refused.value)
    remedy = "checkpoint.load_step=4 checkpoint.exclude_from_loading=dataloader"
    assert len(train(second, {run: (1, f"{settings} {remedy}")})[run]) == 3
