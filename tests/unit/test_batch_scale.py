"""A real trainer through a stage with a larger batch."""

from itertools import pairwise

import pytest

from tests.helpers import held_out_run, tiny
from torchtitan_diloco.trainer import DiLoCoTrainer

SCALE = 8


@pytest.mark.ci
@pytest.mark.titan03
def test_the_watchdog_sees_every_pass_of_a_larger_batch(tmp_path, monkeypatch):
    semi_sync = "sync_every = 2, fragments = 1, overlap = 0, outer.adaptive = false"
    run = held_out_run.write_run(tmp_path / "run", semi_sync=semi_sync)
    with open(run / "config.toml", "a") as file:
        file.write(f"stages = [{{ at_tokens = 1, batch_scale = {SCALE} }}]\n")
    forward_backward_step = DiLoCoTrainer.forward_backward_step
    heartbeats = []

    def watched(self: DiLoCoTrainer, **batch):
        if self.gradient_accumulation_steps == SCALE:
            heartbeats.append(self.drain.asked)
        return forward_backward_step(self, **batch)

    monkeypatch.setattr(DiLoCoTrainer, "forward_backward_step", watched)
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=["--training.tokens=600", "--validation.enable=false"])
    assert len(heartbeats) >= SCALE
    assert all(earlier < later for earlier, later in pairwise(heartbeats))
