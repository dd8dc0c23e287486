"""The same documents give the same corpus in every supported form, and bad input is refused with its cause."""

import csv
import io
import json
import lzma
import re
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.helpers.divided_corpora import ensure_prepared
from torchtitan_diloco import assets
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data import splits
from torchtitan_diloco.data.preparing import parsers
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.prepare import load_manifest, prepare
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.errors import UserError

TOKENIZER = "bundled:bpe2048"
TEXTS = [f'Document {i}: café, "quoted"; 日本語.\nSecond\tline.' for i in range(12)]
RECORDS = [{"id": i, "ok": False, "text": text} for i, text in enumerate(TEXTS)]
LINES = [json.dumps(record).encode() + b"\n" for record in RECORDS]
JSONL = b"".join(LINES)
CODECS = ("gzip", "zstd", "bz2", "lz4", "xz")


def compress(content: bytes, codec: str) -> bytes:
    return lzma.compress(content) if codec == "xz" else written(pa.CompressedOutputStream, codec, content)


def written(writer: Any, option: Any, content: Any) -> bytes:
    sink = pa.BufferOutputStream()
    with writer(sink, option) as stream:
        stream.write(content)
    return sink.getvalue().to_pybytes()


def table(writer: Any, column: pa.Array) -> bytes:
    content = pa.table({"text": column})
    return written(writer, content.schema, content)


def delimited(delimiter: str) -> bytes:
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerows([("id", "text"), *enumerate(TEXTS)])
    return out.getvalue().encode("utf-8-sig")


FORMS = {
    "jsonl": JSONL,
    "text": "\n\n".join(TEXTS).encode(),
    "array": json.dumps(RECORDS).encode(),
    "indented array": json.dumps(RECORDS, indent=1, ensure_ascii=False).encode(),
    "indented objects": "\n".join(json.dumps(record, indent=1) for record in RECORDS).encode(),
    "csv": delimited(","),
    "semicolons": delimited(";"),
    "tsv": delimited("\t"),
    "parquet": table(pq.ParquetWriter, pa.array([None, *TEXTS])),
    "ipc file": table(pa.ipc.new_file, pa.array(TEXTS).dictionary_encode()),
    "ipc stream": table(pa.ipc.new_stream, pa.array(TEXTS, pa.large_binary())),
    **{codec: compress(JSONL[:100], codec) + compress(JSONL[100:], codec) for codec in CODECS},
}


def read(file: Path, content: bytes, **options: Any) -> list[str]:
    file.write_bytes(content)
    with DocumentReader(file, **options) as reader:
        return list(reader)


@pytest.mark.parametrize("form", FORMS)
def test_the_format_is_detected_by_content(
    tmp_path: Path, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for size in (1, 7, 1000):
        monkeypatch.setattr(parsers, "PIECE_CHARACTERS", size)
        assert read(tmp_path / "shard_00", FORMS[form]) == TEXTS


@pytest.mark.parametrize("form", [form for form in FORMS if form != "text"])
def test_a_truncated_file_is_refused(tmp_path: Path, form: str) -> None:
    with pytest.raises(UserError, match=r"shard_00.*(damaged|not JSON|truncated)"):
        read(tmp_path / "shard_00", FORMS[form][:-13])


@pytest.mark.parametrize(
    "text", ["[1] A note", "text, he said\nand, again", '{"a": 1} is JSON', "\ta\n\tb\n\tc"]
)
def test_prose_is_not_mistaken_for_records(tmp_path: Path, text: str) -> None:
    assert read(tmp_path / "book", text.encode()) == [text]


@pytest.mark.parametrize(
    "name, content, message",
    [
        ("a", b"id,body\n1,x\n2,y\n", "a:1: looks like a table"),
        ("a.csv", b"id,body\n1,x\n", "a.csv:1: no column 'text'"),
        ("a.csv", b'id,text\n1,"x\ny"\n2,y,z\n', "a.csv:4: 3 fields"),
        ("a.tsv", b'id\ttext\n1\t"No", he said\n', "a.tsv:2: .*--format tsv-unquoted"),
        ("a.json", b'[{"text": "a"},\n{"text": "b"}', "a.json:2: .*ends inside the array"),
        ("a.txt", "text".encode("utf-16"), "UTF-16"),
        ("a.txt", b"one\rtwo\r", "carriage return"),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
        pytest.param("a.tgz", compress(tarfile.TarInfo("a").tobuf(), "gzip"), "tar archive", id="tar"),
    ],
)
def test_bad_input_is_refused_with_its_cause(tmp_path: Path, name: str, content: bytes, message: str) -> None:
    with pytest.raises(UserError, match=message):
        read(tmp_path / name, content)


def test_a_csv_header_may_be_uppercase(tmp_path: Path) -> None:
    assert read(tmp_path / "a.csv", b"ID,TEXT\n1,one\n") == ["one"]


def test_quotes_can_be_ordinary_characters(tmp_path: Path) -> None:
    assert read(tmp_path / "a", b'id\ttext\n1\t"No", I\n', input_format="tsv-unquoted") == ['"No", I']


@pytest.fixture
def shards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write shards/{a,b}/0.jsonl in the working directory, and return the digest of their documents."""
    monkeypatch.chdir(tmp_path)
    for name, lines in (("b", [*LINES[5:], b'{"text": null}\n']), ("a", LINES[:5])):
        Path("shards", name).mkdir(parents=True)
        Path("shards", name, "0.jsonl").write_bytes(b"".join(lines))
    Path("shards/README.md").write_text("Not data.")
    Path("all.jsonl").write_bytes(JSONL)
    return prepare(["all.jsonl"], TOKENIZER, 8, "reference").digest


def command(inputs: str) -> int:
    return dispatch(
        f"data prepare --input {inputs} --tokenizer {TOKENIZER} --seq-len 8 --bos always --output out".split()
    )


@pytest.mark.parametrize(
    "inputs", ["shards", "shards/**/*.jsonl", "shards/a --jobs 1 --input=shards/b/0.jsonl"]
)
def test_folders_globs_and_repeated_options(
    shards: str, inputs: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command(inputs) == 0
    assert load_manifest("out").digest == shards
    shown = capsys.readouterr().err
    assert "2 file(s) as jsonl" in shown and "skipped 1 record" in shown


def test_a_dataset_is_loaded_by_name(shards: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    for _ in range(2):
        assert ensure_prepared("out", "hf:./shards", TOKENIZER, 8).digest == shards
    with pytest.raises(UserError, match="Unknown split"):
        prepare(["hf:shards::other"], TOKENIZER, 8, "other")


def test_a_new_match_of_a_pattern_outdates_the_corpus(shards: str) -> None:
    arguments = ("out", "shards/*/*.jsonl", TOKENIZER, 8)
    assert ensure_prepared(*arguments) == ensure_prepared(*arguments)
    Path("shards/b/1.jsonl").write_bytes(JSONL)
    with pytest.raises(UserError, match="was made from"):
        ensure_prepared(*arguments)
    shutil.rmtree("shards")
    assert ensure_prepared(*arguments).digest == shards


@pytest.mark.parametrize(
    "names",
    [
        ["load.py"],
        ["1.jsonl.bak"],
        ["train.jsonl", "test.jsonl"],
        ["web.val.jsonl"],
        ["Eval-00-of-02.jsonl"],
    ],
)
def test_a_mixed_folder_is_refused(shards: str, names: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    for name in names:
        Path("shards", name).write_bytes(JSONL)
    assert command("shards") == 2
    assert "mixes" in capsys.readouterr().err and not Path("out").exists()


def test_a_corpus_that_holds_an_evaluation_file_stays_usable(shards: str) -> None:
    for count, name in enumerate(("test_pilots.jsonl", "web.val.jsonl"), 2):
        Path("shards", name).write_bytes(JSONL * count)
    with pytest.MonkeyPatch.context() as earlier_release:
        earlier_release.setattr(splits, "_EVALUATION", re.compile("$^"))
        digest = ensure_prepared("out", "shards", TOKENIZER, 8).digest
    assert ensure_prepared("out", "shards", TOKENIZER, 8).digest == digest
    assert prepare(["shards"], TOKENIZER, 8, "out").digest == digest
    Path("shards/web.val.jsonl").unlink()
    assert prepare(["shards"], TOKENIZER, 8, "other").digest != digest  # a title may begin with "test"


def test_a_long_zstd_window_is_named_with_its_remedy(tmp_path: Path) -> None:
    def frame(window_log: int) -> bytes:
        header = b"\x28\xb5\x2f\xfd\x00" + bytes([(window_log - 10) << 3])
        return header + (len(JSONL) << 3 | 1).to_bytes(3, "little") + JSONL  # one uncompressed block

    assert read(tmp_path / "a.jsonl.zst", frame(27)) == TEXTS
    with pytest.raises(UserError, match=r"window above 128 MiB.*zstd -dc --long=31 \S*a.jsonl.zst"):
        read(tmp_path / "a.jsonl.zst", frame(31))


def test_the_requested_format_is_part_of_the_corpus(shards: str) -> None:
    Path("a.txt").write_bytes(FORMS["text"])
    assert command("a.txt --format lines") == 0
    assert load_manifest("out").counts.documents == 2 * len(TEXTS)
    assert command("a.txt") == 2
    assert load_manifest("reference").input_format == "auto"


def test_a_tokenizer_is_found_by_file_or_name(shards: str, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = assets.resolve(TOKENIZER)
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, **_: {"owner/name": folder}[name])
    assert prepare(["shards"], folder / "tokenizer.json", 8, "by-file").digest == shards
    assert prepare(["shards"], "owner/name", 8, "by-name").digest == shards


@pytest.mark.parametrize(
    "name, config, eos",
    [
        ("config.json", {"eos_token_id": 5}, 5),
        ("special_tokens_map.json", {"eos_token": {"content": "w7"}}, 7),
        ("tokenizer_config.json", {}, 1),
    ],
)
def test_an_undeclared_eos_is_inferred(
    tokenizer_dir: Path, tmp_path: Path, name: str, config: Any, eos: int
) -> None:
    shutil.copy(tokenizer_dir / "tokenizer.json", tmp_path)
    (tmp_path / name).write_text(json.dumps(config))
    assert CorpusTokenizer(tmp_path).encode(["w3"])[0].tolist() == [3, eos]
