"""The parts of the Python API that need no training. See also tests/integration/test_api.py."""

import math
import threading
from pathlib import Path

import pytest

from tests.helpers.plugins import scratch_packages
from torchtitan_diloco import api
from torchtitan_diloco.api.reference import page
from torchtitan_diloco.observe.events import Trace

REPO = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_reference_page_is_current():
    written = (REPO / "docs/reference/python.md").read_text()
    assert written == page(), "run python -m torchtitan_diloco.api.reference > docs/reference/python.md"


def test_init_can_be_repeated_but_keeps_an_edited_file():
    file = api.init("run.toml")
    assert api.init("run.toml") == file
    file.write_text("# mine")
    with pytest.raises(api.UserError, match="already exists"):
        api.init(file)
    assert file.read_text() == "# mine"


@pytest.mark.parametrize("back", ["join", "rewind"])
def test_curves_leave_out_discarded_steps(back):
    trace = Trace(Path("outputs/run/island-3"), 3, "a")
    for step in (1, 2, 3):
        trace.event("inner", step=step, loss=9.0 - step)
        trace.event("validation", step=step, loss=8.0 - step)
    run = api.Run(api.init("run.toml"))
    assert run.curve() == {1: 8.0, 2: 7.0, 3: 6.0}
    trace.event(back, step=1)
    trace.event("inner", step=2, loss=None)
    trace.close()
    assert run.curve() == pytest.approx({1: 8.0, 2: math.nan}, nan_ok=True)
    assert run.curve("validation") == {1: 7.0}
    assert len(list(run.events("inner"))) == 4
    with pytest.raises(api.UserError, match=r"its islands are \[3\]"):
        run.events(island=0)
    with pytest.raises(api.UserError, match="must be"):
        run.curve("loss")


def test_a_run_needs_a_folder():
    with pytest.raises(api.UserError, match="there is no folder"):
        api.Run("absent")


@pytest.mark.ci
def test_mistakes_are_raised_with_the_commands_messages():
    with pytest.raises(api.UserError, match=r"training\.step: .*did you mean"):
        api.train(api.init("run.toml"), {"training.step": 1})
    with pytest.raises(api.UserError, match=r"^format: must be .*gguf"):
        api.Run(".").export("model", format="gguf")


def test_a_stop_before_the_start_is_resumable():
    stop = threading.Event()
    stop.set()
    with pytest.raises(api.Resumable):
        api.train(api.init("run.toml"), stop=stop)


@pytest.mark.parametrize(
    "name, overrides, remedy",
    [
        ("mine", {"semi_sync.merge.method": "mine"}, "%%writefile"),
        ("mine", {"semi_sync.merge.rules": [{"match": "norm", "method": "mine"}]}, "%%writefile"),
        ("mean", {}, "another name"),
    ],
)
def test_a_rule_that_cannot_reach_the_islands_is_refused(name, overrides, remedy, tmp_path):
    cell = f"api.register_merge_rule({name!r})(lambda deltas, weights, context: deltas[0])"
    with scratch_packages(tmp_path):
        exec(cell, {"__name__": "__main__", "api": api})
        with pytest.raises(api.UserError, match=remedy):
            api.train(api.init("run.toml"), overrides)
    assert not Path("outputs").exists()
