"""The examples and the Python guide run outside the checkout, from a wheel."""

import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.real_run import REPO, offline
from tests.helpers.lighthouse_process import PATIENT, LighthouseProcess
from tests.helpers.wheel import install
from torchtitan_diloco import api
from torchtitan_diloco.util.versions import TITAN_03

pytestmark = [pytest.mark.real_processes, pytest.mark.timeout(900)]

SENTENCE = "The quick brown fox jumps over the lazy dog."
TORCHRUN = ("-m", "torch.distributed.run", "--standalone")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return install(tmp_path_factory.mktemp("wheel"))


@pytest.fixture
def python(site, tmp_path, monkeypatch):
    """A function that runs Python in a copy of examples/, and returns its output."""
    monkeypatch.chdir(shutil.copytree(REPO / "examples", tmp_path / "work"))
    Path("notes.txt").write_text(f"{SENTENCE}\n\n" * 200)

    def call(*arguments: str | Path, **variables: str) -> str:
        environment = {**offline(), "PYTHONPATH": str(site), **variables}
        done = subprocess.run(
            [sys.executable, *arguments], env=environment, capture_output=True, text=True, timeout=800
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout

    assert call("-c", "from torchtitan_diloco import api; print(api.__file__)").startswith(str(site))
    return call


def test_three_commands_give_a_model_that_has_learned_the_text(python, site):
    program = site / "bin" / "torchtitan-diloco"
    python(program, "init", "--text", "notes.txt", "-o", "notes.toml")
    python(program, "run", "notes.toml")
    assert SENTENCE in python(program, "generate", "notes.toml", "--prompt", "The", "--temperature", "0")
    python(program, "export", "notes.toml", "-o", "model")
    generate = "import transformers; print(transformers.pipeline('text-generation', 'model')('The', do_sample=False))"
    assert SENTENCE in python("-c", generate)


def test_text_to_model(python):
    printed = python("text_to_model.py", "notes.txt", "--steps", "40")
    assert "generated: The" in printed
    loss = float(re.search(r"Evaluation\(loss=([^,]+)", printed)[1])
    assert loss == pytest.approx(api.Run("my_text.toml").curve("validation")[40], abs=1e-4)


def test_compare_merge_rules(python):
    python("compare_merge_rules.py", "--steps", "20")
    losses = {api.Run(f"outputs/{rule}").curve("validation")[20] for rule in ("mean", "rda")}
    assert len(losses) == 2
    assert all(str(loss) in Path("merge_rules.html").read_text() for loss in losses)


@pytest.mark.skipif(TITAN_03, reason="the example is written for TorchTitan 0.5")
@pytest.mark.parametrize("launcher", ["api", "torchrun"])
def test_own_config(python, launcher, tmp_path):
    if launcher == "api":
        python("own_config.py")
    else:
        command = (*TORCHRUN, "-m", "torchtitan.train", "--module", "own_config", "--config", "island")
        with LighthouseProcess(tmp_path, **PATIENT) as lighthouse, ThreadPoolExecutor() as pool:
            list(
                pool.map(
                    lambda island: python(*command, DILOCO_ISLAND=island, LIGHTHOUSE=lighthouse.address), "01"
                )
            )
    run = api.Run("outputs/own_config")
    first, *_, last = run.curve().values()  # an island that keeps pace may skip the last step
    assert last < first
    assert list(run.events("round"))[-1]["participants"] == [0, 1]


def test_the_python_guide(python):
    cells = []
    for block in re.findall(r"```python\n(.*?)```", (REPO / "docs/guides/python.md").read_text(), re.DOTALL):
        if named := re.match(r"# (\w+\.py)\n", block):
            Path(named[1]).write_text(block)
        else:
            cells.append(block)
    python("-c", "\n".join(cells))
    assert Path("model/config.json").is_file()
    assert [event["committed"] for event in api.Run("outputs/median").events("round")] == [True, True]
    settings = ("--job.name=own", "--semi_sync.method=none", "--training.steps=10")
    assert "finished step 10" in python(*TORCHRUN, "my_train.py", *settings)
