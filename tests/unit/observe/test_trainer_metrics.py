"""What a trainer records for monitoring."""

import sys
from unittest import mock

import pytest
import torch

from harness.events import events
from tests.helpers import islands, tiny
from tests.helpers.event_schema import problems
from torchtitan_diloco.config.schema.diloco import WalltimeConfig
from torchtitan_diloco.observe.reading import EventTail, IslandFigures
from torchtitan_diloco.observe.summary.folder import IslandLog
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.titan.api import MetricsProcessor
from torchtitan_diloco.titan.metrics import IslandMetrics
from torchtitan_diloco.titan.validation import IslandValidator


def test_wandb_gets_the_outer_curves_and_events_get_site_mfu_and_deadline(tmp_path, monkeypatch):
    follow = IslandMetrics.follow

    def with_known_flops(self, *arguments):
        self.gpu_peak_flops, self.num_flops_per_token = 1e9, 1000
        follow(self, *arguments)

    monkeypatch.setattr(IslandMetrics, "follow", with_known_flops)
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "lumi")
    config = islands.config_of(
        "diloco", tmp_path, sync_every=2, steps=4, layers=1, walltime=WalltimeConfig(minutes=600)
    )
    config.metrics.enable_wandb = True
    monkeypatch.setitem(sys.modules, "wandb", wandb := mock.MagicMock(__spec__=None))
    with tiny.single_rank():
        islands.run_to_the_end(config)
    calls = [(call.args[0], call.kwargs["step"]) for call in wandb.log.call_args_list]
    outer = {step: scalars for scalars, step in calls if "outer/participants" in scalars}
    (start,), inner = events(tmp_path, "start"), events(tmp_path, "inner")[-1]
    assert list(outer) == [2, 4] and outer[4]["outer/total_tokens"] == 4 * inner["tokens"]
    assert outer[4]["outer/delta_norm"] == events(tmp_path, "round")[-1]["delta_norm"] > 0
    # The MFU also counts what happens between two steps, such as a save.
    before = events(tmp_path, "inner")[-2]
    step_s = 1e-6 * inner["tokens"] / inner["mfu"]
    assert inner["seconds"] <= step_s
    assert step_s == pytest.approx((inner["t"] - before["t"]) / (inner["step"] - before["step"]), abs=0.05)
    assert start["site"] == "lumi" and inner["deadline"] > inner["t"] and problems([start, inner]) == []


def test_skipped_step_numbers_are_not_counted_as_trained(tmp_path, monkeypatch):
    for name in ("__init__", "log"):
        monkeypatch.setattr(MetricsProcessor, name, lambda *_: None)
    metrics, trace = IslandMetrics(IslandMetrics.Config()), Trace(tmp_path, 0, "a")
    metrics.trace, metrics.tokens_per_step, metrics.has_quantization = trace, 100, True
    metrics.follow(trace, None, 1, lambda: None)
    trace.event("join", step=10)
    for step in (11, 12, 15, 17, 20, 21, 22):
        if step % 2 == 0:
            metrics.log(step, 1.0, 1.0, 1.0)
        metrics.end_step(1.0)
    trace.close()
    figures = IslandFigures()
    figures.add(EventTail(tmp_path / "events.jsonl").read())
    assert figures.tokens == IslandLog(tmp_path, 0).update().summary.totals.tokens == 700


def test_the_validation_checksum_ignores_batching_and_padding():
    def sample(*batches):
        validator = mock.Mock(_tokens=0, _checksum=0, **{"parallel_dims.dp_enabled": False})
        for labels in batches:
            IslandValidator._count(validator, torch.tensor(labels))
        return IslandValidator._sample(validator)

    whole = sample([[1, 2], [3, 4]])
    assert whole["tokens"] == 4 and whole == sample([[3, 4]], [[1, 2], [-100, -100]])
    assert whole not in (sample([[1, 2], [3, 5]]), sample([[1, 2, 3, 4]]))
