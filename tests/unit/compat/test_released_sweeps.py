"""A repeated `sweep` finds the runs that 0.9.0 has trained, whose folders are named after their settings."""

import zipfile
from pathlib import Path

import pytest

from tests.unit.compat.interface import RELEASED
from torchtitan_diloco.cli import sweep

SWEEP = "tiny.toml --data.held_out 0.1 --validation.enable true"
DIGESTS = {
    "": "b90a10b23ad4",
    "--semi_sync.outer.adaptive true": "cb260ae3ec6b",
    "--hub.wait_s 9 --semi_sync.method decoupled": "be542453da68",
    "--job.edition 2": "01db28186569",
    "--job.edition 2 --transport.kind gloo": "20f4f95d1d8a",
    "--job.edition 2 --semi_sync.method decoupled": "900f6d815efa",
    "--job.edition 2 --semi_sync.merge.method rda --semi_sync.sync_every 20": "4b420fc7dd08",
    "--job.edition 2 --semi_sync.sync_every 100": "0a4f39ce56a6",
    "--job.edition 2 --transport.kind gloo --semi_sync.method gossip --semi_sync.fragments 1 --semi_sync.overlap 0 "
    "--semi_sync.codec.wire fp32 --semi_sync.codec.error_feedback false": "59116efaa59c",
}
"""Flags -> the digest that 0.9.0 gives the run of seed 1."""


@pytest.mark.ci
@pytest.mark.parametrize("flags", DIGESTS)
def test_a_sweep_keeps_its_runs_and_gives_new_ones_the_same_defaults(
    flags: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with zipfile.ZipFile(RELEASED / "b2b770fb/stored.zip") as archive:
        archive.extractall(tmp_path, [name for name in archive.namelist() if name.startswith("t")])
    monkeypatch.chdir(tmp_path)
    plan = lambda: sweep.plan(*sweep.parse(f"{SWEEP} --seeds 2 {flags}".split())).trials
    assert [trial.request.config.job.edition for trial in plan()] == [2, 2]
    stored = Path(f"outputs/tiny.sweep/runs/base-seed1-{DIGESTS[flags]}")
    stored.mkdir(parents=True)
    first, second = plan()
    assert first.folder == stored
    assert second.request.config.job.edition == (2 if "edition" in flags else 1)
    assert second.request.config.island.rewarm_steps is None
