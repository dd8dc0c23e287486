"""A thinned loss curve keeps its spikes, and marks neither noise nor the first descent as one."""

import random

import pytest

from harness.event_logs import EventLog, loss_at
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.curves import spans_of, spikes


def trained(steps, high=(), noise=0.0):
    log, draw = EventLog(islands=1).start().join(), random.Random(0).gauss
    for step in range(1, steps + 1):
        log.train(1, loss=10.0 if step in high else loss_at(step) + draw(0, noise))
    return log


def spikes_in(log, folder):
    log.write(folder)
    summary = RunFolder(folder).read().islands[0].summary
    spans = list(spans_of(0, summary, 0.0))
    return [spans[index].peak[:2] for index in spikes(spans, summary.first_loss)]


@pytest.mark.parametrize("noise", [0.0, 0.1])
@pytest.mark.parametrize("high", [(), (3, 1001, 2999)])
def test_the_spikes_and_nothing_else_are_marked(tmp_path, high, noise):
    assert spikes_in(trained(3000, high, noise), tmp_path) == [(10.0, step) for step in high]


def test_the_noise_of_a_young_run_with_small_batches_is_no_spike(tmp_path):
    assert spikes_in(trained(200, high=(150,), noise=0.3), tmp_path) == [(10.0, 150)]


def test_a_rollback_discards_its_spike(tmp_path):
    log = trained(1000, high=(100, 995)).event("rewind", step=900, generation=1, to=900).join(900).train(200)
    assert spikes_in(log, tmp_path) == [(10.0, 100)]
