"""The Python API with real islands, used as a notebook uses it."""

import importlib
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from tests.helpers.plugins import scratch_packages
from tests.helpers.timeouts import until
from torchtitan_diloco import api
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.observe.reading import read_state

pytestmark = [pytest.mark.real_processes, pytest.mark.timeout(900)]

ONE_ISLAND = {"semi_sync.num_islands": 1}
ENDLESS = {**ONE_ISLAND, "training.steps": 100_000}
ISLAND = Path("outputs/run/island-0")
HOOKS = """
import threading

def record(event):
    with open("seen", "a") as file:
        print(event["event"], file=file)

def block(event):
    threading.Event().wait()
"""
CELL = f"""
import signal, sys, psutil
from torchtitan_diloco import api

handlers = lambda: [signal.getsignal(number) for number in signal.Signals]
before = handlers()
try:
    api.train("run.toml", {ENDLESS})
except KeyboardInterrupt:
    assert handlers() == before and not psutil.Process().children()
    assert api.Run("run.toml").curve() and "torch" not in sys.modules
    sys.exit(42)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FORCE_COLOR", "1")  # as in Jupyter
    api.init("run.toml")


def last_step() -> int:
    return max(api.Run(ISLAND.parent).curve(), default=0) if ISLAND.exists() else 0


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("number, code", [(signal.SIGINT, 42), (signal.SIGKILL, -9)])
def test_the_islands_save_and_exit_if_the_caller_is_interrupted_or_dies(number, code):
    with subprocess.Popen([sys.executable, "-c", CELL]) as caller:
        try:
            until(last_step)
            processes = psutil.Process(caller.pid).children(recursive=True)
        finally:
            caller.send_signal(number)
    assert caller.returncode == code
    until(lambda: all(map(has_ended, processes)))
    state = read_state(ISLAND)
    assert state.state == "resume"
    assert (ISLAND / "checkpoint" / f"step-{state.step}").is_dir()


def train_in_a_thread_beyond(step: int, overrides: dict) -> None:
    stop = threading.Event()
    with ThreadPoolExecutor() as pool:
        training = pool.submit(api.train, "run.toml", ENDLESS | overrides, stop=stop)
        try:
            until(lambda: training.done() or last_step() > step)
        finally:
            stop.set()
        with pytest.raises(api.Resumable):
            training.result()


def test_a_thread_stops_a_run_and_resumes_it_with_callbacks(capsys):
    train_in_a_thread_beyond(0, {})
    run = api.Run("run.toml")
    saved = read_state(ISLAND).step
    earlier = len(list(run.events()))
    Path("hooks.py").write_text(HOOKS)
    train_in_a_thread_beyond(saved, {"job.callbacks": ["hooks:block", "hooks:record"]})
    assert [event["step"] for event in run.events("join")] == [0, saved]
    assert Path("seen").read_text().split() == [event["event"] for event in run.events()][earlier:]
    printed = capsys.readouterr().out
    assert "saved at step" in printed and "\x1b" not in printed


def test_torchrun_refuses_a_misspelt_callback_unless_the_island_has_a_checkpoint():
    def torchrun(steps: int, callback: str) -> subprocess.CompletedProcess:
        command = (
            "-m torch.distributed.run --standalone -m torchtitan_diloco.train --job.config_file run.toml"
        )
        settings = f"--semi_sync.method none --training.steps {steps} --job.callbacks {callback}"
        return subprocess.run(
            [sys.executable, *command.split(), *settings.split()], capture_output=True, text=True
        )

    Path("hooks.py").write_text(HOOKS)
    assert "error: job.callbacks" in torchrun(10, "hooks:recorder").stderr
    assert last_step() == 0
    assert torchrun(10, "hooks:record").returncode == 0
    assert "end" in Path("seen").read_text().split()
    assert "no attribute 'recorder'" in torchrun(20, "hooks:recorder").stderr
    assert last_step() == 20


def test_the_exception_of_an_imported_rule_reaches_the_caller(tmp_path, monkeypatch):
    Path("code").mkdir()
    Path("code/faulty_rule.py").write_text(
        "from torchtitan_diloco import api\napi.register_merge_rule('faulty')(lambda *_: 1 / 0)"
    )
    monkeypatch.syspath_prepend(tmp_path / "code")
    with scratch_packages(tmp_path):
        importlib.import_module("faulty_rule")
        with pytest.raises(api.TrainingFailed, match=r"(?s)faulty_rule\.py.*ZeroDivisionError"):
            api.train("run.toml", {"semi_sync.merge.method": "faulty", "training.steps": 20}, max_restarts=0)


def test_a_script_that_trains_when_it_is_imported_is_refused():
    Path("script.py").write_text("from torchtitan_diloco import api\napi.train('run.toml')")
    with pytest.raises(api.UserError, match="__main__"):
        api.train("run.toml", {**ONE_ISLAND, "job.callbacks": ["script:hook"]})


@pytest.mark.timeout(600)
def test_a_cell_runs_twice_and_its_run_outlasts_the_next_one(monkeypatch, capsys):
    def cell(lr: float) -> api.Run:
        file = api.init("notes.toml", text="notes.txt", tokenizer="bundled:bpe2048")
        return api.train(file, ONE_ISLAND | {"optimizer.lr": lr, "training.steps": 60}, reuse=True)

    monkeypatch.setitem(sys.modules, "ipykernel", sys)
    Path("notes.txt").write_text("The water rose in the land.\n\n" * 200)
    first = cell(4e-3)
    printed = capsys.readouterr().out
    assert "% |" in printed and "tokens/s" not in printed
    model = first.export("model")
    assert (model / "tokenizer.json").read_bytes() == (
        resolve("bundled:bpe2048") / "tokenizer.json"
    ).read_bytes()
    assert cell(4e-3).folder == first.folder
    losses = first.curve()
    assert cell(1e-6).curve() != losses == first.curve()
    assert first.export("model") == model
    assert first.generate("The water", temperature=0).startswith("The water rose in the land.\n\nThe water")
