"""A real trainer tells `status` its mixture."""

import pytest

from harness.events import events
from tests.helpers import held_out_run, tiny
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.trainer import DiLoCoTrainer


@pytest.mark.ci
def test_an_unchanged_mixture_is_reported_again_after_a_rollback(tmp_path, monkeypatch):
    run = held_out_run.add_source(held_out_run.write_run(tmp_path / "run"))
    train_step = DiLoCoTrainer.train_step

    def rolled_back(self: DiLoCoTrainer, batches) -> None:
        train_step(self, batches)
        if self.step == 3:
            self._setup.on_rollback((), self.step)

    monkeypatch.setattr(DiLoCoTrainer, "train_step", rolled_back)
    monkeypatch.setattr(IslandCheckpointManager, "roll_back", lambda *_: None)
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=["--validation.enable=false"])
    assert [event["step"] for event in events(run / "island-0", "mixture")] == [1, 4]
