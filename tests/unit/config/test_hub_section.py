"""[syncer], which stored files have, is read as [hub]."""

import pytest

from tests.helpers.config_errors import problems
from torchtitan_diloco.config.load import load_config


def test_both_names_set_the_same_settings(tmp_path):
    (file := tmp_path / "run.toml").write_text("[syncer]\nworkers = 2\n[hub]\nwait_s = 9\nsave_every = 2\n")
    resolved = load_config(file, ["--hub.save-every", "3", "--syncer.bind", "127.0.0.1:1"])
    hub = resolved.config.hub
    assert (hub.workers, hub.wait_s, hub.save_every, hub.bind) == (2, 9, 3, "127.0.0.1:1")
    assert resolved.origins["hub.wait_s"] == f"{file}:4"


@pytest.mark.parametrize(
    "text, message",
    [
        ("[hub]\nworkers = 1\n[syncer]\nworkers = 2", "is given a second time, as hub.workers"),
        (
            "[syncer]\nworkers = 1\n[hub]\nworkers = 2",
            "hub.workers: is given a second time, as syncer.workers",
        ),
        ("[hub]\nworkers = -1", "FILE:2: hub.workers: must be"),
        ("[syncer]\nworkers = -1", "FILE:2: hub.workers, written as syncer.workers: must be"),
        ("[syncer]\nwait_s = 9\n[hub]\nworkers = -1", "FILE:4: hub.workers: must be"),
        ("[hub]\nworker_urls = ['http://a:1']", "FILE:2: hub.worker_secret: must"),
        ("[[hub.mirrors]]\nremote = 'a:b'\nevery_s = 0", "FILE:3: hub.mirrors[0].every_s: must"),
        ("[hubb]\nworkers = 1", "did you mean [hub]?"),
        ("[hub]\nworkers = 'two'", "hub.workers"),
        ("[hub]\nwrkers = 1", "did you mean hub.workers"),
    ],
)
def test_a_mistake_is_reported_once(text, message, tmp_path):
    (problem,) = problems(tmp_path, text)
    assert message in problem


@pytest.mark.parametrize("value", ["-1", "two"])
@pytest.mark.parametrize("section", ["hub", "syncer"])
def test_a_mistake_on_the_command_line_names_the_hubs_key(section, value, tmp_path):
    (problem,) = problems(tmp_path, "[syncer]\nworkers = 1", f"--{section}.workers", value)
    assert problem.startswith("command line: hub.workers: must be")
