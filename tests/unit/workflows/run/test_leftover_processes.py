"""A launch ends the processes that it has left behind, and no others."""

import subprocess

from tests.helpers.launcher.request import request_for
from tests.helpers.sweeps import quiet_dependencies
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.workflows.run import launch


def test_a_launch_spares_the_children_that_its_caller_had(tmp_path, monkeypatch):
    config, left = RunConfig(), []
    config.job.dump_folder, config.semi_sync.method = str(tmp_path), "none"
    monkeypatch.setattr(
        launch, "_supervise", lambda *_: left.append(subprocess.Popen(["sleep", "1000"])) or 0
    )
    request = request_for(config)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as own:
        assert launch.launch(request, quiet_dependencies()) == 0
        assert left[0].wait(HANG_S) is not None
        assert own.communicate(b"alive")[0] == b"alive"
