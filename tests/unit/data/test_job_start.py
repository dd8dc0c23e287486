"""A job opens a corpus without reading it, and commands check corpora before submission."""

import shutil
import tracemalloc
from pathlib import Path

import numpy as np
import psutil
import pytest

from tests.helpers.megatron import some_documents, write_megatron
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data import input_hashes, stamp
from torchtitan_diloco.data.corpus import Corpus, map_file
from torchtitan_diloco.data.preparing import writer
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.samples import is_verified, open_samples
from torchtitan_diloco.data.tokens import source
from torchtitan_diloco.errors import UserError

SEQ_LEN = 8


@pytest.fixture
def corpus(text_file: Path, tokenizer_dir: Path, tmp_path: Path) -> Path:
    prepare([text_file], tokenizer_dir, SEQ_LEN, tmp_path / "data" / "corpus")
    return tmp_path / "data" / "corpus"


def forbid_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    scans = (stamp, "verify"), (source, "scan"), (input_hashes, "sha256_file"), (Corpus, "_scan")
    for owner, name in scans:
        monkeypatch.setattr(owner, name, lambda *_, **__: pytest.fail("the job scanned the data"))


@pytest.mark.parametrize("lost", ["home", "shared"])
def test_either_stamp_of_prepare_spares_the_job_all_scans(
    corpus: Path,
    text_file: Path,
    tokenizer_dir: Path,
    own_cache: Path,
    monkeypatch: pytest.MonkeyPatch,
    lost: str,
) -> None:
    scanned = Corpus(corpus)
    shutil.rmtree(own_cache if lost == "home" else corpus.parent / stamp.SHARED_FOLDER)
    forbid_scans(monkeypatch)
    opened = open_samples(DataSource(path=str(corpus), prepare_from=str(text_file)), tokenizer_dir, SEQ_LEN)
    ids = np.arange(len(scanned))
    assert np.array_equal(opened.read(ids), scanned.read(ids))


def test_verify_stamps_copies_and_megatron_corpora(
    corpus: Path, tmp_path: Path, tokenizer_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = shutil.copytree(corpus.parent, tmp_path / "copy") / corpus.name  # with stamps and file times
    paths = [copy, write_megatron(tmp_path / "web", some_documents())]
    for path in paths:
        assert not is_verified(path)
        assert dispatch(["data", "verify", str(path)]) == 0
    forbid_scans(monkeypatch)
    for path in paths:
        assert len(open_samples(DataSource(path=str(path)), tokenizer_dir, SEQ_LEN)) > 0


def test_a_stamp_holds_under_another_mount_point(corpus: Path, tmp_path: Path) -> None:
    assert is_verified(corpus.parent.rename(tmp_path / "mounted") / corpus.name)


def test_verify_finds_silent_corruption_and_removes_the_stamp(
    corpus: Path, tmp_path: Path, tokenizer_dir: Path
) -> None:
    file = corpus / "data-00000.arrow"
    before = shutil.copy2(file, tmp_path / "before")
    file.write_bytes(file.read_bytes()[::-1])
    shutil.copystat(before, file)
    assert is_verified(corpus)
    assert dispatch(["data", "verify", str(corpus)]) == 2
    with pytest.raises(UserError, match="has changed"):
        open_samples(DataSource(path=str(corpus)), tokenizer_dir, SEQ_LEN)


def test_damaged_stamps_are_rewritten(
    corpus: Path, text_file: Path, tokenizer_dir: Path, own_cache: Path
) -> None:
    files = [*own_cache.rglob("checked-*"), *(corpus.parent / stamp.SHARED_FOLDER).iterdir()]
    files = [file for file in files if file.suffix != ".jsonl"]  # the inputs' hashes are only appended to
    before = [file.read_bytes() for file in files]
    for file in files:
        file.write_text("{")
    open_samples(DataSource(path=str(corpus), prepare_from=str(text_file)), tokenizer_dir, SEQ_LEN)
    assert [file.read_bytes() for file in files] == before != []


def test_without_a_writable_location_every_start_verifies(
    corpus: Path, own_cache: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for folder in (own_cache, corpus.parent / stamp.SHARED_FOLDER):
        shutil.rmtree(folder)
        folder.write_text("a file where the folder should be")
    for _ in range(2):
        stamp.verify_once(corpus)
    assert caplog.text.count("cannot store the stamp") == 2


def test_many_files_read_like_one_and_hold_no_descriptors(
    corpus: Path, text_file: Path, tokenizer_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BLOCK_BYTES", 1)  # some batches then have no document start
    monkeypatch.setattr(writer, "SHARD_BYTES", 10_000)
    assert len(prepare([text_file], tokenizer_dir, SEQ_LEN, tmp_path / "many").files) > 5
    many = stamp.open_corpus(tmp_path / "many")
    ids = np.arange(len(many))[::-1]
    assert np.array_equal(many.read(ids), Corpus(corpus).read(ids))
    assert not [file for file in psutil.Process().open_files() if str(many.path) in file.path]


def test_a_map_has_no_read_ahead_and_ends_with_its_last_view(text_file: Path) -> None:
    maps = Path("/proc/self/smaps")
    view = map_file(text_file)[3:9]
    assert view.tobytes() == text_file.read_bytes()[3:9] and not view.flags.writeable
    flags = maps.read_text().partition(str(text_file))[2].partition("VmFlags:")[2].partition("\n")[0]
    assert "rr" in flags.split()
    del view
    assert str(text_file) not in maps.read_text()


def test_a_megatron_sample_does_not_copy_the_index(tmp_path: Path, tokenizer_dir: Path) -> None:
    path = write_megatron(tmp_path / "web", [[[2, 3]]] * 50_000)
    samples = open_samples(DataSource(path=str(path)), tokenizer_dir, SEQ_LEN)
    tracemalloc.start()
    try:
        samples.read(np.array([7]))
        assert tracemalloc.get_traced_memory()[1] < path.with_suffix(".idx").stat().st_size / 5
    finally:
        tracemalloc.stop()


@pytest.fixture
def run_file(corpus: Path, tokenizer_dir: Path, tmp_path: Path) -> str:
    (tmp_path / "run.toml").write_text(
        f'job.dump_folder = "{tmp_path}"\nslurm.account = "project"\nsemi_sync.method = "none"\n'
        f'model = {{ flavor = "debugmodel", hf_assets_path = "{tokenizer_dir}" }}\n'
        f'training.seq_len = {SEQ_LEN}\ndata.sources = [{{ path = "{corpus}" }}]\n'
    )
    return str(tmp_path / "run.toml")


@pytest.mark.parametrize(
    "settings, message",
    [
        ("--training.seq_len 16", "training.seq_len: is 16, but the corpus"),
        ("--training.seq_len 16 --model.hf_assets_path absent", "was prepared for 8"),
        ("--model.hf_assets_path bundled:bpe2048", "is not the one that the corpus"),
        (
            "--training.seq_len 12 --data.sources [] --validation.enable --validation.dataset_path {}",
            "was prepared for 8",
        ),
    ],
)
def test_validate_compares_corpora_with_the_run(
    run_file: str, corpus: Path, capsys: pytest.CaptureFixture[str], settings: str, message: str
) -> None:
    assert dispatch(["validate", run_file]) == 0
    assert dispatch(["validate", run_file, *settings.format(corpus).split()]) == 2
    assert message in capsys.readouterr().err


def test_submit_reports_unverified_and_mismatched_corpora(
    run_file: str, corpus: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    submit = ["slurm", "submit", "--site", "leonardo", "--dry-run", run_file]
    assert dispatch(submit) == 0
    assert "data verify" not in capsys.readouterr().err
    shutil.copystat(__file__, corpus / "data-00000.arrow")
    assert dispatch([*submit, "--training.seq_len", "16"]) == 0
    warnings = capsys.readouterr().err
    assert f"data verify {corpus}`" in warnings and "was prepared for 8" in warnings
