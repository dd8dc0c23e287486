"""transformers encodes a prompt, and ends a text, as the training data did."""

import json
import shutil
from pathlib import Path

import pytest
from tokenizers import Tokenizer, processors

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.tokenizer import tokenizer_sha256, training_folder
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.workflows.export.hf_assets import write_assets

BOS, EOS = "<|begin_of_text|>", "<|end_of_text|>"
BOTH = {"bos_token": BOS, "eos_token": EOS}
TEXT = "And the LORD'S 1234 sons,\n\n  said:(cafe\u0301)"


def save_tokenizer(folder: Path, settings: dict, template: str = "") -> Path:
    shutil.copytree(resolve("bundled:bpe2048"), folder)
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    if template:
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
        tokenizer.post_processor = processors.TemplateProcessing(template, None, [(BOS, 0), (EOS, 1)])
        tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def exported(source: Path, model: str = "llama3", add_bos: bool = True) -> Path:
    (folder := source.with_name(f"{source.name}-hf")).mkdir()
    notes = write_assets(source, folder, flavor_shape(model, "debugmodel"), "float32", add_bos)
    files = (one / "tokenizer.json" for one in (training_folder(source, ""), folder))
    first_ids = {Tokenizer.from_file(str(file)).encode(TEXT).ids[0] for file in files}
    assert ["BOS" in note for note in notes] == [True] * (len(first_ids) - 1)
    return folder


@pytest.mark.sample(5)
@pytest.mark.ci
@pytest.mark.parametrize("model", ["llama3", "qwen3"])
@pytest.mark.parametrize(
    "settings, template",
    [
        (BOTH, ""),
        (BOTH, f"{BOS} $A"),
        (BOTH, f"$A {EOS}"),
        (BOTH | {"add_bos_token": False, "add_prefix_space": True, "tokenizer_class": "GPT2Tokenizer"}, ""),
        ({"bos_token": EOS, "eos_token": EOS}, ""),
        ({"bos_token": None, "eos_token": EOS}, ""),
        ({}, ""),
    ],
)
def test_a_prompt_is_the_start_of_a_document(
    tmp_path: Path, model: str, settings: dict, template: str
) -> None:
    from transformers import AutoTokenizer, GenerationConfig

    source = save_tokenizer(tmp_path / "source", settings, template)
    *prompt, end = CorpusTokenizer(source).encode([TEXT])[0].tolist()
    first = exported(source, model)
    for folder in (first, exported(first, model)):
        tokenizer = AutoTokenizer.from_pretrained(folder)
        assert tokenizer(TEXT).input_ids == prompt and len(tokenizer) == 2048
        assert tokenizer.eos_token_id == GenerationConfig.from_pretrained(folder).eos_token_id == end
        # Training can continue from the export, on old and new corpora.
        assert tokenizer_sha256(folder) == tokenizer_sha256(source)
        assert CorpusTokenizer(folder).encode([TEXT])[0].tolist() == [*prompt, end]


def test_an_edited_export_is_another_tokenizer(tmp_path: Path) -> None:
    folder = exported(save_tokenizer(tmp_path / "source", BOTH))
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens(["<tool>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    assert CorpusTokenizer(folder).encode(["<tool>"])[0].tolist() == [0, 2048, 1]
    assert tokenizer_sha256(folder) != tokenizer_sha256(tmp_path / "source")


def test_generation_keeps_its_settings_and_stops_at_the_trained_end(tmp_path: Path) -> None:
    source = save_tokenizer(tmp_path / "source", BOTH)
    (source / "generation_config.json").write_text('{"bos_token_id": 5, "eos_token_id": 7, "top_k": 3}')
    written = json.loads((exported(source) / "generation_config.json").read_text())
    assert written.items() >= {"bos_token_id": 0, "eos_token_id": 1, "top_k": 3}.items()


def test_no_bos_is_added_if_the_loader_added_none(tmp_path: Path) -> None:
    folder = exported(save_tokenizer(tmp_path / "source", BOTH), add_bos=False)
    assert Tokenizer.from_file(str(folder / "tokenizer.json")).encode("").ids == []


def test_every_file_states_the_context_length_of_the_model(tmp_path: Path) -> None:
    source = save_tokenizer(tmp_path / "source", BOTH | {"model_max_length": 8})
    (source / "generation_config.json").write_text('{"max_length": 8}')
    tokenizer = Tokenizer.from_file(str(source / "tokenizer.json"))
    tokenizer.enable_truncation(8)
    tokenizer.save(str(source / "tokenizer.json"))
    folder = exported(source)
    field = lambda file, name: json.loads((folder / f"{file}.json").read_text())[name]
    length = field("config", "max_position_embeddings")
    assert (
        field("tokenizer_config", "model_max_length")
        == field("generation_config", "max_length")
        == length
        > 8
    )
    assert field("tokenizer", "truncation") is None
    assert tokenizer_sha256(folder) == tokenizer_sha256(source)
