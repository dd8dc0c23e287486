"""Each layout of a Hugging Face folder is loaded with the loss that transformers gets, or refused before the job."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file

from harness.events import events
from tests.helpers import forked_ranks, islands, round_trip, tiny
from tests.helpers.held_out_run import train
from tests.helpers.timeouts import HANG_S
from tests.helpers.weight_folders import write_zeros
from torchtitan_diloco import cli
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.checkpoint.initial_tensors import (
    INDEX_FILE,
    SINGLE_FILE,
    Wanted,
    match_safetensors,
    unquantized_release,
)
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.preflight.paths import place_probes
from torchtitan_diloco.workflows.check.preflight.rows import look
from torchtitan_diloco.workflows.check.warm_start import hf_tensors, titan_tensors
from torchtitan_diloco.workflows.export.model import BlankModel
from torchtitan_diloco.workflows.init import model as starting
from torchtitan_diloco.workflows.plan.model_size import known_shape

SIZES = {
    "vocab_size": 2048, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 1, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 8, "max_position_embeddings": 256,
    "initializer_range": 0.3,  # large weights make the loss sensitive to each tensor
}  # fmt: skip
EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
SHARD = "model-00002-of-00003.safetensors"
LFS_POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 565000\n"

Tensors = dict[str, torch.Tensor]


def save(folder, *, kind="llama", seed=0, tied=False, dtype=torch.float32, sharded=False, base=False) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZES, tie_word_embeddings=tied))
    (model.model if base else model).to(dtype).save_pretrained(
        folder, max_shard_size="270KB" if sharded else "1GB"
    )


def rewrite(folder: Path, change: Callable[[Tensors], Tensors]) -> None:
    save_file(change(load_file(folder / SINGLE_FILE)), folder / SINGLE_FILE, metadata={"format": "pt"})


def set_fields(folder: Path, **fields) -> None:
    file = folder / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | fields))


def add_stale(folder: Path, *names: str) -> None:
    """Add the tensors of another model under each of the names."""
    save(folder.parent / "stale", seed=1)
    for name in names:
        shutil.copy(folder.parent / "stale" / SINGLE_FILE, folder / name)


def stale_shards(folder):
    save(folder, sharded=True)
    add_stale(folder, *(f"{name}.safetensors" for name in ("a", "consolidated", "model-00001-of-00001", "z")))


def single_file_beside_an_index(folder):
    save(folder, sharded=True)
    add_stale(folder, SINGLE_FILE)


def file_named_by_the_config(folder):
    save(folder)
    add_stale(folder, "ema.safetensors")
    set_fields(folder, transformers_weights="ema.safetensors")


def tied_as_the_head(folder):
    save(folder, tied=True)
    rewrite(folder, lambda held: {HEAD if name == EMBEDDING else name: t for name, t in held.items()})


def tied_under_both_names(folder, offset=0):
    save(folder, kind="qwen3", tied=True, dtype=torch.bfloat16)
    rewrite(folder, lambda held: held | {HEAD: held[EMBEDDING] + offset})


def linked_as_in_the_hubs_cache(folder):
    save(folder, sharded=True)
    for number, file in enumerate(sorted(folder.glob("model*"))):
        file.symlink_to(file.rename(folder.parent / f"blob-{number}"))


def quantize(held: Tensors) -> Tensors:
    """Store each projection as Qwen3's and DeepSeek's FP8 releases do, with a scale for each block of 128 x 128."""
    stored = dict(held)
    for name, tensor in held.items():
        if "_proj" in name and name.endswith(".weight"):
            rows, columns = tensor.shape
            scales = (0.5 + torch.rand(-(-rows // 128), -(-columns // 128))) * tensor.abs().max() / 200
            stored[name] = (tensor / per_element(scales, tensor)).to(torch.float8_e4m3fn)
            stored[f"{name}_scale_inv"] = scales
    return stored


def per_element(scales: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    return scales.repeat_interleave(128, 0).repeat_interleave(128, 1)[: like.shape[0], : like.shape[1]]


def fp8(folder):
    save(folder, kind="qwen3")
    rewrite(folder, quantize)
    set_fields(folder, quantization_config={"quant_method": "fp8", "weight_block_size": [128, 128]})


def packed_integers(folder):
    save(folder)
    name = "model.layers.0.mlp.up_proj."
    packed = {f"{name}qweight": torch.ones(4, 48, dtype=torch.int32)}
    rewrite(folder, lambda held: {key: t for key, t in held.items() if name not in key} | packed)


def broken(change: Callable[[Path], object], **options) -> Callable[[Path], None]:
    def write(folder: Path) -> None:
        save(folder, **options)
        change(folder)

    return write


def index_of_one_file(folder):
    save(folder)
    (folder / INDEX_FILE).write_text(
        json.dumps({"weight_map": dict.fromkeys(load_file(folder / SINGLE_FILE), SINGLE_FILE)})
    )


def two_saves_without_an_index(folder):
    stale_shards(folder)
    (folder / INDEX_FILE).unlink()


LOADED = {
    "stale shards": stale_shards,
    "tied, stored as the head": tied_as_the_head,
    "one file": save,
    "shards": lambda folder: save(folder, sharded=True),
    "bfloat16 shards": lambda folder: save(folder, kind="qwen3", dtype=torch.bfloat16, sharded=True),
    "float16": lambda folder: save(folder, dtype=torch.float16),
    "one file beside an index": single_file_beside_an_index,
    "a file that the config names": file_named_by_the_config,
    "tied": lambda folder: save(folder, tied=True),
    "tied, stored twice": tied_under_both_names,
    "tied, saved as a base model": lambda folder: save(folder, tied=True, base=True),
    "links": linked_as_in_the_hubs_cache,
}
IN_CI = ("stale shards", "tied, stored as the head")
REFUSED = {
    "fp8": (fp8, r"is quantized \(.* is F8_E4M3\).*the unquantized release, Tiny-1B$"),
    "packed integers": (packed_integers, r"is quantized \(.*qweight is I32\)"),
    "missing shard": (broken(lambda f: (f / SHARD).unlink(), sharded=True), f"{SHARD} is missing"),
    "truncated shard": (
        broken(lambda f: os.truncate(f / SHARD, 5000), sharded=True),
        rf"{SHARD} is damaged \(it has 5000 of \d+ bytes\)",
    ),
    "empty file": (broken(lambda f: os.truncate(f / SINGLE_FILE, 0)), "has no complete safetensors header"),
    "truncated index": (
        broken(lambda f: os.truncate(f / INDEX_FILE, 50), sharded=True),
        f"{INDEX_FILE} is damaged",
    ),
    "unnumbered index": (index_of_one_file, "needs numbered shards; remove the index"),
    "lfs pointer": (
        broken(lambda f: (f / SINGLE_FILE).write_text(LFS_POINTER)),
        "pointer; run `git lfs pull`",
    ),
    "two saves, no index": (two_saves_without_an_index, "remove the files of the earlier save"),
    "pickled": (broken(lambda f: (f / SINGLE_FILE).rename(f / "pytorch_model.bin")), "save_pretrained"),
    "adapter": (broken(lambda f: (f / "adapter_config.json").write_text("{}")), "holds a PEFT adapter"),
    "tied, but the head differs": (
        lambda f: tied_under_both_names(f, 1),
        f"{HEAD} in .* differs from {EMBEDDING}",
    ),
    "untied, without a head": (
        lambda folder: save(folder, base=True),
        f"lacks {HEAD} of the model's tensors",
    ),
    "another vocabulary": (broken(lambda f: set_fields(f, vocab_size=4096)), r"has the shape \[2048, 32\]"),
    "a bias": (
        broken(lambda f: rewrite(f, lambda held: held | {"model.norm.bias": torch.ones(32)})),
        r"no place for 1 tensor\(s\) in .*: model.norm.bias",
    ),
}


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A folder with a tokenizer, from which config.toml beside it starts."""
    folder = Path(shutil.copytree(resolve("bundled:bpe2048"), tmp_path / "Tiny-1B-FP8"))
    round_trip.write_config(tmp_path, folder, islands=1)
    return folder


def check(model: Path, purpose=findings.VALIDATE, *overrides: str) -> list:
    found = findings.check(load_config(model.parent / "config.toml", list(overrides)), purpose)
    return [finding for finding in found if finding.key == "checkpoint.initial_load_path"]


def run_job(model: Path, *overrides: str) -> None:
    with tiny.single_rank(), islands.signals_kept():
        train(run=str(model.parent), overrides=list(overrides))


def require_transformers_loss(model: Path, reference: Path) -> None:
    ours = events(model.parent / "run/island-0", "validation")[0]["loss"]
    theirs = round_trip.transformers_loss(reference, model.parent / "config.toml")
    print(f"loss: ours {ours}, transformers {theirs}")
    assert ours == pytest.approx(theirs, abs=1e-5)


@pytest.mark.parametrize(
    "layout",
    [pytest.param(name, marks=pytest.mark.ci if name in IN_CI else pytest.mark.slow) for name in LOADED],
)
def test_a_layout_is_loaded_with_the_loss_of_transformers(model, layout):
    LOADED[layout](model)
    starting.require_weights(str(model), str(model))
    warnings = ["warning"] if layout == "one file beside an index" else []
    assert [finding.severity for finding in check(model)] == [*warnings, "note"]
    run_job(model)
    require_transformers_loss(model, model)


@pytest.mark.slow
@pytest.mark.parametrize("layout", IN_CI)
def test_every_rank_reads_the_same_files_and_names(model, layout):
    LOADED[layout](model)
    case = {"size": 2, "call": "tests.helpers.held_out_run:train", "run": str(model.parent), "overrides": []}
    forked_ranks.run_cases(model.parent, {"job": case})
    forked_ranks.facts(model.parent, "job")
    require_transformers_loss(model, model)


@pytest.mark.sample(8)
@pytest.mark.ci
@pytest.mark.parametrize("layout", REFUSED)
def test_a_layout_is_refused_by_every_command(model, layout):
    write, says = REFUSED[layout]
    write(model)
    with pytest.raises(UserError, match=f"^--model: .*{says}"):
        starting.require_weights(str(model), str(model))
    for purpose in (findings.VALIDATE, findings.COMPUTE_NODE, findings.SUBMIT, findings.RUN):
        with pytest.raises(UserError, match=says):
            findings.require_no_errors(check(model, purpose))


@pytest.mark.slow
# TorchTitan reads the index beside the tokenizer while it builds the trainer, before any weights are loaded.
@pytest.mark.parametrize("layout", sorted(REFUSED.keys() - {"truncated index", "unnumbered index"}))
def test_the_job_refuses_a_layout_in_the_words_of_validate(model, layout, capsys):
    REFUSED[layout][0](model)
    flags = ["--checkpoint.initial_load_in_hf_quantized=true"] * (layout == "fp8")
    assert cli.dispatch(["validate", str(model.parent / "config.toml"), *flags]) == 2
    (finding,) = check(model, findings.VALIDATE, *flags)
    with pytest.raises(UserError) as caught:
        run_job(model, *flags)
    assert str(caught.value) == finding


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_torchtitans_own_save_needs_no_index(model):
    reference = model.parent / "reference"
    save(reference)
    shutil.copy(reference / "config.json", model)
    writer = dcp.HuggingFaceStorageWriter(str(model), save_distributed=True)
    dcp.save(load_file(reference / SINGLE_FILE), storage_writer=writer, no_dist=True)
    (model / "._shard.safetensors").write_text("a resource fork of macOS")
    assert not (model / INDEX_FILE).exists()
    run_job(model)
    require_transformers_loss(model, reference)


@pytest.mark.slow
def test_a_last_save_has_the_models_names_and_not_those_of_the_initial_index(model):
    save(model, tied=True, base=True)
    shard = (model / SINGLE_FILE).rename(model / "model-00001-of-00001.safetensors")
    (model / INDEX_FILE).write_text(json.dumps({"weight_map": dict.fromkeys(load_file(shard), shard.name)}))
    run_job(model, "--checkpoint.last_save_in_hf=true", "--checkpoint.last_save_model_only=true")
    saved = load_file(model.parent / "run/island-0/checkpoint/step-4" / shard.name)
    assert saved.keys() == hf_tensors(hf_config.shape_in(hf_config.model_settings(model))).keys()


def test_the_pieces_that_ranks_have_saved_make_one_tensor(tmp_path):
    for rank in (0, 1):
        pieces = json.dumps({"a.weight": {"saved_offsets": [3 * rank, 0]}})
        save_file(
            {"a.weight": torch.ones(3, 4)}, tmp_path / f"{rank}.safetensors", {"DCP_SHARDING_INFO": pieces}
        )
    assert len(match_safetensors(tmp_path, Wanted(shapes={"a.weight": (6, 4)})).files) == 2


@pytest.mark.slow
def test_deepseeks_fp8_is_multiplied_by_its_scales(model):
    config = RunConfig()
    config.model.name = "deepseek_v3"
    config.model.n_layers = 1
    blank = BlankModel(config)
    shapes = blank.adapter().to_hf(blank.blank)
    stored = quantize({name: 0.1 * torch.randn(tensor.shape) for name, tensor in shapes.items()})
    save_file(stored, model / "model-00001-of-00001.safetensors")
    (model / INDEX_FILE).write_text(
        json.dumps({"weight_map": dict.fromkeys(stored, "model-00001-of-00001.safetensors")})
    )
    file = model.parent / "config.toml"
    file.write_text(file.read_text().replace(f'hf_config = "{model}"', 'name = "deepseek_v3", n_layers = 1'))
    assert "is quantized" in check(model)[0]
    flags = [
        f"--checkpoint.{key}=true"
        for key in ("initial_load_in_hf_quantized", "last_save_in_hf", "last_save_model_only")
    ]
    assert not findings.errors_in(check(model, findings.VALIDATE, *flags))
    run_job(model, *flags, "--optimizer.lr=1e-30")
    (saved,) = (model.parent / "run/island-0/checkpoint/step-4").glob("model*.safetensors")
    name = "model.layers.0.mlp.up_proj.weight"
    expected = stored[name].float() * per_element(stored[f"{name}_scale_inv"], stored[name])
    torch.testing.assert_close(load_file(saved)[name].float(), expected)
    (model / "config.json").write_text(json.dumps({"quantization_config": {"weight_block_size": [64, 64]}}))
    with pytest.raises(UserError, match="is quantized"):
        match_safetensors(model, Wanted(dequantizes=True))


@pytest.mark.parametrize(
    "name, release",
    [
        ("Qwen/Qwen3-8B-FP8", "Qwen3-8B"),
        ("/cache/models--Qwen--Qwen3-14B-AWQ/snapshots/1a2b", "Qwen3-14B"),
        ("base", "which the model card names as base_model"),
    ],
)
def test_the_unquantized_release_is_named(name, release):
    assert unquantized_release(name).endswith(f", {release}")


def test_init_refuses_a_quantized_release_before_its_download(model, monkeypatch):
    (model / "config.json").write_text(json.dumps({"model_type": "qwen3", "quantization_config": {}}))
    monkeypatch.setattr(starting, "download", lambda *arguments: str(model))
    with pytest.raises(UserError, match=r"^--model: Qwen/Qwen3-8B-FP8 is quantized; .* release, Qwen3-8B$"):
        starting.shape_settings("Qwen/Qwen3-8B-FP8")


def preflight_row(model: Path):
    probes = place_probes(load_config(model.parent / "config.toml").config)
    (row,) = look(
        [probe for probe in probes if probe.name == "initial checkpoint"], time.monotonic() + HANG_S
    )
    return row


@pytest.mark.ci
def test_a_host_with_only_the_config_is_warned_and_a_site_fails_its_preflight(model):
    save(model, sharded=True)
    assert preflight_row(model).outcome == "ok"
    for file in model.glob("*.safetensors"):
        file.unlink()
    (finding,) = check(model)
    assert finding.severity == "warning"
    assert "holds no safetensors" in finding
    assert preflight_row(model).outcome == "fail"


@pytest.mark.slow
def test_an_island_with_its_own_checkpoint_no_longer_needs_the_weights(model):
    save(model)
    run_job(model)
    os.truncate(model / SINGLE_FILE, 100)
    assert check(model) == []
    (model / SINGLE_FILE).unlink()
    assert preflight_row(model).outcome == "ok"


@pytest.mark.ci
@pytest.mark.parametrize(
    "name, flavor",
    [("llama3", "1B"), ("qwen3", "14B"), ("qwen3", "debugmodel_moe")],
)
def test_commands_expect_the_tensors_that_the_job_asks_for(name, flavor):
    config = RunConfig()
    config.model.name = name
    config.model.flavor = flavor
    config.model.n_layers = 2
    built = BlankModel(config)
    shape = known_shape(config)

    def shapes(tensors):
        return {key: tuple(tensor.shape) for key, tensor in tensors.items() if "expert_bias" not in key}

    assert titan_tensors(shape) == shapes(built.stored(built.blank))
    assert hf_tensors(shape) == shapes(built.adapter().to_hf(built.blank))


COUNT_READS = """
import sys
import psutil
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.config.load import load_config

def check():
    return findings.check(load_config(sys.argv[1]), findings.COMPUTE_NODE.only_stopping())

check()  # imports what it needs
before = psutil.Process().io_counters().read_chars
found = check()
assert not {"torch", "safetensors"} & sys.modules.keys(), "they could map a file, which the counter misses"
print(psutil.Process().io_counters().read_chars - before, *found)
"""


@pytest.mark.ci
def test_checking_a_14b_checkpoint_reads_no_tensor(model):
    shape = flavor_shape("qwen3", "14B")
    (model / "config.json").write_text(json.dumps(hf_config.describe(shape)))
    tensors = hf_tensors(shape)
    where = {name: f"model-{1 + i % 8:05}-of-00008.safetensors" for i, name in enumerate(tensors)}
    for file in set(where.values()):
        write_zeros(model / file, {name: size for name, size in tensors.items() if where[name] == file})
    (model / INDEX_FILE).write_text(json.dumps({"weight_map": where}))
    try:
        assert sum(file.stat().st_size for file in model.glob("*.safetensors")) > 29e9
        command = [sys.executable, "-c", COUNT_READS, str(model.parent / "config.toml")]
        count, said = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split(" ", 1)
    finally:
        shutil.rmtree(model)
    print(f"{count} bytes were read")
    assert "the run takes over the weights" in said
    assert int(count) < 500_000  # the smallest matrix has 10 MB
