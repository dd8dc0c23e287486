"""Real islands report to their hub and log outer-loop curves."""

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from harness.real_run import local_run, write_config
from tests.helpers.event_schema import problems
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.status import run_status

CASES = {
    "gossip": "--semi_sync.method gossip --transport.kind hub --model.n_layers 1",
    "pipeline": "--islands 1 --ranks 2 --parallelism.pipeline_parallel_degree 2 --training.local_batch_size 2 "
    "--transport.kind spool --transport.dir {spool} --hub.spools {spool}",
}
COMMON = (
    "--training.steps 10 --metrics.enable_tensorboard --lighthouse.heartbeat_timeout_s 60 "
    "--hub.heartbeat_timeout_s 60"
)


@pytest.mark.parametrize("case", CASES)
def test_the_hub_and_tensorboard_agree_with_the_events(case, tmp_path, corpus):
    arguments = [word.format(spool=tmp_path / "spool") for word in f"{CASES[case]} {COMMON}".split()]
    with local_run(tmp_path, write_config(tmp_path, corpus), *arguments) as run:
        assert run.end(400) == 0, run.output + run.errors
    assert problems(run.events(0)) == []
    island = run_status(RunFolder(run.path / "syncer").read())["islands"][0]
    assert (island["state"], island["step"], island["staleness"]) == ("done", 10, 0)
    assert island["tokens"] == run.events(0, "end")[0]["tokens"]
    curves = EventAccumulator(str(run.island(0) / "tb")).Reload()
    assert sum(point.value for point in curves.Scalars("outer/bytes_sent")) == pytest.approx(
        island["bytes_sent"]
    )
    assert curves.Scalars("outer/update_norm")[0].value == pytest.approx(
        run.events(0, "round")[0]["update_norm"]
    )
