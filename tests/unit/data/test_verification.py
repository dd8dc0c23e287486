"""Verification looks at what the tokens are, keeps its progress, and scales to any number of files."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.helpers.documents import EOS
from tests.helpers.token_files import documents_of, write_folder, write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data import manifest, stamp
from torchtitan_diloco.data.corpus import Corpus
from torchtitan_diloco.data.preparing import writer
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.data.tokens import source
from torchtitan_diloco.data.tokens.formats import IdStatistics
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import UserError

BUNDLED = "bundled:bpe2048"


@pytest.fixture
def data(tmp_path, monkeypatch, capsys):
    """Run a `data` command, check its exit code, and return all that it prints."""
    monkeypatch.chdir(tmp_path)

    def run(words: str, code: int = 0) -> str:
        found = dispatch(["data", *words.split()])
        text = "".join(capsys.readouterr())
        assert found == code, text
        return text

    return run


def calls_of(monkeypatch, module, name: str) -> list:
    calls = []
    original = getattr(module, name)
    monkeypatch.setattr(module, name, lambda first, *rest: calls.append(first) or original(first, *rest))
    return calls


@pytest.mark.parametrize("kind", ["megatron", "datatrove", "numpy", "olmo with table"])
def test_a_half_written_file_is_named_and_only_its_repair_is_read_again(data, kind, monkeypatch):
    write_folder(Path("web"), kind)
    file = write_tokens(Path("web/long"), documents_of(9, 400), kind)
    whole = file.read_bytes()
    file.write_bytes(whole[:4000].ljust(len(whole), b"\0"))
    assert f"{file} has 2," in data("verify web", 2)
    file.write_bytes(whole)
    scanned = calls_of(monkeypatch, source, "scan")
    assert "no damage found" in data("verify web")
    assert [one.path for one in scanned] == [file]
    data("verify web")
    assert len(scanned) == 5  # a finished pass leaves nothing to resume


def test_verify_reads_a_file_that_a_failed_job_knew_only_from_its_stamp(data):
    file = write_tokens(Path("web/long"), [[5] + [0] * 2000 + [EOS]])
    found = source.scan(source.read_header(file))
    source.file_stamp(file).write({key: found[key] for key in ("idx", "bin", "largest")})  # as in 0.5.0
    source.TokenSource("web").verify()  # the job ends before `record`
    assert "zeros in a row" in data("verify web", 2)


def test_a_run_of_zeros_is_measured_across_pieces():
    ids = np.ones(5000, "<u2")
    ids[300:600] = ids[1000:3400] = 0
    statistics = IdStatistics()
    for begin in range(0, len(ids), 512):
        statistics.add(ids[begin : begin + 512])
    assert statistics.zeros == [1024, 2304] and statistics.sums == [2300, 2300]


@pytest.mark.parametrize("path", ["web", "web/padded.bin"])
def test_accepted_files_pass_at_every_site_until_they_change(data, tokenizer_dir, path):
    write_tokens(Path("web/padded"), [[5] + [0] * 2000 + [EOS]])
    assert f"data verify {path} --accept" in data(f"verify {path}", 2)
    data(f"verify {path} --accept")
    shutil.copytree("web", "site/web")
    assert not open_samples(DataSource(path=f"site/{path}"), tokenizer_dir, 8).suspicions
    write_tokens(Path("web/padded"), [[0] * 3000])
    assert "--update --accept" in data(f"verify {path} --update", 2)


@pytest.mark.parametrize(
    "parts, merged, other",
    [("web_{}_text", ["web_text"], ""), ("web_{}_text", ["web_text"], "news"), ("p/{}", ["m/a", "m/b"], "news"),
     ("{}", ["9"], "")],
)  # fmt: skip
def test_a_shuffled_merge_beside_its_parts_is_named(data, parts, merged, other):
    for seed in range(3):
        write_tokens(Path("web", parts.format(seed)), documents_of(seed))
    if other:
        write_tokens(Path("web", other), documents_of(7))
    data("verify web")
    documents = sorted(ids for seed in range(3) for ids in documents_of(seed))
    for number, name in enumerate(merged):
        write_tokens(Path("web", name), documents[number :: len(merged)])
    text = data("verify web --update", 2)
    assert "counts twice" in text and f"web/{merged[0]}.bin" in text and "news" not in text


def test_files_of_equal_size_are_no_copies(data):
    for seed in range(2):
        write_tokens(Path(f"web/{seed}"), [np.random.default_rng(seed).integers(2, 99, 999).tolist()])
    assert "no damage found" in data("verify web")


@pytest.mark.parametrize("path", ["web", "web/*/*.bin"])
@pytest.mark.parametrize("name", ["a/x.bin.partial", "a/.x.bin.Gk3z9Q", "a/x.bin.0aB1c2D3", "dead"])
def test_a_folder_in_transfer_gets_no_file_list(data, path, name):
    write_folder(Path("web/a"))
    if name == "dead":
        Path("web", name).symlink_to("nowhere")
    else:
        Path("web", name).touch()
    assert f"web/{name}" in data(f"verify {path}", 2)
    Path("web", name).unlink()
    write_tokens(Path("web/a/x"), documents_of(8))
    assert "of 4 files" in data(f"verify {path}")


def test_one_file_of_another_tokenizer_is_named(data):
    text = "And the king said unto his servants, Bring me bread; and they brought it. " * 40
    ids = vocabulary_of(BUNDLED).tokenizer.encode(text, add_special_tokens=False).ids
    write_tokens(Path("web/own"), [[*ids, EOS]], "datatrove")
    shown = data(f"inspect web --tokenizer {BUNDLED}")
    assert "And the king said" in shown and "some/tokenizer" in shown and "warning" not in shown
    assert f"the ids {ids[0]} {ids[1]} " in data("inspect web")
    write_tokens(Path("web/other"), [[*(number // 2 + 2 for number in ids), EOS]], "datatrove")
    assert "warning: the ids of web/other.ds are not" in data(f"verify web --tokenizer {BUNDLED}")


def test_two_bytes_cannot_hold_a_large_vocabulary(data, make_tokenizer):
    large = make_tokenizer(words=66_000)
    for width in (2, 4):
        write_folder(Path(f"web{width}"), width=width)
        assert ("have wrapped" in data(f"inspect web{width} --tokenizer {large}")) == (width == 2)


def test_a_topic_is_no_evaluation_split(data):
    for seed, name in enumerate(["software_dev", "games"]):
        write_tokens(Path("web", name, "0"), documents_of(seed))
    data("inspect web")
    Path("web/games").rename("web/software_train")
    assert "evaluation splits" in data("inspect web", 2)


def test_shuffled_windows_may_end_within_a_document(data, tokenizer_dir):
    ids = np.tile(np.array([20, EOS, 21, 22, 23], "<u2"), 1000)
    ids[: 2 * 2049].tofile("usual.ds")
    data(f"verify usual.ds --tokenizer {tokenizer_dir}")
    ids.tofile("other.ds")
    assert "truncated" in data(f"verify other.ds --tokenizer {tokenizer_dir}", 2)
    data("verify other.ds --accept")
    assert len(open_samples(DataSource(path="other.ds"), tokenizer_dir, 8)) == 624


@pytest.fixture
def corpus(tmp_path, text_file, tokenizer_dir, monkeypatch) -> Path:
    """A prepared corpus of many files."""
    monkeypatch.setattr(writer, "BLOCK_BYTES", 200)
    monkeypatch.setattr(writer, "SHARD_BYTES", 1000)
    prepare([text_file], tokenizer_dir, 8, tmp_path / "corpus")
    return tmp_path / "corpus"


def test_verifying_a_prepared_corpus_resumes_after_a_repair(data, corpus, monkeypatch):
    file = corpus / "data-00001.arrow"
    whole = file.read_bytes()
    file.write_bytes(bytes(len(whole)))
    assert "data-00001.arrow has changed" in data("verify corpus", 2)
    file.write_bytes(whole)
    hashed = calls_of(monkeypatch, manifest, "sha256_file")
    data("verify corpus")
    assert [path.name for path in hashed] == [file.name]


def test_a_file_is_mapped_only_when_it_is_read(corpus):
    opened = stamp.open_corpus(corpus)
    opened.read(np.array([0]))
    assert Path("/proc/self/maps").read_text().count(f"{corpus}/data-") == 1
    (corpus / "data-00001.arrow").unlink()
    with pytest.raises(UserError, match=r"data-00001\.arrow is missing; copy it again"):
        opened.read(np.arange(len(opened)))


def test_an_open_corpus_survives_a_change_of_the_working_directory(corpus, monkeypatch):
    monkeypatch.chdir(corpus.parent)
    opened = Corpus(corpus.name)
    monkeypatch.chdir(corpus)
    ids = np.arange(len(opened))
    assert np.array_equal(opened.read(ids), Corpus(corpus).read(ids))


def test_the_layout_of_an_earlier_release_is_converted_without_a_scan(corpus, own_cache, monkeypatch):
    scanned = Corpus(corpus)
    shutil.rmtree(own_cache)
    shutil.rmtree(corpus.parent / stamp.SHARED_FOLDER)
    files = [corpus / "manifest.json", *(corpus / record.name for record in scanned.manifest.files)]
    stamp.Stamp(corpus / "layout", files).write({"batches": scanned.layout.tolist()})
    monkeypatch.delattr(Corpus, "_scan")
    ids = np.arange(len(scanned))
    for _ in range(2):
        assert np.array_equal(stamp.open_corpus(corpus).read(ids), scanned.read(ids))
