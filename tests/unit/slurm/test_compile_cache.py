"""Compiled kernels pass from one job to the next."""

import shutil
from pathlib import Path

import pytest

from tests.helpers.fake_slurm import REPO, FakeSlurm
from torchtitan_diloco.slurm import compile_cache
from torchtitan_diloco.slurm.compile_cache import main, restore, save


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    """An archive of the folder ``old``. The folder ``new`` is empty."""
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    for name in "ab":
        (tmp_path / "old" / name).write_bytes(bytes(range(256)))
    save(tmp_path / "old", tmp_path / "node-0.zip")
    return tmp_path / "node-0.zip"


def test_triton_finds_its_kernels_in_another_folder(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager = pytest.importorskip("triton.runtime.cache").FileCacheManager
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / "old" / "triton"))
    manager("key").put_group("add.json", {"add.cubin": manager("key").put(b"code", "add.cubin")})
    save(tmp_path / "old", archive)
    shutil.rmtree(tmp_path / "old")
    for _ in range(2):  # a requeued job may find its folder filled
        restore(tmp_path / "new", archive)
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / "new" / "triton"))
    assert Path(manager("key").get_group("add.json")["add.cubin"]).read_bytes() == b"code"


def test_a_damaged_archive_restores_nothing(
    archive: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = bytearray(archive.read_bytes())
    data[450] ^= 1  # in the second file
    archive.write_bytes(data)
    main(["restore", str(tmp_path / "new"), str(archive)])
    assert "cannot restore" in capsys.readouterr().err and not any((tmp_path / "new").iterdir())


def test_outdated_and_oversized_caches_are_dropped(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compile_cache, "version", lambda name: "99")
    assert "another version" in restore(tmp_path / "new", archive) and not any((tmp_path / "new").iterdir())
    monkeypatch.setattr(compile_cache, "MAX_BYTES", 300)
    assert "not kept" in save(tmp_path / "old", archive) and not archive.exists()


@pytest.mark.slow
def test_a_chain_keeps_its_kernels_until_a_job_fails(tmp_path: Path) -> None:
    job, script = FakeSlurm(tmp_path), tmp_path / "job.sbatch"
    text = (REPO / "slurm" / "island.sbatch").read_text()
    script.write_text(text.replace("\ncaches=''", f"\ncaches={tmp_path}/local-$SLURM_JOB_ID"))

    def kernels(number: int, ending: str) -> list[str]:
        """Run a job that compiles a kernel named after it, and return the kernels that it had."""
        rank = f'd=$TRITON_CACHE_DIR; mkdir -p "$d"; touch "$d/{number}"; ls "$d" >seen; {ending}'
        arguments = "trial.toml", "0", "--slurm.restarts", "0"
        job.run(*arguments, rank=rank, script=str(script), SLURM_JOB_ID=str(number), HOSTS="n7")
        assert not (tmp_path / f"local-{number}").exists()
        return (tmp_path / "seen").read_text().split()

    assert kernels(1, "saved 1; state resume") == ["1"]
    assert kernels(2, "saved 2; exit 1") == ["1", "2"]
    assert kernels(3, "exit 1") == ["1", "3"]
    assert kernels(4, "saved 3; state resume") == ["4"]
    script.write_text(script.read_text().replace("keep_caches=yes", "keep_caches="))
    assert kernels(5, "state done") == ["5"]
