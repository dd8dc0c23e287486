"""A run continues the checkpoints of the real TorchTitan 0.2.2, with the same loss and the same next update."""

import os
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

from harness.events import events
from harness.real_run import local_run
from tests.helpers import forked_ranks, islands, tiny, titan_02
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.checkpoint.initial_tensors import dcp_headers, name_after_02
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.export.model import BlankModel

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

WEIGHTS_ONLY = "--checkpoint.initial_load_model_only=true"


def read(folder: Path, names) -> dict[str, torch.Tensor]:
    headers = dcp_headers(str(folder))
    tensors = {name: torch.empty(headers[name].shape) for name in names}
    dcp.load(tensors, checkpoint_id=folder, no_dist=True)
    return tensors


def update_error(folder: Path, run: str) -> float:
    """Return the largest difference between our weights after step 6 and TorchTitan 0.2's."""
    last = folder / run / "step-6"
    theirs = read(last, dcp_headers(str(last)))
    ours = read(folder / "outputs/trial/island-0/checkpoint/step-6", map(name_after_02, theirs))
    return max(float((ours[name_after_02(name)] - tensor).abs().max()) for name, tensor in theirs.items())


def require_same_step(folder: Path, run: str, result: dict) -> None:
    recorded = titan_02.recorded(folder, run)
    (step,) = result["logged"]
    error = update_error(folder, run)
    print(
        f"loss and gradient norm {step}, recorded {recorded['loss'], recorded['grad_norm']}, weights {error}"
    )
    assert step == pytest.approx([recorded["loss"], recorded["grad_norm"]], rel=1e-5)
    assert error < 1e-6  # the learning rate is 7.5e-3


def train(folder: Path, run: str, *overrides: str) -> dict:
    with tiny.single_rank(), islands.signals_kept():
        return titan_02.train(folder=str(folder), run=run, overrides=list(overrides))


def validate(file: Path, *overrides: str) -> str:
    return "\n".join(finding.line for finding in findings.check(load_config(file, list(overrides))))


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "run",
    [
        pytest.param("llama3-2", marks=pytest.mark.ci),
        pytest.param("qwen3-1", marks=pytest.mark.ci),
        pytest.param("llama3-1", marks=pytest.mark.slow),
        pytest.param("qwen3-2", marks=pytest.mark.slow),
    ],
)
def test_the_next_step_has_the_same_loss_and_update(tmp_path, run):
    said = validate(titan_02.write_run(tmp_path, run))
    assert "error" not in said
    assert "takes over the weights and the optimizer's state and the step" in said
    assert "they are read from the beginning" in said
    require_same_step(tmp_path, run, train(tmp_path, run))
    (start,) = events(tmp_path / "outputs/trial/island-0", "branch")
    assert start["step"] == 5


@pytest.mark.ci
def test_the_lost_data_position_stops_the_job_unless_the_data_may_begin_again(tmp_path):
    titan_02.write_run(tmp_path, "llama3-2")
    with pytest.raises(UserError, match=r"cannot continue after the batches.*exclude_from_loading"):
        train(tmp_path, "llama3-2", "--checkpoint.exclude_from_loading=[]")


@pytest.mark.slow
@pytest.mark.parametrize(
    "run, ranks, flags",
    [
        ("llama3-1", 2, "--training.local_batch_size=2 --activation_checkpoint.mode=full"),
        ("qwen3-2", 4, "--training.local_batch_size=1"),
        ("qwen3-1", 4, "--training.local_batch_size=1 --parallelism.data_parallel_replicate_degree=2"),
        ("llama3-2", 4, "--training.local_batch_size=2 --parallelism.tensor_parallel_degree=2"),
        (
            "llama3-2",
            2,
            "--parallelism.pipeline_parallel_degree=2 --parallelism.pipeline_parallel_schedule=GPipe",
        ),
    ],
    ids=["fsdp", "more ranks than heads", "hsdp", "fsdp and tp", "pp"],
)
def test_any_sharding_continues_any_other(tmp_path, run, ranks, flags):
    titan_02.write_run(tmp_path, run)
    case = {"folder": str(tmp_path), "run": run, "overrides": flags.split()}
    forked_ranks.run_cases(
        tmp_path, {"step": {"size": ranks, "call": "tests.helpers.titan_02:train", **case}}
    )
    require_same_step(tmp_path, run, forked_ranks.facts(tmp_path, "step")[-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    "flag", ["--checkpoint.exclude_from_loading=dataloader,optimizer,lr_scheduler", "--optimizer.name=Muon"]
)
def test_without_the_moments_only_the_loss_is_the_same(tmp_path, flag):
    titan_02.write_run(tmp_path, "llama3-2")
    ((loss, _),) = train(tmp_path, "llama3-2", flag)["logged"]
    assert loss == pytest.approx(titan_02.recorded(tmp_path, "llama3-2")["loss"], rel=1e-5)
    assert update_error(tmp_path, "llama3-2") > 1e-3


@pytest.mark.slow
def test_the_weights_alone_start_a_run_at_step_0(tmp_path):
    titan_02.write_run(tmp_path, "qwen3-2")
    losses = train(tmp_path, "qwen3-2", WEIGHTS_ONLY)["logged"]
    assert len(losses) == 6
    assert losses[0][0] == pytest.approx(titan_02.recorded(tmp_path, "qwen3-2")["loss"], rel=1e-5)


@pytest.mark.slow
def test_the_first_layers_keep_their_moments_beside_a_frozen_embedding(tmp_path):
    flags = ("--model.n_layers=1", "--model.freeze=tok_embeddings")
    assert "only the first 1 of 2 layers" in validate(titan_02.write_run(tmp_path, "llama3-1"), *flags)
    train(tmp_path, "llama3-1", *flags)
    key = "optimizer.state.layers.0.attention.qkv_linear.wqkv.weight.step"
    assert read(tmp_path / "outputs/trial/island-0/checkpoint/step-6", [key])[key] == 6


@pytest.mark.slow
def test_two_islands_train_it_further(tmp_path):
    file = titan_02.write_run(tmp_path, "llama3-2")
    flags = "--semi_sync.method diloco --semi_sync.num_islands 2 --semi_sync.sync_every 5 --training.steps 20"
    with local_run(tmp_path, file, *flags.split(), "--ranks", "2,1") as run:
        assert run.end() == 0, run.errors
    assert len(run.common_digests()) == 3
    before = titan_02.recorded(tmp_path, "llama3-2")["loss"]
    for island in (0, 1):
        steps = run.events(island, "inner")
        print(f"island {island}: from {before} to {steps[-1]['loss']}")
        assert [event["step"] for event in steps] == list(range(6, 21))
        assert steps[-1]["loss"] < 0.8 * before


@pytest.mark.parametrize(
    "flag, says",
    [
        ("--model.name=qwen3", 'holds a llama3 model of TorchTitan 0.2; set model.name = "llama3"'),
        ("--model.n_kv_heads=4", "layers.0.attention.wk.weight has the shape [8, 16] in"),
        ("--model.n_layers=3", "lacks layers.2."),
        ("--checkpoint.initial_load_path={}/llama3-2/step-6", "holds the model only"),
        ("--checkpoint.initial_load_path={}/llama3-2", "it holds checkpoints: give one of them"),
    ],
)
def test_validate_refuses_what_the_job_would(tmp_path, flag, says):
    said = validate(titan_02.write_run(tmp_path, "llama3-2"), flag.format(tmp_path))
    assert said.startswith("error: checkpoint.initial_load_path: ")
    assert says in said.splitlines()[0]


@pytest.mark.parametrize(
    "damage, says", [(os.remove, "is missing"), (lambda f: os.truncate(f, 9), "is damaged")]
)
def test_validate_names_the_file_that_a_copy_has_lost(tmp_path, damage, says):
    file = titan_02.write_run(tmp_path, "qwen3-2")
    damage(tmp_path / "qwen3-2/step-5/__1_0.distcp")
    assert f"error: checkpoint.initial_load_path: {tmp_path}/qwen3-2/step-5/__1_0.distcp {says}" in validate(
        file
    )


@pytest.mark.parametrize(
    "family, name",
    [("deepseek_v3", "attention.wkv_a.weight"), ("gpt_oss", "attention.sinks"), ("llama4", "moe.experts.w1")],
)
def test_other_families_are_refused_by_name(tmp_path, family, name):
    file = titan_02.write_run(tmp_path, "llama3-1")
    tensors = {
        key: torch.ones(1) for key in ("output.weight", "layers.1.moe.expert_bias", f"layers.0.{name}")
    }
    dcp.save(tensors, checkpoint_id=tmp_path / "other", no_dist=True)
    said = validate(file, WEIGHTS_ONLY, f"--checkpoint.initial_load_path={tmp_path}/other")
    assert f"holds a {family} model of TorchTitan 0.2, and only llama3 and qwen3 can be read" in said


def test_the_experts_of_qwen3_have_a_place():
    config = RunConfig()
    config.model.name = "qwen3"
    config.model.flavor = "debugmodel_moe"
    config.model.n_layers = 1
    model = BlankModel(config)
    stored = ("experts.w1", "experts.w2", "experts.w3", "expert_bias", "router.gate.weight")
    wanted = {name for name in model.stored(model.blank) if ".moe." in name}
    assert {name_after_02(f"layers.0.moe.{name}") for name in stored} == wanted


@pytest.mark.slow
def test_a_tied_model_refuses_an_output_layer_that_was_trained_apart(tmp_path):
    titan_02.write_run(tmp_path, "llama3-1")
    with pytest.raises(UserError, match=r"output.weight in .* differs from tok_embeddings.weight"):
        train(tmp_path, "llama3-1", "--model.tie_embeddings=true")
