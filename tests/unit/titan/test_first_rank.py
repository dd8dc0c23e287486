"""Rank 0 looks at the token files for the whole island, and a changed file is still found."""

import os
import shutil
from collections import Counter
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from tests.helpers.token_files import write_folder
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data import stamp
from torchtitan_diloco.data.divided.building import divide
from torchtitan_diloco.data.reading.samples import open_samples
from torchtitan_diloco.data.tokens.source import described_files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.tcp_store import serve_store
from torchtitan_diloco.titan.loaders import first_rank

TOKENIZER = "bundled:bpe2048"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Open a source as a rank of a job does, with the state of a new process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    store, _ = serve_store("127.0.0.1", 0, timedelta(seconds=HANG_S))

    def run(rank: int, source: DataSource, limit_s: float = HANG_S) -> str:
        torchrun = {"TORCHELASTIC_RUN_ID": "job", "TORCHELASTIC_USE_AGENT_STORE": True, "WORLD_SIZE": 4}
        with monkeypatch.context() as process:
            for name, value in (
                torchrun | {"RANK": rank, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": store.port}
            ).items():
                process.setenv(name, str(value))
            process.setattr(stamp.TRUST, "compared", None)
            process.setattr(first_rank, "_turns", count())
            with first_rank.rank_0_first(limit_s):
                open_samples(source, TOKENIZER, 8)
            return open_samples(source, TOKENIZER, 8).digest  # as the loaders and the checks do

    return run


def count_stats(monkeypatch) -> Counter[str]:
    """Count the calls by the file's name without its extensions."""
    calls: Counter[str] = Counter()

    def counted(call, path, **options):
        calls[os.path.basename(str(path)).partition(".")[0]] += 1
        return call(path, **options)

    for name in ("stat", "lstat"):
        monkeypatch.setattr(os, name, partial(counted, getattr(os, name)))
    return calls


def verified(kind: str = "megatron", path: str = "web") -> DataSource:
    write_folder(Path("web"), kind, files=4)
    if path == "divided":
        divide("web", Path(path))
    source = DataSource(path=path, share="0-99" * (path == "divided"))
    open_samples(source, TOKENIZER, 8)
    return source


@pytest.mark.parametrize(
    "kind, path, calls_per_file",
    [
        ("megatron", "web", 2),
        ("megatron", "web/*.bin", 2),
        ("megatron", "divided", 2),
        ("datatrove", "web", 2),
        ("olmo", "web", 1),
    ],
)
def test_an_island_looks_once_at_each_file_and_index(start, monkeypatch, kind, path, calls_per_file):
    source = verified(kind, path)
    calls = count_stats(monkeypatch)
    assert len({start(rank, source) for rank in range(4)}) == 1
    assert [calls[f"part-{number}"] for number in range(4)] == [calls_per_file] * 4


def change(file: str) -> None:
    Path(file).write_bytes(b"\x07\x00" + Path(file).read_bytes()[2:-2] + b"\x07\x00")
    os.utime(file, ns=(1, 1))


def test_every_rank_refuses_a_changed_file(start):
    source = verified()
    change("web/part-2.bin")
    for rank in (0, 1):
        with pytest.raises(UserError, match=r"other contents in part-2\.bin"):
            start(rank, source)


def test_a_node_with_a_copy_of_its_own_checks_that(start):
    source = verified()
    start(0, source)
    shutil.copytree(Path("web").rename("on-the-first-node"), "web")
    change("web/part-2.bin")
    with pytest.raises(UserError, match=r"other contents in part-2\.bin"):
        start(1, source)


def test_a_rank_checks_the_files_itself_if_rank_0_is_late(start, monkeypatch):
    source = verified()
    calls = count_stats(monkeypatch)
    start(1, source, limit_s=0.3)
    assert calls["part-2"] == 2


def test_the_preflight_of_a_job_looks_only_at_the_first_file_of_a_verified_source(start, monkeypatch):
    verified()
    shutil.copytree("web", "copy")
    calls = count_stats(monkeypatch)
    with stamp.trusting_first_files():
        assert all(file.sha256 for file in described_files("web")) and not calls["part-2"]
        assert not any(file.sha256 for file in described_files("copy"))
