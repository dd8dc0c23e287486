"""Whole runs on an accelerator, with FSDP2 and bfloat16."""

import signal
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors.torch import load_file

from tests.helpers.device_runs import EXPERTS, MUON, command, saved_loss
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import EXIT_RESUMABLE
from torchtitan_diloco.island.accelerator import VISIBLE
from torchtitan_diloco.workflows.run.selftest import checks
from torchtitan_diloco.workflows.run.selftest.checks import (
    ALONE,
    METHODS,
    PACED,
    Options,
    Suite,
    require_learning,
)
from torchtitan_diloco.workflows.run.selftest.trial import Trial, own_settings

QUICKSTART = Path(__file__).parents[3] / "train_configs/quickstart.toml"
SHORT = {"training.steps": 12}
PINNED = {"checkpoint.async_mode": "async_with_pinned_mem"}
LAYOUTS = {
    "gateways": {
        "island.gateways": 2,
        "semi_sync.codec.wire": "int8",
        "semi_sync.optimizer_state.exp_avg": 1,
    },
    "hsdp": {"ranks": 4, "parallelism.data_parallel_replicate_degree": 2, **PINNED},
    "tensor": {"parallelism.tensor_parallel_degree": 2, "loss.z_loss": 1e-4, **MUON, **PINNED},
    "pipeline": {
        "parallelism.pipeline_parallel_degree": 2,
        "training.local_batch_size": 2,
    },
    "experts": {
        "parallelism.expert_parallel_degree": 2,
        **EXPERTS,
        **MUON,
        **PINNED,
    },
    "offload": {"training.enable_cpu_offload": True, **MUON, **PINNED},
}


def one_island(suite: Suite, name: str, options: Options) -> Trial:
    options = {"islands": 1, "ranks": 2, **SHORT, **options}
    if suite.gpus < options["ranks"]:
        pytest.skip(f"needs {options['ranks']} GPUs")
    return suite.trial(name, options)


def test_two_islands_average_gradients_each_on_its_own_device(suite: Suite) -> None:
    trial = suite.trial("smoke-sync", METHODS["sync"] | SHORT | {"ranks": 1}).run()
    require_learning(trial)
    assert len(trial.joint_rounds(0)) == 3 and "retrying" not in trial.island_logs()
    if "simulator" in suite.environment.get("PYTHONPATH", ""):
        assert all(f"simulated devices: {island}\n" in trial.island_logs(island) for island in (0, 1))


def test_a_sharded_island_streams_fragments_and_saves_through_pinned_memory(suite: Suite) -> None:
    trial = one_island(suite, "smoke-streaming", checks.STREAMING | PINNED).run()
    require_learning(trial)
    assert [event["step"] for event in trial.events(0, "checkpoint")] == [8, 12]
    assert {event["committed"] for event in trial.events(0, "round")} == {True}


@pytest.mark.gpu
@pytest.mark.parametrize("name", [name for name in checks.CHECKS if name != checks.FABRIC])
def test_each_check_of_selftest_passes(suite: Suite, name: str) -> None:
    try:
        print(checks.CHECKS[name](suite))  # raises CheckFailed
    except checks.Skipped as reason:
        pytest.skip(str(reason))


@pytest.mark.parametrize("method", ["sync-nccl", "decoupled"])
def test_a_killed_island_heals(suite: Suite, method: str) -> None:
    if suite.gpus < 2:
        pytest.skip("needs 2 GPUs")
    # With `sync`, the island's first step then follows its peer's validation.
    assert "rejoined" in checks.rejoin(suite, method, {"validation.freq": 1} if method == "sync-nccl" else {})


@pytest.mark.parametrize("devices", [pytest.param(1, marks=pytest.mark.gpu), 8])
def test_the_quickstart_runs_on_one_device_and_on_several(suite: Suite, devices: int) -> None:
    variables = [name for name in VISIBLE if name in suite.environment]
    visible = {name: ",".join(suite.environment[name].split(",")[:devices]) for name in variables}
    options = {"islands": 2, "ranks": 1, "training.steps": 20, "job.dump_folder": "."}
    trial = replace(suite.trial(f"quickstart-{devices}", options, visible), config=QUICKSTART).run()
    require_learning(trial)
    assert len(trial.joint_rounds(0)) == 2
    assert ("islands share GPUs" in trial.log.read_text()) == (min(devices, suite.gpus) == 1)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_learns_and_saves_the_model_that_it_validated(suite: Suite, layout: str) -> None:
    trial = one_island(suite, layout, LAYOUTS[layout]).run()
    require_learning(trial)
    assert saved_loss(trial, 8) == pytest.approx(trial.losses("validation")[8], abs=0.01)


@pytest.mark.parametrize("mode", ["disabled", "async", "async_with_pinned_mem"])
def test_each_save_mode_stores_current_weights_and_survives_a_job_wide_sigterm(
    suite: Suite, mode: str
) -> None:
    saving = {
        "checkpoint.async_mode": mode,
        "checkpoint.interval": 2,
        "checkpoint.keep_latest_k": 0,
        "validation.freq": 2,
    }
    trial = one_island(
        suite, mode, ALONE | PACED | saving | {"training.steps": 10_000, "model.n_kv_heads": 1}
    )
    with trial.running():
        trial.wait_for(lambda: any(e["step"] == 4 for e in trial.events(0, "validation")), "two saves")
        trial.signal_ranks(0, signal.SIGTERM)
        trial.wait_for_exit(EXIT_RESUMABLE)
    assert trial.events(0, "checkpoint")[-1]["step"] == max(trial.losses())
    assert saved_loss(trial, 4) == pytest.approx(trial.losses("validation")[4], abs=0.01)


def test_an_island_saves_before_its_walltime_ends(suite: Suite) -> None:
    limit = {"walltime.minutes": 10, "walltime.margin_s": 555, "training.steps": 10_000}
    trial = one_island(suite, "walltime", PINNED | PACED | limit)
    with trial.running():
        trial.wait_for_exit(EXIT_RESUMABLE)
    assert trial.events(0, "drain")[0]["deadline"]
    assert trial.events(0, "checkpoint")[-1]["step"] == max(trial.losses())


def test_sharded_weights_pass_through_the_hugging_face_format(suite: Suite) -> None:
    options = ALONE | {"model.n_kv_heads": 1}
    trained = one_island(suite, "exported", options).run()
    exported = suite.workspace / "hf"
    command(trained, "export", f"--output={exported}", "--format=hf")
    for key in ("initial_load_in_hf", "last_save_in_hf", "last_save_model_only"):
        options[f"checkpoint.{key}"] = True
    options |= {"checkpoint.initial_load_path": exported, "optimizer.lr": 1e-30, "training.steps": 2}
    again = one_island(suite, "imported", options).run()
    assert again.held_out_loss == pytest.approx(trained.held_out_loss, abs=1e-3)
    before, after = (
        {
            name: tensor
            for file in folder.glob("model*.safetensors")
            for name, tensor in load_file(file).items()
        }
        for folder in (exported, again.folder / "island-0/checkpoint/step-2")
    )
    assert before and all(tensor.equal(after[name]) for name, tensor in before.items())


def test_selftest_learns_with_the_users_graphs_and_optimizer(suite: Suite, tmp_path: Path) -> None:
    settings = {"training.disable_cuda_graphs": False, "optimizer.name": "Muon", "training.dtype": "bfloat16"}
    own = replace(suite, workspace=tmp_path, settings=settings)
    print(checks.learning(own))
    if "simulator" in suite.environment.get("PYTHONPATH", ""):  # ROCm has no graphs
        assert "Recorded CUDA graph" in own.trial("learning", {}).island_logs()


def test_selftest_passes_with_the_batch_and_the_tied_embeddings_of_the_first_run(
    suite: Suite, tmp_path: Path
) -> None:
    run = load_config(QUICKSTART.with_name("llama3_150m.toml"), ["--compile.enable=false"])
    own = replace(suite, workspace=tmp_path, settings=own_settings(run.config, run.written))
    assert "of the CPU run" in checks.method(own, "diloco")
    assert "kept learning" in checks.learning(own)
