"""[hub] is another name for [syncer]."""

import pytest

from tests.helpers.config_errors import problems
from torchtitan_diloco.config.load import load_config


def test_both_names_set_the_same_settings(tmp_path):
    (file := tmp_path / "run.toml").write_text("[syncer]\nworkers = 2\n[hub]\nwait_s = 9\nsave_every = 2\n")
    resolved = load_config(file, ["--hub.save-every", "3"])
    hub = resolved.config.syncer
    assert (hub.workers, hub.wait_s, hub.save_every) == (2, 9, 3)
    assert resolved.origins["syncer.wait_s"] == f"{file}:4"


@pytest.mark.parametrize(
    "text, message",
    [
        ("[hub]\nworkers = 1\n[syncer]\nworkers = 2", "is given a second time, as hub.workers"),
        ("[syncer]\nworkers = 1\n[hub]\nworkers = 2", "is given a second time, as syncer.workers"),
        ("[hub]\nworkers = -1", "written as hub.workers"),
        ("[hub]\nworkers = 'two'", "hub.workers"),
        ("[hub]\nwrkers = 1", "did you mean syncer.workers"),
    ],
)
def test_a_mistake_is_reported_once(text, message, tmp_path):
    (problem,) = problems(tmp_path, text)
    assert message in problem
