"""A real trainer through a stage with a larger batch."""

import pytest

from tests.helpers import held_out_run, tiny
from torchtitan_diloco.trainer import DiLoCoTrainer

SCALE = 8


@pytest.mark.ci
def test_the_watchdog_knows_of_a_larger_batch_before_its_first_pass(tmp_path, monkeypatch):
    semi_sync = "sync_every = 2, fragments = 1, overlap = 0, outer.adaptive = false"
    run = held_out_run.write_run(tmp_path / "run", semi_sync=semi_sync)
    with open(run / "config.toml", "a") as file:
        file.write(f"stages = [{{ at_tokens = 1, batch_scale = {SCALE} }}]\n")
    forward_backward_step = DiLoCoTrainer.forward_backward_step
    scales = set()

    def watched(self: DiLoCoTrainer, **batch):
        scales.add((self.gradient_accumulation_steps, self.drain.batch_scale))
        return forward_backward_step(self, **batch)

    monkeypatch.setattr(DiLoCoTrainer, "forward_backward_step", watched)
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=["--training.tokens=600", "--validation.enable=false"])
    assert scales == {(1, 1), (SCALE, SCALE)}
