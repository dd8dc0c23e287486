"""Gossip between real processes, directly and through the hub."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from harness.real_run import REPO, local_run, traces_of_ours, write_config
from tests.helpers.event_schema import problems
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.inbox import Inbox


@pytest.mark.parametrize("kind", ["gloo", "hub"])
def test_a_pair_exchanges_again_after_a_transfer_is_cut(kind, tmp_path):
    with ExitStack() as stack:
        if kind == "hub":
            hub = HubServer("127.0.0.1", 0, "run", Timeouts(60, 60, 60), relay=Inbox(60))
            stack.callback(hub.in_thread().join)
            stack.callback(hub.stop)
            address = hub.url
        else:
            address = stack.enter_context(LighthouseProcess(tmp_path)).address
        workers = []
        for island in "01":
            command = [
                sys.executable,
                "-m",
                "tests.helpers.gossip_worker",
                island,
                kind,
                address,
                tmp_path / island,
            ]
            workers.append(stack.enter_context(subprocess.Popen(command, cwd=REPO)))
            stack.callback(workers[-1].kill)
        assert [worker.wait(240) for worker in workers] == [0, 0]
    sender, receiver = (json.loads((tmp_path / island).read_text()) for island in "01")
    assert [event["missed"] for event in receiver] == [[], [0], [], [], []]
    assert [event["participants"] for event in sender] == [[0, 1], [0], [0, 1], [0, 1], [0, 1]]
    assert sender[-1]["digest"] == receiver[-1]["digest"] is not None


def test_islands_of_different_sizes_train_to_one_model(tmp_path, corpus):
    arguments = (
        "--ranks 1,2 --model.n_layers 1 --transport.kind hub --semi_sync.method gossip --semi_sync.codec.wire bf16 "
        "--semi_sync.gossip.mix2_subset auto --semi_sync.gossip.js_probe_every 2 --metrics.enable_tensorboard "
        "--lighthouse.heartbeat_timeout_s 60 --hub.heartbeat_timeout_s 60"
    )
    with local_run(tmp_path, write_config(tmp_path, corpus), *arguments.split()) as run:
        assert run.end(400) == 0, run.output + run.errors
    assert run.events(0, "round")[-1]["digest"] == run.events(1, "round")[-1]["digest"] is not None
    assert not any(event["missed"] for event in run.events(1, "round"))
    assert problems(run.events(1)) == [] and traces_of_ours(run.logs()) == []
    distances = [event["js"] for event in run.events(0, "consensus")]
    curve = EventAccumulator(str(run.island(1) / "tb")).Reload().Scalars("consensus/js")
    assert min(distances) > 0 and [point.value for point in curve] == pytest.approx(distances)
    report = audit_run([run.path])
    own = report.epochs[0]
    assert report.ok and not report.notes and own.lost == 0 and own.consumed % (3 * 20) == 0 < own.consumed
