"""``scripts/build_env.sh`` downloads packages online and installs them offline."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.real_run import offline

SCRIPT = Path(__file__).parents[2] / "scripts" / "build_env.sh"


def run(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    without_network = {name: value for name, value in offline().items() if name != "PYTHONPATH"}
    return subprocess.run(
        [str(SCRIPT), *words],
        env={**without_network, "PIP_DISABLE_PIP_VERSION_CHECK": "1", **environment},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.timeout(180)
def test_a_folder_of_wheels_is_all_that_the_cluster_needs(tmp_path: Path) -> None:
    """The dependencies are several GB, so downloads are recorded instead of performed."""
    python, wheels = tmp_path / "python", tmp_path / "wheels"
    python.write_text(
        f"""#!/bin/bash
        case "$3" in
            download) printf '%s\\n' "$@" >{tmp_path}/asked ;;
            wheel) exec {sys.executable} "$@" --no-build-isolation ;;
        esac
        """
    )
    python.chmod(0o755)
    fetched = run("wheels", str(wheels), "wandb", PYTHON=str(python))
    assert fetched.returncode == 0, fetched.stderr
    asked = (tmp_path / "asked").read_text().split()
    machine = os.uname().machine
    assert asked[-2:] == ["torchtitan_diloco", "wandb"]
    # Leonardo's glibc is 2.28.
    assert f"manylinux_2_28_{machine}" in asked and f"manylinux_2_29_{machine}" not in asked
    (wheel,) = wheels.iterdir()
    assert wheel.suffix == ".whl"

    venv = tmp_path / "venv"
    installed = run("install", str(wheels), str(venv), PYTHON=sys.executable, PIP_NO_DEPS="1")
    assert installed.returncode == 0, installed.stderr
    assert f'slurm.python = "{venv}/bin/python"' in installed.stdout
    command = [str(venv / "bin" / "torchtitan-diloco"), "--help"]
    said = subprocess.run(
        command, env={"PATH": os.environ["PATH"]}, cwd=tmp_path, capture_output=True, text=True
    )
    assert "usage: torchtitan-diloco" in said.stdout, said.stderr
    assert list(venv.rglob("sites/leonardo.toml"))


@pytest.mark.parametrize("words", [(), ("wheels",), ("install", "wheels"), ("other", "a", "b")])
def test_invalid_arguments_print_usage(words: tuple[str, ...]) -> None:
    ran = run(*words)
    assert ran.returncode == 2 and "build_env.sh install FOLDER VENV" in ran.stderr
