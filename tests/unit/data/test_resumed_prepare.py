"""A resumed `data prepare` repeats little work, and writes the bytes of an unbroken one."""

import errno
import gzip
import io
import json
import random
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest

from tests.helpers.documents import numbered_documents
from torchtitan_diloco.data.preparing import parsers, parts, writer
from torchtitan_diloco.data.preparing import prepare as prepare_module
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.errors import UserError

FILES = 12
DOCUMENTS = numbered_documents(300)


def write_input(number: int, documents: list[str], more: str = "") -> Path:
    file = Path(f"in/{number:02}.jsonl.gz")
    rows = "".join(json.dumps({"text": text}) + "\n" for text in [*documents, None])
    file.write_bytes(gzip.compress((rows + more).encode()))
    return file


@pytest.fixture
def tokenized(tmp_path, monkeypatch) -> list[int]:
    """The numbers of the files that workers have read. The workers are threads, and blocks and files are tiny."""
    monkeypatch.chdir(tmp_path)
    Path("in").mkdir()
    for number in range(FILES):
        write_input(number, DOCUMENTS[number::FILES])
    numbers = []
    make_part = parts._make_part
    monkeypatch.setattr(
        parts,
        "_make_part",
        lambda group, *rest: (
            numbers.extend(int(chunk.path.name[:2]) for chunk in group) or make_part(group, *rest)
        ),
    )
    monkeypatch.setattr(parts, "ProcessPoolExecutor", lambda _, __, *start: ThreadPoolExecutor(1, "", *start))
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")  # a worker sets it
    monkeypatch.setattr(prepare_module, "CHUNK_BYTES", 100)
    monkeypatch.setattr(writer, "BLOCK_BYTES", 200)
    monkeypatch.setattr(writer, "SHARD_BYTES", 2000)
    return numbers


@pytest.fixture
def prepared(tokenized, tokenizer_dir):
    """Prepare a corpus, and return its bytes. The disk becomes full at a share ``until`` of the input."""

    def run(name: str, until: float = 2.0, seq_len: int = 8, **options) -> dict[str, bytes]:
        def progress(state) -> None:
            if state.bytes_read > until * state.bytes_total:
                raise OSError(errno.EDQUOT, "Disk quota exceeded")

        prepare_module.prepare(["in"], tokenizer_dir, seq_len, name, progress=progress, **options)
        assert not Path(f".{name}.parts").exists()
        return {file.name: file.read_bytes() for file in Path(name).iterdir()}

    return run


def test_only_a_truncated_input_is_tokenized_again(prepared, tokenized):
    write_input(2, DOCUMENTS[:20], "{\n")
    last = Path("in/11.jsonl.gz")
    whole = write_input(11, DOCUMENTS * 10).read_bytes()
    last.write_bytes(whole[:-20])
    with pytest.raises(UserError, match=r"11\.jsonl\.gz.*will be reused"):
        prepared("corpus", max_bad_rows=1)
    assert len(list(Path(".corpus.parts").glob("*.npy"))) <= 1  # the others are in the corpus's files
    last.write_bytes(whole)
    tokenized.clear()
    messages = []
    resumed = prepared("corpus", max_bad_rows=1, report=messages.append)
    assert tokenized == [11] and resumed == prepared("unbroken", max_bad_rows=1)
    assert "02.jsonl.gz:22" in str(messages) and "skipped 12 record(s)" in str(messages)


def test_a_journal_may_end_within_a_line(prepared):
    with pytest.raises(UserError, match="not enough space"):
        prepared("corpus", 0.5)
    with open(".corpus.parts/packed-8.jsonl", "a") as journal:
        journal.write('{"part":')
    assert prepared("corpus") == prepared("unbroken")


@pytest.mark.sample(5)
@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_any_sequence_of_faults_ends_with_the_bytes_of_an_unbroken_run(prepared, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(writer, "BLOCK_BYTES", rng.choice([18, 200, 1500]))
    for until in sorted(rng.uniform(0.2, 0.99) for _ in range(3)):
        with pytest.raises(UserError, match="not enough space"):
            prepared("corpus", until)
        work = Path(".corpus.parts")
        file = rng.choice(sorted([*work.glob("corpus-*/*"), *work.glob("*.jsonl")]))
        size = file.stat().st_size
        fault = rng.choice(["none", "replaced input", "cut", "zeros"])
        if fault == "replaced input":
            write_input(rng.randrange(FILES - 1), rng.sample(DOCUMENTS, rng.choice([0, 1, 30])))
        elif fault != "none":
            file.write_bytes(
                file.read_bytes()[: rng.randint(0, size)].ljust(size * (fault == "zeros"), b"\0")
            )
    resumed = prepared("corpus")
    monkeypatch.setattr(prepare_module, "CHUNK_BYTES", 1 << 30)
    assert resumed == prepared("unbroken")


def test_a_mistyped_sequence_length_discards_no_work(prepared, tokenized):
    with pytest.raises(UserError, match="not enough space"):
        prepared("corpus", until=0.8)
    with pytest.raises(UserError, match=r"has sequence length 8 .* gives sequence length 5"):
        prepared("corpus", seq_len=5)
    tokenized.clear()
    prepared("corpus")
    assert 0 not in tokenized


def test_the_numbered_parts_of_an_earlier_release_are_used(prepared, tokenized, monkeypatch):
    def as_released(folder, recipe, _encoder, groups, _bad_rows, hashes):
        key = parts.identity(recipe, [chunk for (chunk,) in groups], list(hashes.values()))
        (folder / "key").write_text(key)
        parts._start_worker(recipe)
        for number in range(FILES - 1):
            parts._make_part(groups[number], folder / f"part-{number:06d}.npy", 0)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(prepare_module, "Parts", as_released)
        with pytest.raises(KeyboardInterrupt):
            prepared("corpus")
    resumed = prepared("corpus")
    assert tokenized == list(range(FILES)) and resumed == prepared("unbroken")


def test_the_files_are_those_of_pyarrows_own_writer(prepared):
    written = prepared("corpus")["data-00000.arrow"]
    reader = pa.ipc.open_stream(written)
    expected = io.BytesIO()
    with pa.ipc.new_stream(expected, reader.schema) as stream:
        stream.write_table(reader.read_all())
    assert written == expected.getvalue()


@pytest.mark.parametrize(
    "name, form",
    [
        ("a.jsonl", '{"text": "a"}\n{"text": "%s"}\n{"text": "b"}\n'),
        ("a.json", '["a",\n"%s"]'),
        ("a.csv", "text\n%s\n"),
    ],
)
def test_a_record_beyond_the_limit_is_refused_before_its_end(tmp_path, monkeypatch, name, form):
    monkeypatch.setattr(parsers, "MAX_RECORD", 200_000)
    file = tmp_path / name
    file.write_text(form % ("w " * 10**6))
    with DocumentReader(file) as reader:
        with pytest.raises(UserError, match=f"{name}:2: a record of more than"):
            list(reader)
        assert reader.bytes_read < 10**6
    if name == "a.jsonl":
        with DocumentReader(file, on_bad=lambda *_: None) as reader:
            assert list(reader) == ["a", "b"]


@pytest.mark.parametrize("jobs", [1, None])
def test_small_files_share_parts_and_resume(prepared, tokenized, monkeypatch, jobs):
    for number in range(FILES, 100):
        write_input(number, DOCUMENTS[number : number + 3], "{\n" * (number == 70))
    size = sum(file.stat().st_size for file in Path("in").iterdir())
    monkeypatch.setattr(prepare_module, "CHUNK_BYTES", size // 2)
    with pytest.raises(UserError, match="not enough space"):
        prepared("corpus", 0.6, jobs=jobs, max_bad_rows=1)
    tokenized.clear()
    messages = []
    resumed = prepared("corpus", jobs=jobs, max_bad_rows=1, report=messages.append)
    reused, total = map(int, re.search(r"resuming: (\d+) of (\d+) parts", str(messages)).groups())
    assert total / 2 < reused <= total < 30 and 20 not in tokenized
    assert "70.jsonl.gz:5" in str(messages) and "skipped 100 record(s)" in str(messages)
    monkeypatch.setattr(prepare_module, "CHUNK_BYTES", 1 << 30)
    assert resumed == prepared("unbroken", max_bad_rows=1)


def test_the_malformed_rows_of_an_earlier_release_are_counted(prepared):
    write_input(2, DOCUMENTS[:20], "{\n")
    with pytest.raises(UserError, match="not enough space"):
        prepared("corpus", 0.8, max_bad_rows=1)
    (file,) = Path(".corpus.parts").glob("part-*.json")
    file.write_text('[0, [[22, "not JSON"]]]')
    with pytest.raises(UserError, match=r"02\.jsonl\.gz:22: not JSON\. To skip"):
        prepared("corpus")
