"""A run on a folder of token files is audited, evaluated and exported with the BOS of its documents."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer

from tests.helpers import held_out_run, tiny
from tests.helpers.chats import save_style
from tests.helpers.held_out_run import evaluate, validations, write_run
from tests.helpers.token_files import write_folder
from torchtitan_diloco import cli, configure
from torchtitan_diloco.data.corpus import Corpus
from torchtitan_diloco.data.preparing.prepare import prepare

pytestmark = pytest.mark.ci


def train(tmp_path: Path, *overrides: str, bos: bool) -> Path:
    """Train on token files, with a tokenizer whose post-processor adds BOS. ``run/corpus`` is a prepared corpus."""
    run, tokenizer = write_run(tmp_path / "run"), save_style(tmp_path / "tokenizer", "llama3")
    prepare([run / "text.txt"], tokenizer, 16, run / "corpus")
    write_folder(run / "web", "datatrove", bos=bos)
    text = (run / "config.toml").read_text().replace('bundled:bpe2048"', f'{tokenizer}", vocab_size = 2056')
    (run / "config.toml").write_text(text.replace(f'corpus", prepare_from = "{run}/text.txt"', 'web"'))
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=list(overrides))
    return run


def prompt_start(run: Path, name: str = "hf") -> list[int]:
    assert cli.dispatch(["export", str(run), "--output", str(run / name), "--format", "hf"]) == 0
    tokenizer = Tokenizer.from_file(str(run / name / "tokenizer.json"))
    tokenizer.no_padding()
    return tokenizer.encode("").ids


@pytest.fixture(autouse=True)
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_a_folder_is_held_out_audited_and_exported_with_its_bos(tmp_path: Path) -> None:
    run = train(tmp_path, "--data.assignment=elastic", bos=True)
    assert evaluate(run)["loss"] == pytest.approx(validations(run)[7], rel=1e-5)
    assert cli.dispatch(["data", "audit", str(run)]) == 0
    shutil.rmtree(run / "web")
    assert prompt_start(run) == [0]


@pytest.mark.slow
def test_validation_eval_and_export_omit_a_bos_that_training_never_had(tmp_path: Path) -> None:
    run = train(tmp_path, f"--validation.dataset_path={tmp_path}/run/corpus", bos=False)
    shutil.rmtree(run / "web")
    corpus, found = Corpus(run / "corpus"), evaluate(run, "--data", str(run / "corpus"))
    assert found["loss"] == pytest.approx(validations(run)[7], rel=1e-5)
    assert found["tokens"] == 16 * len(corpus) - (corpus.read(np.arange(len(corpus))).inputs == 0).sum()
    assert prompt_start(run) == []


def test_an_earlier_record_is_completed_from_the_corpus_or_gives_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(configure, "BOS", "unknown to this release")
        run = train(tmp_path, bos=False)
    assert prompt_start(run) == [] and "does not record" not in "".join(capsys.readouterr())
    shutil.rmtree(run / "web")
    assert prompt_start(run, "later") == [0] and "does not record whether" in "".join(capsys.readouterr())
