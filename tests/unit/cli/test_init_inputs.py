"""``init`` builds its file from the user's text, tokenizer and model."""

import base64
import gzip
import json
import shutil
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from tests.helpers.weight_folders import add_weights
from torchtitan_diloco import api
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.init import recipes
from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.validation.warnings import interval_notes
from torchtitan_diloco.data.reading.samples import open_sources
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init import model

with gzip.open(resolve("bundled:kjv"), "rt") as bible:
    ENGLISH = bible.read(4000)
KOREAN = "".join(f"{day}일에 강물이 불어났고, 우리는 그것을 기록했다.\n" for day in range(70))
PYTHON = Path(hf_config.__file__).read_text()[:4000]
SMALL_RECIPES = [name for name, text in recipes().items() if "prepare_from" in text]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("notes.txt").write_text(ENGLISH)
    shutil.copytree(resolve("bundled:bpe2048"), "base")
    shape = {"hidden_size": 600, "num_hidden_layers": 4, "num_attention_heads": 6, "intermediate_size": 64}
    rest = {"model_type": "llama", "vocab_size": 2048, "max_position_embeddings": 256}
    Path("base/config.json").write_text(json.dumps(shape | rest))
    add_weights(Path("base"))


def init(*arguments: str):
    assert dispatch(["init", *arguments, "-o", "run.toml"]) == 0
    return load_config("run.toml").config


def corpus(*overrides: str):
    (opened,) = open_sources(load_config("run.toml", overrides).config).values()
    return opened


def warnings(*overrides: str) -> list[str]:
    return [one for one in findings.check(load_config("run.toml", overrides)) if one.severity != "note"]


def test_several_texts_become_a_mixture_with_their_weights():
    Path("code").mkdir()
    Path("code/notes.py").write_text(PYTHON)
    config = init("--text", "notes.txt", "--text", "code/notes.py", "--weights", "3,1")
    assert [(one.prepare_from, one.weight) for one in config.data.sources] == [
        ("notes.txt", 3),
        ("code/notes.py", 1),
    ]
    assert len({corpus.digest for corpus in open_sources(config).values()}) == 2
    assert warnings() == []


@pytest.mark.parametrize("has_tokenizer", [True, False])
def test_a_hugging_face_config_trains_from_scratch(has_tokenizer):
    if not has_tokenizer:
        Path("base/tokenizer.json").unlink()
    config = init("--text", "notes.txt", "--hf-config", "base/config.json")
    assert (config.model.dim, config.model.n_layers, config.checkpoint.initial_load_path) == (600, 4, None)
    assert (Path(config.model.hf_assets_path) == Path("base")) == has_tokenizer
    assert corpus().vocab_size <= config.model.vocab_size


@pytest.mark.parametrize("text", [ENGLISH, KOREAN, PYTHON], ids=["English", "Korean", "Python"])
def test_a_short_text_gets_its_own_tokenizer_and_about_three_epochs(text):
    Path("notes.txt").write_text(text)
    config = init("--text", "notes.txt")
    tokenizer = vocabulary_of(config.model.hf_assets_path).tokenizer
    ids = tokenizer.encode(text).ids
    assert tokenizer.decode(ids) == text
    assert len(ids) < 0.6 * len(text)
    assert 2 < 2 * config.training.steps / len(corpus()) <= 3
    assert warnings() == []
    assert api.init("run.toml", text="notes.txt") == Path("run.toml"), "the same tokenizer is trained again"


@pytest.mark.sample(6)
@pytest.mark.ci
@pytest.mark.parametrize("recipe", SMALL_RECIPES)
def test_every_small_recipe_keeps_its_method(recipe):
    config = init(recipe, "--text", "notes.txt")
    plain = load_config(api.init("plain.toml", recipe=recipe)).config
    method = attrgetter("method", "sync_every", "fragments", "overlap", "merge", "outer")
    assert method(config.semi_sync) == method(plain.semi_sync)
    assert not any(interval_notes(config))
    corpus()
    assert warnings() == []


def test_a_path_stays_text():
    name = '"$HOME" \\1 [é] # .txt'
    Path(name).write_text(ENGLISH)
    assert init("--text", name).data.sources[0].prepare_from == name


def test_each_file_of_a_folder_is_a_document_and_pictures_are_skipped(capsys):
    Path("texts/test").mkdir(parents=True)
    for name in ("README.md", "blood test.md", "train.py", "test/test.py"):
        Path("texts", name).write_text(ENGLISH)
    Path("texts/__init__.py").touch()
    Path("texts/plot.PNG").write_bytes(bytes(99))
    init("--text", "texts")
    assert "skipped 1 file(s) without plain text (.png)" in capsys.readouterr().out
    assert corpus().manifest.counts.documents == 4
    assert corpus().manifest.counts.documents == 4, "the stored corpus is recognized"


PICTURE = base64.b64encode(np.random.default_rng(0).bytes(9000)).decode()


def test_a_folder_of_code_is_recognized_although_its_largest_file_is_a_notebook(capsys):
    write_texts("train.py")
    cell = {"cell_type": "code", "source": ["plot()"], "outputs": [{"data": {"image/png": PICTURE}}]}
    Path("texts/plots.ipynb").write_text(json.dumps({"cells": [cell]}, indent=1))
    init("--text", "texts", "--tokenizer", "bundled:bpe2048")
    assert "warning" not in capsys.readouterr().out
    assert corpus().manifest.counts.documents == 2
    assert len(corpus()) * corpus().manifest.seq_len < len(ENGLISH) / 2


@pytest.mark.parametrize(
    "word, is_warned", [(PICTURE, True), ("GATTACA" * 999, False)], ids=["picture", "DNA"]
)
def test_pictures_inside_other_files_get_a_warning(word, is_warned, capsys):
    Path("notes.txt").write_text(f"{ENGLISH} ![](data:image/png;base64,{word})")
    init("--text", "notes.txt", "--tokenizer", "bundled:bpe2048")
    assert ("warning: about 75% of the text is base64" in capsys.readouterr().out) == is_warned


@pytest.mark.parametrize(
    "total, gpus, lines",
    [(1e8, "", ["warning"]), (2e9, "", []), (2e9, "0", ["GPUs", "warning"]), (2e10, "0", ["GPUs"])],
)
def test_a_model_that_exceeds_this_machine_gets_a_warning(total, gpus, lines, monkeypatch, capsys):
    monkeypatch.setattr(
        "torchtitan_diloco.workflows.init.has_torchft", lambda: True
    )  # a hub needs memory too
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=total))
    monkeypatch.delenv("HIP_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", gpus)
    init("--text", "notes.txt", "--model", "base")
    printed = capsys.readouterr().out.splitlines()
    assert [line.partition(":")[0] for line in printed if " memory" in line] == lines


@pytest.mark.parametrize(
    "kind, advice",
    [
        ("gpt2", "such as Gemma 3, OLMo 2, Mistral, Qwen2 or SmolLM3"),
        ("qwen3_moe", 'set model.name = "qwen3"'),
        ("gpt_oss", 'set model.name = "gpt_oss"'),
    ],
)
def test_the_advice_for_another_architecture_names_only_models_that_exist(kind, advice):
    Path("base/config.json").write_text(json.dumps({"model_type": kind}))
    with pytest.raises(api.UserError, match=advice):
        api.init("run.toml", text="notes.txt", model="base")


def test_a_column_of_any_name_reaches_the_corpus():
    Path("rows.jsonl").write_text(f"{json.dumps({'content': ENGLISH})}\n" * 3)
    init("--text", "rows.jsonl", "--text-key", "content")
    assert corpus().manifest.counts.documents == 3


def test_another_length_or_tokenizer_gets_its_own_corpus():
    init("--text", "notes.txt")
    first = corpus()
    assert f'"{first.path}"' in Path("run.toml").read_text()
    assert corpus("--training.seq_len=24").manifest.seq_len == 24
    assert corpus("--model.hf_assets_path=base").vocab_size == 2048
    assert corpus().digest == first.digest


def test_a_tokenizer_for_another_language_gets_a_warning(capsys):
    Path("notes.txt").write_text(KOREAN)
    init("--text", "notes.txt", "--tokenizer", "bundled:bpe2048")
    assert "warning: the tokenizer splits" in capsys.readouterr().out


@pytest.mark.parametrize("per_fragment, fragments", [(2e7, 1), (3e6, 3), (1e3, 10)])
def test_a_large_pretrained_model_is_synced_in_fragments(per_fragment, fragments, monkeypatch):
    monkeypatch.setattr(model, "PARAMETERS_PER_FRAGMENT", per_fragment)  # the model has 8.7M
    assert init("--text", "notes.txt", "--model", "base").semi_sync.fragments == fragments
    assert warnings() == []


@pytest.mark.sample(9)
@pytest.mark.ci
@pytest.mark.parametrize("recipe", SMALL_RECIPES)
def test_the_chosen_fragments_suit_every_recipe(recipe, monkeypatch):
    monkeypatch.setattr(model, "PARAMETERS_PER_FRAGMENT", 1e3)
    sync = init(recipe, "--text", "notes.txt", "--model", "base").semi_sync
    assert (sync.fragments > 1) == sync.traits.shared_anchor


def test_a_pretrained_model_brings_its_shape_tokenizer_and_rate():
    config = init("--text", "notes.txt", "--model", "base")
    assert (config.model.n_layers, config.model.hf_assets_path, config.optimizer.lr) == (4, "base", 5e-5)
    assert warnings() == []
    assert "only the first 1 of 4 layers" in warnings("--model.n_layers=1")[0]


@pytest.mark.parametrize(
    "arguments, message",
    [
        ("--text absent.txt", "no file or folder absent.txt"),
        ("--text two\nlines", "give the path"),
        ("--text rows.jsonl", "--text-key"),
        ("--text rows.jsonl --text-key body", "too few"),
        ("--text blank.txt", "holds no text"),
        ("--text header.csv", "holds no text"),
        ("--text .", "would become part of the text"),
        ("--text notes.txt --text-key body", "without columns"),
        ("--text notes.txt --model absent", "there is no folder"),
        ("--text notes.txt --model .", "config.json"),
        ("--text notes.txt --tokenizer .", "no tokenizer.json"),
        ("--model base", "--text: is needed"),
        ("llama3_8b --text notes.txt", "does not tokenize text"),
        ("--list --text notes.txt", "writes no file"),
    ],
)
def test_unusable_inputs_are_refused_before_anything_is_written(arguments, message, capsys):
    Path("rows.jsonl").write_text('{"body": "Some words."}\n')
    Path("blank.txt").write_text(" \n")
    Path("header.csv").write_text("id,text\n")
    before = set(Path().iterdir())
    assert dispatch(["init", *arguments.split(" ")]) == 2
    assert message in capsys.readouterr().err
    assert set(Path().iterdir()) == before


def test_a_script_keeps_the_file_that_the_previous_release_wrote_for_its_text():
    earlier = (
        recipes()["quickstart"].replace("bundled:kjv", "notes.txt").replace("the bundled text", "your text")
    )
    Path("run.toml").write_text(earlier)
    assert api.init("run.toml", text="notes.txt").read_text() == earlier
    for recipe, message in (("quickstrat", "unknown recipe"), ("streaming", "already exists")):
        with pytest.raises(api.UserError, match=message):
            api.init("run.toml", text="notes.txt", recipe=recipe)


def write_texts(names: str) -> None:
    for name in names.split():
        file = Path("texts", name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text('{"text": "Some words."}\n' if ".json" in name else ENGLISH)


@pytest.mark.parametrize(
    "names", ["book.txt train.jsonl test.jsonl", "train.txt test.txt get.sh", "train/a.md test/a.md"]
)
def test_other_files_do_not_hide_a_test_split(names):
    write_texts(names)
    with pytest.raises(api.UserError, match="mixes training and evaluation splits"):
        api.init("run.toml", text="texts")


def test_records_that_are_read_as_plain_text_get_a_warning(capsys):
    write_texts("book.txt rows.jsonl")
    init("--text", "texts")
    assert "warning: 1 file(s) of records, such as texts/rows.jsonl" in capsys.readouterr().out


@pytest.mark.parametrize("text", ["texts", "texts/**/*"])
def test_a_repository_may_hold_fixtures_and_binary_files(text, capsys):
    write_texts("train.py docs/train.md requirements-dev.txt tests/train.txt tests/test.txt sub/state.json")
    np.save("texts/weights.npy", np.random.default_rng(0).random(2000))
    Path("texts/plot.png").write_bytes(bytes(99))
    init("--text", text)
    assert "skipped 2 file(s) without plain text (.npy, .png)" in capsys.readouterr().out
    assert corpus().manifest.counts.documents == 6
    assert corpus().manifest.counts.documents == 6, "the stored corpus is recognized"


def test_a_renamed_corpus_keeps_its_variable(monkeypatch):
    monkeypatch.setenv("SCRATCH", "/scratch")
    Path("run.toml").write_text(
        'model.hf_assets_path = "base"\n'
        'data.sources = [{path = "$SCRATCH/a.auto-00000000", prepare_from = "notes.txt"}]'
    )
    resolved = load_config("run.toml")
    path = resolved.config.data.sources[0].path
    assert not path.endswith("00000000")
    assert resolved.written_paths[path] == path.replace("/scratch", "$SCRATCH")
