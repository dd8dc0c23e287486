"""CSV as spreadsheets save it, and skipping malformed rows."""

import gzip
import io
import re
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from torchtitan_diloco import cli
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.preparing import prepare as prepare_module
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.errors import UserError


def read(file: Path, content: bytes) -> tuple[list[str], list[int]]:
    file.write_bytes(gzip.compress(content) if file.suffix == ".gz" else content)
    lines: list[int] = []
    with DocumentReader(file, on_bad=lambda line, _: lines.append(line)) as reader:
        return list(reader), lines


def parquet(*texts: bytes) -> bytes:
    pq.write_table(pa.table({"text": texts}), file := io.BytesIO())
    return file.getvalue()


@pytest.mark.parametrize("name", ["a.csv", "a.txt", "a.csv.gz"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("first, sep", [("", ";"), ("\ufeffsep=;", ";"), ('"SEP=^"', "^"), ("sep=\t", "\t")])
def test_separator_lines_and_line_ends(tmp_path: Path, name: str, end: str, first: str, sep: str) -> None:
    content = end.join([first, f"id{sep}text", f"1{sep}a, b", f'2{sep}"c{end}d"', ""])
    assert read(tmp_path / name, content.encode()) == (["a, b", f"c{end}d"], [])


@pytest.mark.parametrize(
    "name, content, lines",
    [
        ("a.jsonl", b'{"tex\n{"text": "a"}\n\n{"text": "\xff"}\n{}\n{"text": 1}\n{"text": "b"}\n\xc3', [1, 4, 5, 6, 8]),
        ("a.json", b'[{"text": "a"},\n{"body": "x"},\n7,\n"b"]', [2, 3]),
        ("a.csv", b'sep=,\rid,text\r1,a\r2,"x\r\xff"\r3,x,y\r4,b', [4, 6]),
        ("a.csv", b'id,text\n1,"open\n2,a\n3,"b"\n4\n', [2, 5]),
        ("a.csv", b'id,text\n1,"open\n2,a\n3\n4,b\n', [2, 4]),
        pytest.param("a.parquet", parquet(b"a", b"\xff", b"b"), [2], id="parquet"),
    ],
)  # fmt: skip
def test_only_the_bad_rows_are_skipped(tmp_path: Path, name: str, content: bytes, lines: list[int]) -> None:
    assert read(tmp_path / name, content) == (["a", "b"], lines)


@pytest.mark.parametrize("name", ["a.csv", "a.jsonl"])
def test_a_truncated_archive_is_not_a_bad_row(tmp_path: Path, name: str) -> None:
    with pytest.raises(UserError, match="damaged gzip"):
        read(tmp_path / name, gzip.compress(b"text\n" + (b"x" * 999 + b"\n") * 300)[:-20])


@pytest.mark.ci
@pytest.mark.parametrize("in_parts", [False, True])
def test_the_limit_covers_all_files_and_parts(tmp_path: Path, monkeypatch, capsys, in_parts: bool) -> None:
    def prepare(name: str, limit: int) -> tuple[int, list[int]]:
        flags = f"--tokenizer bundled:bpe2048 --seq-len 8 --jobs 1 --output {name} --max-bad-rows {limit}"
        code = cli.dispatch(f"data prepare --input {name}.jsonl {name}.jsonl {flags}".split())
        return code, list(map(int, re.findall(r"jsonl:(\d+):", capsys.readouterr().err)))

    monkeypatch.chdir(tmp_path)
    rows = [f'{{"text": "the king had {i} sons"}}\n' if i % 20 else "{\n" for i in range(1, 51)]
    Path("bad.jsonl").write_text("".join(rows))
    Path("good.jsonl").write_text("".join(row for row in rows if "text" in row))
    assert prepare("good", 0) == (0, [])
    if in_parts:
        monkeypatch.setattr(prepare_module, "CHUNK_BYTES", 300)
    assert prepare("bad", 0) == (2, [20])
    assert prepare("bad", 2) == (2, [20, 40, 20])
    assert not Path("bad").exists() and any(Path().glob(".bad.parts/*.npy")) == in_parts
    assert prepare("bad", 4) == (0, [20, 40, 20, 40])
    assert load_manifest("bad").digest == load_manifest("good").digest and not Path(".bad.parts").exists()
