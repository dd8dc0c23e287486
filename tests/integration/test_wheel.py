"""The package, installed from a wheel or a git URL outside the checkout, works from an empty folder."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from harness.real_run import REPO, RunFolder, offline
from tests.helpers.wheel import install

STEPS = 20


@pytest.mark.real_processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize("origin", ["wheel", "git"])
def test_an_installed_package_trains_two_islands_and_exports(origin: str, tmp_path: Path) -> None:
    site, work = install(tmp_path, origin), tmp_path / "work"
    work.mkdir()
    environment = {**offline(), "PYTHONPATH": str(site)}

    def call(*command: str | Path) -> str:
        done = subprocess.run(command, cwd=work, env=environment, capture_output=True, text=True, timeout=400)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout

    # An editable install of the checkout must neither shadow the wheel nor supply modules that it lacks.
    imported = call(sys.executable, "-c", "import torchtitan_diloco; print(torchtitan_diloco.__file__)")
    assert Path(imported.strip()).is_relative_to(site)
    modules = [path.relative_to(REPO) for path in (REPO / "torchtitan_diloco").rglob("*.py")]
    assert [module for module in modules if not (site / module).is_file()] == []

    program = site / "bin" / "torchtitan-diloco"
    (metadata,) = site.glob("*.dist-info")
    assert call(program, "--version").split() == [program.name, metadata.stem.split("-")[1]]
    _, *arguments = shlex.split(call(program, "init").splitlines()[-1])
    call(program, *arguments, "--training.steps", str(STEPS))

    run = RunFolder(work / "outputs" / "quickstart")
    for island in (0, 1):
        assert (run.state(island)["state"], run.state(island)["step"]) == ("done", STEPS)
        assert run.events(island, "round")[-1]["participants"] == [0, 1]
    assert run.digests(0) and run.digests(0) == run.digests(1)
    call(program, "export", run.path, "-o", "model")
    assert list(work.glob("model/*.safetensors"))
