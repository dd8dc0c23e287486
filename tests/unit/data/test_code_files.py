"""A file of code or Markdown is one document by default, except in a corpus or a run that began otherwise."""

import errno
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from tests.helpers.divided_corpora import TOKENIZER, command, prepare_share
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.tokenizer import auto_ending
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.preparing import prepare as prepare_module
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.samples import open_sources
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.migrations.settings import defaults_of

CODE = "import math\n\n\nclass Shape:\n    sides = {}\n\n    def area(self):\n        return math.pi\n"
FILES, PARAGRAPHS = 6, 3


@pytest.fixture(autouse=True)
def source_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("src").mkdir()
    for number in range(FILES):
        Path(f"src/shape{number}.py").write_text(CODE.format(number))


def documents(inputs, output="corpus", **options):
    return prepare(inputs, TOKENIZER, 8, output, jobs=1, **options).counts.documents


@pytest.mark.parametrize("name, count", [("a.py", 1), ("a.MD", 1), ("a.txt", PARAGRAPHS), ("a", PARAGRAPHS)])
def test_each_file_is_read_by_its_name(name, count):
    Path(name).write_text(CODE)
    Path("rows.jsonl").write_text('{"text": "one"}\n{"text": "two"}\n')
    assert documents([name, "rows.jsonl"]) == count + 2


def test_an_existing_corpus_stays_as_it_is():
    assert documents(["src"], input_format="auto") == FILES * PARAGRAPHS == documents(["src"])
    assert documents(["src"], "new") == FILES == documents(["src"], "new")
    with pytest.raises(UserError, match="was prepared without --format"):
        documents(["src"], "new", input_format="auto")


@pytest.mark.ci
@pytest.mark.parametrize("began_with, count", [("auto", FILES * PARAGRAPHS), (None, FILES)])
def test_an_unfinished_corpus_is_finished_as_it_began(began_with, count, monkeypatch):
    def fill_the_disk(progress):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(prepare_module, "CHUNK_BYTES", 100)
    with pytest.raises(UserError, match="will be reused"):
        documents(["src"], input_format=began_with, progress=fill_the_disk)
    assert documents(["src"]) == count


@pytest.mark.ci
@pytest.mark.parametrize("options, count", [(("--format", "auto"), FILES * PARAGRAPHS), ((), FILES)])
def test_a_wider_share_follows_the_parts_that_exist(options, count):
    command("divide", "--input", "src", "--output", "divided")
    prepare_share(Path("src"), Path("divided"), "0-30", 8, *options)
    shutil.rmtree("divided/part-00")
    prepare_share(Path("src"), Path("divided"), "0-99", 8)
    assert sum(load_manifest(part).counts.documents for part in Path("divided").glob("part-*")) == count


@pytest.mark.parametrize("path", ["corpus", "corpus.auto-00000000"])
@pytest.mark.parametrize("edition", [1, 2])
def test_a_new_site_of_an_earlier_run_cuts_the_code_although_it_has_prepared_it_whole(path, edition):
    Path("run.toml").write_text(
        f'model.name = "llama3"\ntraining.seq_len = 8\ndata.sources = [{{ path = "{path}", prepare_from = "src" }}]'
    )

    def documents_of_run(defaults):
        config = load_config("run.toml", defaults=defaults).config
        (corpus,) = open_sources(config)
        return load_manifest(corpus).counts.documents

    begun = RunDefaults(defaults_of({"job": {"edition": edition}}, {}), DefaultsSource.RUN)
    assert documents_of_run(RunDefaults()) == FILES
    assert documents_of_run(begun) == FILES * PARAGRAPHS
    assert documents_of_run(RunDefaults()) == FILES


def test_the_ending_of_a_path_is_that_of_earlier_releases():
    source = DataSource(path="", prepare_from="src")
    assert auto_ending(source, TOKENIZER, 8) == auto_ending(replace(source, format="auto"), TOKENIZER, 8)
