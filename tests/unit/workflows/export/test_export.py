"""`export` writes the exact global parameters in TorchTitan and Hugging Face formats."""

import json
import re
import resource
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors import safe_open
from torch.distributed.fsdp import FSDPModule
from torchtitan.models.llama3.state_dict_adapter import Llama3StateDictAdapter

from tests.helpers import layouts, tiny
from tests.helpers.fragments import flatten
from torchtitan_diloco import cli
from torchtitan_diloco.api.repeats import is_own_export
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.hf_config import LLAMA3_ROPE
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.parameters import canonical_tensors, local_part
from torchtitan_diloco.island.tensors import canonical_layout
from torchtitan_diloco.outer.fragments import fingerprint
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.commit_marker import CommitMarker, Files, hashed, write_marker
from torchtitan_diloco.store.folder import StepPaths, step_of
from torchtitan_diloco.store.outer_state import write_outer
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import CheckpointManager, ModelSpec
from torchtitan_diloco.titan.checkpoint import warm_start
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.model.spec import run_model
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.export import weights
from torchtitan_diloco.workflows.export.model import BlankModel

MODELS = ["llama3", "qwen3"]


def two_layers(config: RunConfig, converts: bool = True, base: object = None) -> ModelSpec:
    """The model that the settings name, cut short to save time."""
    spec: ModelSpec = run_model(config)
    spec.model.layers = spec.model.layers[:2]
    return spec


@pytest.fixture(scope="module", autouse=True)
def short_models() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("torchtitan_diloco.titan.model.scoring.run_model", two_layers)
        yield


@dataclass
class Run:
    """A run folder with one checkpoint, and the values of its anchor by parameter."""

    folder: Path
    anchor: dict[str, torch.Tensor]
    model: str

    def export(self, to: Path, *options: str) -> int:
        return cli.dispatch(["export", str(self.folder), "--output", str(to), *options])


def seal(checkpoint: Path, files: Files = MappingProxyType({})) -> None:
    """The island's newest."""
    number = 1 + len([*checkpoint.parent.glob(f"*/{StepPaths.commit_marker}")])
    states = ("model", "optimizer")
    write_marker(
        checkpoint, CommitMarker(step=step_of(checkpoint), number=number, files=dict(files), states=states)
    )


def flip(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)


def make_run(
    folder: Path,
    model: str,
    assets: str = "bundled:bpe2048",
    *,
    fragments: int,
    island: int = 0,
    step: int = 12,
) -> Run:
    """What an island leaves behind, as far as it matters."""
    cpu.install()
    folder.mkdir(exist_ok=True)
    (folder / "config.toml").write_text(
        f'[model]\nname = "{model}"\nflavor = "debugmodel"\nhf_assets_path = "{assets}"\n'
        f"[semi_sync]\nfragments = {fragments}\n"
    )
    config = load_config(folder / "config.toml").config
    specs = BlankModel(config).specs
    values = torch.Generator().manual_seed(step)
    anchor = {spec.name: torch.randn(spec.shape, generator=values) * 0.05 for spec in specs}
    cut = partition(config.semi_sync, specs)
    state = OuterState.found(cut, OuterSGD(0.7, 0.9, True), [flatten(fragment, anchor) for fragment in cut])
    checkpoint = folder / f"island-{island}" / "checkpoint" / f"step-{step}"
    description = {"outer": state.describe(), "own": {"layout": fingerprint(cut)}}
    write_outer(checkpoint, description, state.tensors())
    seal(checkpoint)
    return Run(folder, anchor, model)


@pytest.fixture(scope="module", params=MODELS)
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """In so many fragments that they cut the embedding into rows."""
    run = make_run(tmp_path_factory.mktemp(request.param), request.param, fragments=24)
    config = load_config(run.folder / "config.toml").config
    pieces = [p for f in partition(config.semi_sync, BlankModel(config).specs) for p in f.pieces]
    assert sum(piece.spec.name == "tok_embeddings.weight" for piece in pieces) > 1
    return run


@torch.no_grad()
def loaded(
    run: Run, folder: Path, manager: type[CheckpointManager] = CheckpointManager, **settings: Any
) -> tuple[dict[str, torch.Tensor], Any, Any]:
    """TorchTitan's own trainer begun with ``folder``: its parameters, its answers, and those with the anchor itself."""
    config = tiny.tiny_trainer_config(
        model_spec=two_layers(load_config(run.folder / "config.toml").config),
        checkpoint=manager.Config(
            enable=True,
            folder="none",
            initial_load_path=str(folder),
            initial_load_model_only=True,
            **settings,
        ),
    )
    with tiny.single_rank():
        trainer = tiny.build_trainer(config)
        assert trainer.checkpointer.load()
        (model,) = trainer.model_parts
        held = {name: local_part(tensor).clone() for name, tensor in canonical_tensors([model])}
        mine = layouts.logits(trainer)
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()
        for tensor in canonical_layout([model]):
            tensor.write(tensor.source, run.anchor[tensor.name])
        return held, mine, layouts.logits(trainer)


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize(
    "form, manager", [("dcp", CheckpointManager), ("hf", CheckpointManager), ("hf", IslandCheckpointManager)]
)
def test_torchtitan_begins_with_the_very_anchor(
    form: str, manager: type[CheckpointManager], run: Run, tmp_path: Path
) -> None:
    assert run.export(tmp_path / "out", "--format", form) == 0
    held, answer, expected = loaded(run, tmp_path / "out", manager, initial_load_in_hf=form == "hf")
    assert held.keys() == run.anchor.keys()
    for name, tensor in held.items():
        assert torch.equal(tensor, run.anchor[name]), name
    assert answer == expected and len(set(answer)) > 100


def read(folder: Path) -> dict[str, torch.Tensor]:
    """All tensors of a folder, found by its index, as transformers does."""
    index = json.loads((folder / "model.safetensors.index.json").read_text())
    found = {}
    for name, file in index["weight_map"].items():
        with safe_open(folder / file, "pt") as opened:
            assert opened.metadata() == {"format": "pt"}
            found[name] = opened.get_tensor(name)
    assert index["metadata"]["total_size"] == sum(t.nbytes for t in found.values())
    assert is_own_export(folder)
    return found


@pytest.mark.ci
def test_hugging_faces_names_and_shapes_are_the_adapters_and_lead_back(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weights.write_safetensors, "__defaults__", (1_000_000,))
    assert run.export(tmp_path / "out", "--format", "hf") == 0
    assert run.export(tmp_path / "own", "--format", "safetensors") == 0
    files = sorted(path.name for path in (tmp_path / "out").glob("*.safetensors"))
    assert len(files) > 5 and files[0] == f"model-00001-of-{len(files):05}.safetensors"
    exported, own = read(tmp_path / "out"), read(tmp_path / "own")
    blank = BlankModel(load_config(run.folder / "config.toml").config)
    expected = blank.adapter().to_hf(dict(blank.blank))
    assert {n: t.shape for n, t in exported.items()} == {n: t.shape for n, t in expected.items()}
    back = blank.stored(blank.adapter().from_hf(exported))
    assert back.keys() == own.keys() == blank.stored(blank.blank).keys()
    assert {"layers.0.feed_forward.w3.weight", "layers.0.attention.qkv_linear.wk.weight"} <= own.keys()
    assert all(torch.equal(back[name], own[name]) for name in own)
    assert (tmp_path / "out" / "tokenizer.json").is_file()


@pytest.mark.ci
def test_a_checkpoint_of_torchtitan_is_one_file_and_a_large_one_few(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run.export(tmp_path / "small", "--format", "dcp") == 0
    assert sorted(path.name for path in (tmp_path / "small").iterdir()) == [".metadata", "__0_0_0.distcp"]
    monkeypatch.setattr(weights.write_dcp, "__defaults__", (6_000_000,))
    assert run.export(tmp_path / "large", "--format", "dcp") == 0
    assert 1 < len(list((tmp_path / "large").glob("*.distcp"))) < len(run.anchor) / 2
    held, _, _ = loaded(run, tmp_path / "large")
    assert all(torch.equal(tensor, run.anchor[name]) for name, tensor in held.items())


@pytest.mark.ci
@pytest.mark.parametrize("form", ["dcp", "safetensors"])
def test_bfloat16_is_the_anchor_rounded(form: str, run: Run, tmp_path: Path) -> None:
    assert run.export(tmp_path / "out", "--format", form, "--dtype", "bfloat16") == 0
    if form == "dcp":
        held, _, _ = loaded(run, tmp_path / "out")
        assert all(torch.equal(t, run.anchor[n].bfloat16().float()) for n, t in held.items())
    else:
        assert {t.dtype for t in read(tmp_path / "out").values()} == {torch.bfloat16}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["hf", "safetensors", "dcp"])
def test_bfloat16_leaves_the_routing_bias_as_it_was_trained(form: str, tmp_path: Path) -> None:
    run = make_run(tmp_path / "run", "deepseek_v3", fragments=1)
    assert run.export(tmp_path / "out", "--format", form, "--dtype", "bfloat16") == 0
    if form == "dcp":
        stored = dcp.FileSystemReader(tmp_path / "out").read_metadata().state_dict_metadata
        kinds = {name: entry.properties.dtype for name, entry in stored.items()}
    else:
        kinds = {name: tensor.dtype for name, tensor in read(tmp_path / "out").items()}
    (name,) = (name for name, kind in kinds.items() if kind != torch.bfloat16)
    assert "bias" in name and kinds[name] == torch.float32


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")  # the test saves in one process
def test_where_islands_keep_no_anchor_it_is_the_parameters_of_the_one_that_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = make_run(tmp_path / "run", "llama3", fragments=1)
    with open(run.folder / "config.toml", "a") as file:
        file.write('method = "none"\n')
    for island in range(2):
        checkpoint = run.folder / f"island-{island}" / "checkpoint" / "step-12"
        shutil.rmtree(checkpoint, ignore_errors=True)
        model = BlankModel(load_config(run.folder / "config.toml").config)
        blank = model.stored(model.blank)
        state = {name: torch.full(tensor.shape, 1.0 + island) for name, tensor in blank.items()}
        dcp.save(state | {"train_state": {"step": 12}}, checkpoint_id=str(checkpoint), no_dist=True)
        seal(checkpoint, {"__0_0.distcp": hashed(checkpoint / "__0_0.distcp")})
    assert run.export(tmp_path / "out", "--format", "safetensors") == 2
    assert "--island: the islands of this run have trained on their own" in capsys.readouterr().err
    assert run.export(tmp_path / "out", "--format", "safetensors", "--island", "1") == 0
    exported = read(tmp_path / "out")
    assert exported.keys() == state.keys() and all(torch.equal(exported[name], state[name]) for name in state)
    flip(checkpoint / "__0_0.distcp")
    assert run.export(tmp_path / "damaged", "--format", "safetensors", "--island", "1") == 2
    assert "__0_0.distcp does not match its hash); give another --step or" in capsys.readouterr().err


def test_a_tied_embedding_is_one_tensor_for_hugging_face_and_two_for_torchtitan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = tiny.tiny_model_spec(tied=True)
    if spec.state_dict_adapter is None:
        spec.state_dict_adapter = Llama3StateDictAdapter
    monkeypatch.setattr("torchtitan_diloco.titan.model.scoring.run_model", lambda config, **_: spec)
    run = make_run(tmp_path / "run", "llama3", fragments=2)
    assert "lm_head.weight" not in run.anchor
    assert run.export(tmp_path / "own", "--format", "safetensors") == 0
    assert run.export(tmp_path / "hf", "--format", "hf") == 0
    own, exported = read(tmp_path / "own"), read(tmp_path / "hf")
    assert torch.equal(own["lm_head.weight"], run.anchor["tok_embeddings.weight"])
    assert torch.equal(exported["model.embed_tokens.weight"], run.anchor["tok_embeddings.weight"])
    assert "lm_head.weight" not in exported


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Two islands, the second with a later checkpoint, and one that TorchTitan had written and nobody has sealed."""
    folder = tmp_path_factory.mktemp("small")
    run = make_run(folder, "llama3", fragments=1)
    later = make_run(folder, "llama3", fragments=1, island=1, step=24)
    (folder / "island-0" / "checkpoint" / "step-36").mkdir()
    (folder / "island-0" / "checkpoint" / "step-36" / ".metadata").touch()
    return Run(folder, later.anchor, run.model)


def test_by_default_it_is_the_newest_complete_checkpoint_of_all_islands(
    small: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert small.export(tmp_path / "out", "--format", "safetensors") == 0
    assert capsys.readouterr().out.startswith("reading step 24 of island 1\n")
    assert torch.equal(read(tmp_path / "out")["norm.weight"], small.anchor["norm.weight"])
    assert small.export(tmp_path / "older", "--format", "safetensors", "--island", "0") == 0
    assert capsys.readouterr().out.startswith("reading step 12 of island 0\n")


def test_of_an_island_that_went_back_it_is_what_it_has_saved_since(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """`checkpoint.load_step`: step 31 is still there, and is what the user did not want."""
    make_run(tmp_path / "run", "llama3", fragments=1, step=31)
    run = make_run(tmp_path / "run", "llama3", fragments=1, step=23)
    assert run.export(tmp_path / "out", "--format", "safetensors") == 0
    assert capsys.readouterr().out.startswith("reading step 23 of island 0\n")
    assert torch.equal(read(tmp_path / "out")["norm.weight"], run.anchor["norm.weight"])


def damage(run: Path) -> None:
    flip(next((run / "island-1" / "checkpoint" / "step-24").glob("anchor.*.safetensors")))


@pytest.mark.parametrize(
    "options, change, says",
    [
        (["--island", "7"], None, "--island: .* has no island 7; available islands: 0, 1$"),
        (["--step", "36"], None, "--step: .* has no checkpoint of step 36; available steps: 12, 24$"),
        ([], lambda run: (run / "config.toml").unlink(), "--config: there is no .*/config.toml; give the TOML file"),
        ([], lambda run: shutil.rmtree(run / "island-1") or shutil.rmtree(run / "island-0"), "RUN: .* holds no islands"),
        (
            [],
            damage,
            "RUN: the outer part of .*/step-24 is damaged .*does not match its digest.*; give another --step or --island$",
        ),
        (
            [],
            lambda run: (run / "config.toml").write_text('[model]\nname = "qwen3"\nflavor = "debugmodel"\n'),
            "RUN: .*step-24 was written with another .model., .* give the file that the run was started with",
        ),
    ],
)  # fmt: skip
def test_what_is_wrong_is_reported_in_a_sentence_and_nothing_is_left(
    options: list[str], change: Any, says: str, small: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:  # fmt: skip
    run = Run(tmp_path / "run", {}, "llama3")
    shutil.copytree(small.folder, run.folder)
    if change is not None:
        change(run.folder)
    assert run.export(tmp_path / "out", "--format", "dcp", *options) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert re.match(f"error: {says}", line), line
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_the_runs_file_stands_for_its_folder(small: Run, tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(f'job = {{dump_folder = "{small.folder.parent}", name = "{small.folder.name}"}}')
    assert cli.dispatch(["export", str(file), "-o", str(tmp_path / "out"), "--format", "safetensors"]) == 0
    assert any((tmp_path / "out").glob("*.safetensors"))


def test_nothing_is_overwritten(small: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert small.export(tmp_path, "--format", "dcp") == 2
    assert capsys.readouterr().err == f"error: --output: {tmp_path} exists; name a new folder\n"
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("form", ["hf", "safetensors", "dcp"])
def test_a_disk_that_fills_up_leaves_nothing(
    form: str, small: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))  # the libraries' own writes fail
    try:
        assert small.export(tmp_path / "out", "--format", form) == 2
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert capsys.readouterr().err.startswith(
        f"error: --output: cannot write {tmp_path}/out: the disk is full"
    )
    assert not any(tmp_path.iterdir())


def test_config_json_describes_the_model_whatever_the_tokenizer_folder_holds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assets = tmp_path / "assets"
    shutil.copytree(resolve("bundled:bpe2048"), assets)
    run = make_run(tmp_path / "run", "llama3", str(assets), fragments=1)
    same = {"hidden_size": 256, "num_hidden_layers": 2, "vocab_size": 2048, "num_attention_heads": 16}
    same["rope_scaling"] = {"rope_type": "llama3", "factor": 8.0, **LLAMA3_ROPE}
    others = {"heads": same | {"num_attention_heads": 4}, "gpt2": {"model_type": "gpt2", "n_embd": 768}}
    for name, described in {"none": None, "same": same, **others}.items():
        if described:
            (assets / "config.json").write_text(json.dumps(described))
        assert run.export(tmp_path / name, "--format", "hf") == 0
        written = json.loads((tmp_path / name / "config.json").read_text())
        assert written.items() >= same.items() and written["eos_token_id"] is not None
        said = capsys.readouterr().out
        assert "from_pretrained(" in said and ("describes another model" in said) == (name in others)


def test_experts_that_torchtitan_does_not_know_at_hugging_face_are_not_lost_in_silence(
    small: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = {}
    for name, flavor in (("gpt_oss", "debugmodel"), ("qwen3", "debugmodel_moe")):
        config = RunConfig()
        config.model.name, config.model.flavor = name, flavor
        lost[name] = BlankModel(config).without_hf_name()
    experts = "layers.0.moe.routed_experts.inner_experts.mlp1_weight_EGD"
    assert (experts in lost["gpt_oss"][0]) == TITAN_03  # later versions know their names
    assert lost["qwen3"] == ([], [f"layers.{layer}.moe.expert_bias_E" for layer in range(2)])
    assert small.export(tmp_path / "hf", "--format", "hf") == 0
    monkeypatch.setattr(warm_start, "unknown_to_hf", lambda adapter, state_dict: ["norm.weight"])
    with pytest.raises(UserError, match=r"has no Hugging Face name for norm\.weight of this model"):
        loaded(small, tmp_path / "hf", IslandCheckpointManager, initial_load_in_hf=True)
    capsys.readouterr()
    monkeypatch.setattr(BlankModel, "without_hf_name", lambda self: ([experts], []))
    assert small.export(tmp_path / "out", "--format", "hf") == 2
    assert "has no Hugging Face name for layers.0.moe.routed_experts" in capsys.readouterr().err
    monkeypatch.setattr(BlankModel, "without_hf_name", lambda self: lost["qwen3"])
    assert small.export(tmp_path / "out", "--format", "hf") == 2
    assert "has no routing bias in transformers" in capsys.readouterr().err


def test_the_default_format_is_hf_unless_that_would_lose_a_tensor(
    small: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert small.export(tmp_path / "whole") == 0
    assert (tmp_path / "whole" / "config.json").is_file()
    monkeypatch.setattr(BlankModel, "without_hf_name", lambda self: ([], ["expert_bias"]))
    assert small.export(tmp_path / "other") == 0
    assert "the format is safetensors" in capsys.readouterr().out
    assert "tok_embeddings.weight" in (tmp_path / "other" / "model.safetensors.index.json").read_text()


@pytest.mark.parametrize("form", ["dcp", "hf", "safetensors"])
def test_eval_of_an_export_asks_for_the_run(
    small: Run, form: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert small.export(tmp_path / "model", "--format", form) == 0
    assert cli.dispatch(["eval", str(tmp_path / "model")]) == 2
    assert "holds an exported model" in capsys.readouterr().err
