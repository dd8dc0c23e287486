"""Skipped steps are logged, and slots with nothing to merge are not reported as failures."""

import logging
from pathlib import Path

import pytest

from tests.helpers.restored_islands import Learner, network
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.semi_sync.entry import plan


def test_a_late_island_logs_the_steps_it_skips(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(plan, "LAG_S", 0.0)
    learner = Learner(0, tmp_path, network(), config=SemiSyncConfig(sync_every=10, num_islands=1))
    learner.join()
    monkeypatch.setattr(learner.transport, "reached", lambda: 6)
    learner.method.run_entry.catch_up.late = True
    learner.train(10)
    assert learner.steps == [1, 2, 8, 9, 10]
    assert "island 0 skips steps 3 to 7" in caplog.text


def test_a_healthy_streaming_run_reports_no_failed_slot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    config = SemiSyncConfig(sync_every=4, fragments=2, overlap=2, num_islands=1)
    learner = Learner(0, tmp_path, network(), config=config, steps_of_run=4)
    learner.join()
    learner.train(4)
    rounds = [(event["committed"], event.get("empty")) for event in learner.events("round")]
    assert rounds == [(True, None), (True, None), (False, True)]
    assert "slot 2 has nothing to merge" in caplog.text
    assert "failed" not in caplog.text
