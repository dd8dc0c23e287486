"""Token files in every format that a source may have."""

import gzip
from itertools import accumulate
from pathlib import Path

import numpy as np

from tests.helpers.documents import BOS, EOS
from tests.helpers.megatron import write_megatron

SUFFIXES = {
    "megatron": ".bin",
    "datatrove": ".ds",
    "datatrove without metadata": ".ds",
    "datatrove without index": ".ds",
    "olmo": ".npy",
    "olmo with table": ".npy",
    "numpy": ".npy",
}


def documents_of(seed: int, count: int = 40, *, bos: bool = False, end: int | None = EOS) -> list[list[int]]:
    rng = np.random.default_rng(seed)
    texts = [rng.integers(3, 99, rng.integers(1, 20)).tolist() for _ in range(count)]
    return [[BOS] * bos + text + [end] * (end is not None) for text in texts]


def write_tokens(prefix: Path, documents: list[list[int]], kind: str = "megatron", width: int = 2) -> Path:
    """Write one file with its companions, and return its path."""
    prefix.parent.mkdir(parents=True, exist_ok=True)
    path = Path(f"{prefix}{SUFFIXES[kind]}")
    if kind == "megatron":
        return write_megatron(path, [[ids] for ids in documents], {2: "uint16", 4: "int32"}[width])
    ids = np.concatenate(documents).astype(f"<u{width}")
    ends = list(accumulate(map(len, documents)))
    if kind == "numpy":
        np.save(path, ids)
    else:
        ids.tofile(path)
    if kind in ("datatrove", "datatrove without metadata"):
        np.array(ends, "<u8").tofile(f"{path}.index")
    if kind in ("datatrove", "datatrove without index"):
        Path(f"{path}.metadata").write_text(f"some/tokenizer|{width}\n{len(ids)}\n1 kT")
    if kind == "olmo with table":
        rows = "".join(
            f'{end - len(d)},{end},"an\nid",a.jsonl,1\r\n' for d, end in zip(documents, ends, strict=True)
        )
        Path(f"{prefix}.csv.gz").write_bytes(gzip.compress(rows.encode()))
    return path


def write_folder(
    folder: Path, kind: str = "megatron", width: int = 2, files: int = 3, **framing
) -> list[Path]:
    return [write_tokens(folder / f"part-{i}", documents_of(i, **framing), kind, width) for i in range(files)]
