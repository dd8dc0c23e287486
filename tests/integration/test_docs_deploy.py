"""The commands of docs/guides/spool.md and docs/guides/large-models.md, and the file for a hub with remote workers."""

import re

from harness.real_run import RunFolder
from tests.helpers.doc_pages import blocks, follow
from torchtitan_diloco.config.load import load_config


def test_the_local_trial_syncs_through_a_spool(tmp_path):
    transcript = follow(blocks("guides/spool.md"), tmp_path)
    assert "global parameters match at slot 1" in transcript.of(" run ")
    run = RunFolder(tmp_path / "outputs" / "quickstart")
    assert [run.state(island)["state"] for island in (0, 1)] == ["done"] * 2
    assert list((tmp_path / "spool" / "up").iterdir())


def test_the_large_model_is_planned(tmp_path):
    transcript = follow(blocks("guides/large-models.md"), tmp_path)
    assert "bottleneck" in transcript.of("--wan").lower()
    assert re.search(r"4 islands +\d", transcript.of("plan goodput"))


def test_the_file_for_remote_workers_loads(tmp_path):
    (text,) = (text for _, text in blocks("guides/hub.md") if text.startswith("# coordinator.toml"))
    (tmp_path / "coordinator.toml").write_text(text)
    assert len(load_config(tmp_path / "coordinator.toml").config.hub.worker_urls) == 2
