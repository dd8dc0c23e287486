"""An export proves itself with the Auto classes. It mends what it can, and the rest is refused before the queue."""

import json
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import transformers
from tokenizers import Tokenizer, normalizers
from torch.distributed.checkpoint import FileSystemReader

from tests.helpers import held_out_run, tiny
from tests.helpers.hf_models import SIZES, write_run
from tests.helpers.team_project import train_island
from torchtitan_diloco import cli
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.cli.generate import Generate, generate
from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.export import hf_assets
from torchtitan_diloco.workflows.export.hf_assets import NotForTransformers, write_assets

pytestmark = pytest.mark.ci
TEXT = "In 1987 the LORD'S mill (of rye).\n\nCafe\u0301"
EXPERTS = 'model = {name = "qwen3", flavor = "debugmodel_moe", n_layers = 1}\n'
BAD_FILE = 'model = {name = "llama3", n_layers = 1, hf_assets_path = "source"}\n'
QUEUED = 'slurm = {nodes = 1, time = "1:00:00"}\n'


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(resolve("bundled:bpe2048"), "source")
    Path("hf").mkdir()


def edit(file, **changes):
    path = Path(file)
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | changes))


def describe(family, length=64, **changes):
    """Write the export of a model of transformers without its weights, and return the notes."""
    fields = {name: value for name, value in SIZES.items() if not name.endswith("_token_id")}
    fields |= {"model_type": family, **changes}
    shape = replace(hf_config.transformers_shape(fields), max_seq_len=length)
    return write_assets(Path("source"), Path("hf"), shape, "float32", own_fields=fields, from_scratch=True)


def trained_prompt():
    return CorpusTokenizer(Path("source")).encode([TEXT])[0].tolist()[:-1]


def exported_ids():
    configs = (
        transformers.AutoConfig.from_pretrained("hf"),
        transformers.GenerationConfig.from_pretrained("hf"),
    )
    first, second = ((each.bos_token_id, each.eos_token_id, each.pad_token_id) for each in configs)
    assert first == second
    return first


@pytest.mark.parametrize("trusts", [None, False, True])
def test_a_family_that_overrules_the_tokenizer_class_gets_the_ids_of_training(trusts, tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.setattr(sys, "path", [*sys.path])
    describe("qwen2")
    loaded = transformers.AutoTokenizer.from_pretrained("hf", trust_remote_code=trusts)
    assert loaded(TEXT).input_ids == trained_prompt() and len(loaded) == 2048
    assert tokenizer_sha256(Path("hf")) == tokenizer_sha256(Path("source"))


def test_a_tokenizer_that_its_family_loads_alike_gets_no_code():
    theirs = transformers.AutoTokenizer.from_pretrained("source").backend_tokenizer
    model = json.loads(theirs.to_str())["model"]
    merges = [tuple(pair) for pair in model["merges"]]
    transformers.Qwen2Tokenizer(vocab=model["vocab"], merges=merges).save_pretrained("source")
    assert describe("qwen2", vocab_size=2049) == [] and not list(Path("hf").glob("*.py"))


def test_a_tokenizer_that_cannot_be_mended_is_refused(monkeypatch):
    tokenizer = Tokenizer.from_file("source/tokenizer.json")
    tokenizer.normalizer = normalizers.Lowercase()
    tokenizer.save("source/tokenizer.json")
    edit("source/tokenizer_config.json", unk_token="<|end_of_text|>", pad_token="<|end_of_text|>")
    monkeypatch.setattr(hf_assets, "pin_tokenizer_class", lambda folder: folder)
    with pytest.raises(NotForTransformers, match="Qwen2Tokenizer, which encodes 'In 1987"):
        describe("qwen2")


def test_an_older_file_with_another_end_token_does_not_win():
    edit("source/special_tokens_map.json", eos_token="<|begin_of_text|>")
    describe("mistral")
    assert transformers.AutoTokenizer.from_pretrained("hf").eos_token_id == 1


def test_a_tokenizer_with_dropout_is_exported():
    document = json.loads(Path("source/tokenizer.json").read_text())
    edit("source/tokenizer.json", model=document["model"] | {"dropout": 0.5})
    describe("mistral")
    assert not list(Path("hf").glob("*.py"))


@pytest.mark.parametrize(
    "family, written",
    [
        ("gemma3_text", {}),  # its default padding id is this tokenizer's BOS
        ("olmo2", {}),  # and this one's is its EOS
        ("phi3", {}),  # its defaults lie outside this vocabulary
        ("mistral", {"bos_token_id": 5, "eos_token_id": 2, "pad_token_id": 3}),
        ("mistral", {"eos_token_id": [0, 2, 1]}),
    ],
)
def test_the_ids_of_another_tokenizer_are_replaced(family, written):
    describe(family, **written)
    assert exported_ids() == (0, 1, None)


def test_declared_ids_that_are_special_tokens_remain():
    tokenizer = Tokenizer.from_file("source/tokenizer.json")
    tokenizer.add_special_tokens(["<turn>", "<pad>"])
    tokenizer.save("source/tokenizer.json")
    edit("source/generation_config.json", eos_token_id=[2048, 7])
    describe("mistral", vocab_size=2050, pad_token_id=2049)
    assert exported_ids() == (0, [2048, 1], 2049)


@pytest.mark.parametrize("named", [{}, {"architectures": ["MistralModel"]}])
def test_the_config_names_the_class_with_a_head_and_the_trained_length(named):
    describe("mistral", length=32, **named)
    config = transformers.AutoConfig.from_pretrained("hf")
    assert (config.architectures, config.max_position_embeddings) == (["MistralForCausalLM"], 32)


def test_the_config_names_the_family_that_transformers_chooses_for_it():
    describe("mistral", head_dim=16, sliding_window=8, layer_types=["sliding_attention", "full_attention"])
    written = json.loads(Path("hf/config.json").read_text())
    assert (written["model_type"], written["architectures"]) == ("ministral", ["MinistralForCausalLM"])


@pytest.mark.parametrize("factor, declared", [({"factor": 4.0}, 32), ({}, 64)])
def test_the_length_remains_if_the_rope_scaling_follows_from_it(factor, declared):
    rope = {"rope_type": "longrope", "short_factor": [1.0] * 8, "long_factor": [2.0] * 8, **factor}
    describe("phi3", length=32, rope_scaling=rope, original_max_position_embeddings=16)
    assert transformers.AutoConfig.from_pretrained("hf").max_position_embeddings == declared


def test_a_copied_config_describes_the_exported_weights():
    shape = replace(flavor_shape("llama3", "debugmodel"), name="", rope_scaling=0.0, max_seq_len=32)
    sizes = {"hidden_size": shape.dim, "num_hidden_layers": shape.n_layers, "vocab_size": shape.vocab_size}
    edit("source/config.json", model_type="mistral", dtype="bfloat16", max_position_embeddings=99, **sizes)
    edit("source/config.json", quantization_config={"quant_method": "fp8"})
    write_assets(Path("source"), Path("hf"), shape, "float32")
    config = transformers.AutoConfig.from_pretrained("hf")
    assert (config.dtype, config.max_position_embeddings) == (torch.float32, 99)
    assert not hasattr(config, "quantization_config")
    edit("source/config.json", model_type="of_my_own")
    notes = write_assets(Path("source"), Path("hf"), shape, "float32")
    assert any("config.json was not checked" in note for note in notes)


def test_generate_gives_an_earlier_export_the_ids_of_training(monkeypatch):
    write_run("qwen2")
    train_island("--training.steps=1")
    assert cli.dispatch(["export", "outputs/run", "-o", "export"]) == 0
    settings = json.loads(Path("export/tokenizer_config.json").read_text())
    settings.pop("auto_map", None)
    Path("export/tokenizer_config.json").write_text(json.dumps(settings))
    prompts = []
    monkeypatch.setattr(
        transformers.Qwen2ForCausalLM,
        "generate",
        lambda _, input_ids, **__: prompts.append(input_ids) or input_ids,
    )
    for run in ("export", "outputs/run"):
        generate(Generate(run=Path(run), prompt=TEXT))
    assert prompts[0].equal(prompts[1]) and prompts[0][0].tolist()[-9:] == trained_prompt()[-9:]


def spoil_source():
    edit("source/generation_config.json", max_new_tokens=-1)


def export_severities(text, *flags, purpose=findings.VALIDATE, has_begun=False):
    Path("run.toml").write_text(text)
    resolved = load_config("run.toml", flags)
    if has_begun:
        resolved = replace(resolved, defaults=resolved.defaults.as_begun())
    purpose = replace(purpose, skips=tuple(each for each in findings.ALL if each is not findings.hf_export))
    return [each.severity for each in findings.check(resolved, purpose)]


@pytest.mark.parametrize("text", [EXPERTS, BAD_FILE + QUEUED])
def test_only_a_new_run_that_may_export_is_stopped(text):
    spoil_source()
    assert export_severities(text) == export_severities(text, purpose=findings.SUBMIT) == ["error"]
    assert export_severities(text, purpose=findings.DRY_SUBMIT) == ["warning"]
    assert export_severities(text, has_begun=True) == []
    assert export_severities(text, "--job.require_hf_export=false") == []
    assert export_severities(text, "--checkpoint.enable=false") == []
    assert export_severities(text, "--island.id=1", "--semi_sync.num_islands=2") == []  # it only joins
    assert export_severities(text, purpose=findings.TRAINER) == []


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff\xfe{", b'{"eos_token_id": 1,}'])
def test_a_damaged_generation_config_is_found_before_the_queue(content):
    Path("source/generation_config.json").write_bytes(content)
    assert export_severities(BAD_FILE + QUEUED) == ["error"]


def test_the_refusal_of_a_routing_bias_names_both_remedies(capsys):
    Path("run.toml").write_text(EXPERTS)
    assert cli.dispatch(["validate", "run.toml"]) == 2
    said = capsys.readouterr().err
    assert "model.expert_bias: `export --format hf` will be refused" in said and "require_hf_export" in said
    assert cli.dispatch(["validate", "run.toml", "--model.expert_bias=false"]) == 0


@pytest.mark.titan03
def test_a_model_that_no_setting_makes_exportable_is_not_stopped():
    assert export_severities('model = {name = "gpt_oss", flavor = "debugmodel", n_layers = 1}') == []


def train_native(*overrides):
    run = held_out_run.write_run(Path("run").absolute(), layers=3, semi_sync='method = "none"')
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=["--training.steps=1", *overrides])


def test_a_refused_export_leaves_nothing_and_the_default_format_keeps_the_model(capsys):
    spoil_source()
    train_native("--model.hf_assets_path=source")
    assert cli.dispatch(["export", "run", "-o", "export", "--format=hf"]) == 2
    assert "rejects generation_config.json" in capsys.readouterr().err and not list(Path().glob("*export*"))
    assert cli.dispatch(["export", "run", "-o", "export"]) == 0
    assert "the format is safetensors" in capsys.readouterr().out
    assert not Path("export/config.json").exists()
    assert generate(Generate(run=Path("run"), prompt="And the")).startswith("And the")


def test_a_site_without_transformers_exports_and_is_not_stopped(monkeypatch, capsys):
    train_native()
    assert cli.dispatch(["export", "run", "-o", "checked"]) == 0
    monkeypatch.delattr("torchtitan_diloco.workflows.export.hf_check")
    monkeypatch.delitem(sys.modules, "torchtitan_diloco.workflows.export.hf_check")
    monkeypatch.setitem(sys.modules, "transformers", None)
    assert cli.dispatch(["export", "run", "-o", "export"]) == 0
    assert "was not checked" in capsys.readouterr().out
    assert Path("export/config.json").read_text() == Path("checked/config.json").read_text()
    spoil_source()
    assert export_severities(BAD_FILE + QUEUED) == []
    assert export_severities(EXPERTS) == ["error"]
    assert generate(Generate(run=Path("run"), prompt="And the")).startswith("And the")


def test_an_export_reads_the_checkpoints_index_once(monkeypatch):
    train_native()
    reads = []
    read = FileSystemReader.read_metadata
    monkeypatch.setattr(
        FileSystemReader, "read_metadata", lambda *args, **kw: reads.append(1) or read(*args, **kw)
    )
    assert cli.dispatch(["export", "run", "-o", "export"]) == 0
    assert len(reads) == 1
