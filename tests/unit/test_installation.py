"""Each Python gets a PyTorch that has a wheel for it, and a first run that needs nothing which it lacks."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.real_run import REPO
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.standalone import build_env
from torchtitan_diloco.util import versions
from torchtitan_diloco.workflows import init


@pytest.mark.parametrize(
    "python, torch, torchtitan",
    [
        ("3.13.1", "2.16.0", "0.5"),
        ("3.14.0", "2.16.0+rocm10.0", "0.5"),
        ("3.13.1", "2.14.1+cu126", "0.3"),
        ("3.15.0rc1", "2.16.0", "0.3"),
    ],
)
def test_build_env_takes_a_pair_that_preflight_accepts(python, torch, torchtitan, monkeypatch) -> None:
    monkeypatch.setattr(build_env, "output_of", {build_env.PYTHON_VERSION: python}.get)
    assert build_env.Source().torchtitan_for(torch) == f"torchtitan=={torchtitan}.*"
    assert versions.untested_note(torchtitan, torch, python[:4]) == ""


def test_the_tested_pair_is_that_of_this_python() -> None:
    tested, other = ("0.3.0", "0.5.0") if sys.version_info >= (3, 15) else ("0.5.0", "0.3.0")
    assert versions.untested_note(tested, "2.16.0") == ""
    assert "is not the tested pair" in versions.untested_note(other, "2.16.0")


@pytest.mark.parametrize(
    "installed, arguments",
    [
        ([], "-c constraints.txt"),
        (["torch-2.16.0"], "torchtitan"),
        (["torch-2.14.1+cu126"], "torchtitan==0.3.*"),
        (["torch-2.14.1", "torchtitan-0.2.2"], "torchtitan==0.3.*"),
        (["torch-2.16.0", "torchtitan-0.4.0"], "torchtitan==0.4.*"),
    ],
)
def test_the_scripts_keep_an_installed_torch_and_add_a_torchtitan_for_it(
    installed, arguments, tmp_path
) -> None:
    for name in installed:
        (tmp_path / f".venv/lib/python3.13/site-packages/{name}.dist-info").mkdir(parents=True)
    python = tmp_path / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@"\n')
    python.chmod(0o755)
    (tmp_path / "pyproject.toml").touch()
    command = ["bash", "-euc", '. "$0"; install_package .installed .', REPO / "scripts/venv.sh"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert output.splitlines()[-1] == f"-m pip install -e . {arguments}"


@pytest.mark.parametrize("recipe", init.FIRST_RECIPES)
@pytest.mark.parametrize("has_torchft, kind", [(True, "gloo"), (False, "hub")])
def test_a_first_run_uses_the_hub_without_torchft(recipe, has_torchft, kind, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(init, "has_torchft", lambda: has_torchft)
    assert dispatch(["init", recipe, "-o", str(tmp_path / "run.toml")]) == 0
    assert load_config(tmp_path / "run.toml").config.transport.kind == kind


@pytest.mark.parametrize(
    "present, chosen, found",
    [
        (["python3", "python3.13"], "", "python3.13"),
        (["python3", "python3.15"], "", "python3"),
        (["python3.15"], "", "python3.15"),
        (["python3.13", "mine"], "mine", "mine"),
        (["python3.13"], "mine", ""),
        ([], "", ""),
    ],
)
def test_the_scripts_prefer_the_python_of_torchft(present, chosen, found, tmp_path: Path) -> None:
    for name in present:
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name}\n")
        (tmp_path / name).chmod(0o755)
    command = [shutil.which("bash"), "-c", '. "$0"; find_python', REPO / "scripts/venv.sh"]
    environment = {"PATH": str(tmp_path), "PYTHON": chosen}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (done.stdout.strip(), done.returncode == 0) == (found, bool(found))
