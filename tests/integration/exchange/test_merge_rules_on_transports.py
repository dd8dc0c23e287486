"""Islands with different CPU kernels and thread counts agree under all merge rules, through a kill and rejoin."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from harness.events import events
from harness.spool_mirror import Mirror
from tests.helpers.hub_process import REPO, HubProcess
from tests.helpers.merging import networked

OTHER_CPU = {
    "OMP_NUM_THREADS": "2",
    "OMP_WAIT_POLICY": "passive",
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_CBWR": "COMPATIBLE",
}


@pytest.mark.real_processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", ["gloo", "workers", "spool"])
def test_digests_are_equal_after_a_kill_and_rejoin(kind, tmp_path, request, caplog, capfd):
    with ExitStack() as stack:
        lighthouse, mine, hub = "", {"kind": "gloo"}, None
        if kind == "gloo":
            lighthouse = request.getfixturevalue("patient_lighthouse").address
        else:
            settings = {"workers": 1} if kind == "workers" else {"spools": [str(tmp_path / "hub")]}
            hub = HubProcess(tmp_path, heartbeat_timeout_s=8.0, **settings)
            stack.callback(hub.kill)
            hub.start()
            mine = {"kind": "hub", "urls": [hub.url]}
        theirs = mine
        if kind == "spool":
            theirs = {"kind": "spool", "dir": str(tmp_path / "site")}
            stack.enter_context(Mirror(tmp_path / "hub", tmp_path / "site"))

        def start(kill_at):
            arguments = [str(tmp_path), json.dumps(theirs), lighthouse, str(kill_at)]
            command = [sys.executable, "-m", "tests.helpers.merging", *arguments]
            process = subprocess.Popen(command, cwd=REPO, env=os.environ | OTHER_CPU, stdout=subprocess.PIPE)
            stack.callback(stack.enter_context(process).kill)
            return process

        other, island = start(kill_at=9), networked(0, tmp_path, mine, lighthouse)
        stack.callback(island.method.leave, "done")
        island.join()
        island.train(9)
        assert other.wait() == -signal.SIGKILL
        if kind == "gloo":
            island.train(13)  # the survivor owns all slices
        if kind == "workers":  # the extra tensors come back from disk, or from the island
            hub.kill()
            hub.start()
        other = start(kill_at=0)
        assert b"joined\n" in iter(other.stdout)
        island.train()
        assert json.loads(next(line for line in other.stdout if line.startswith(b"{"))) == island.digests()
        island.method.leave("done")
        assert other.wait() == 0
    rounds = events(tmp_path / "island-1", "round")
    assert [each["participants"] for each in rounds[:4]] == [[0, 1]] * 4
    assert events(tmp_path / "island-1", "heal")
    assert "result differs" not in caplog.text + capfd.readouterr().err, "healing has hidden a mismatch"
