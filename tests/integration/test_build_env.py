"""`build-env` and ``scripts/build_env.sh`` download packages online and install them offline."""

import importlib.metadata
import os
import shlex
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from harness.real_run import offline

SCRIPT = Path(__file__).parents[2] / "scripts" / "build_env.sh"


def run(
    *words: str, program: Sequence[str | Path] = (SCRIPT,), **environment: str
) -> subprocess.CompletedProcess[str]:
    without_network = {name: value for name, value in offline().items() if name != "PYTHONPATH"}
    return subprocess.run(
        [*program, *words],
        cwd="/",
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
    (wheel,) = wheels.glob("*.whl")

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

    # The installed package, which has no dependencies here, does the same without the checkout.
    installed_command, again = [venv / "bin" / "torchtitan-diloco"], tmp_path / "wheels again"
    for name in ("mirror", "forward", "build-env"):
        assert f"usage: torchtitan-diloco {name}" in run(name, "--help", program=installed_command).stdout
    fetched = run("build-env", "wheels", str(again), program=installed_command, PYTHON=str(python))
    assert fetched.returncode == 0, fetched.stderr
    assert files_of(again / wheel.name) == files_of(wheel)
    printed = shlex.split(fetched.stdout.partition("run there: ")[2].replace("VENV", str(tmp_path / "venv2")))
    installed = run(program=printed, PYTHON=sys.executable, PIP_NO_DEPS="1")
    assert installed.returncode == 0, installed.stderr
    assert run("--version", program=[tmp_path / "venv2" / "bin" / "torchtitan-diloco"]).returncode == 0

    # Apptainer cannot run here. Its stand-in copies the recipe's %files and runs its %post, below another root.
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "apptainer").write_text(APPTAINER.format(root=tmp_path / "image"))
    (tmp_path / "bin" / "apptainer").chmod(0o755)
    python.write_text(f'#!/bin/bash\n[ "$3" != install ] || cp -r "$4" {tmp_path}/in-image\n')
    environment = {
        "PYTHON": str(python),
        "PATH": f"{tmp_path}/bin:{os.environ['PATH']}",
        "PIP_EXTRA_INDEX_URL": "",
    }
    built = run("build-env", "image", str(tmp_path / "a.sif"), program=installed_command, **environment)
    assert built.returncode == 0, built.stderr
    assert files_of(tmp_path / "in-image") == files_of(wheel)
    (tmp_path / "in-image").unlink()
    built = run("image", str(tmp_path / "a.sif"), **environment)
    assert built.returncode == 0 and (tmp_path / "in-image" / "pyproject.toml").exists(), built.stderr


APPTAINER = """#!/bin/bash
set -e
rm -rf {root} && mkdir -p {root}/opt/torchtitan_diloco
sed -n '/^%files/,/^$/s/^ //p' "${{@: -1}}" | while read -r from to; do cp -rL "$from" "{root}$to"; done
sed -n '/^%post/,$s/^ //p' "${{@: -1}}" | sed 's|/opt/|{root}/opt/|; s/{{{{ [a-z_]* }}}}//g' | sh -e
"""


def files_of(wheel: Path) -> dict[str, bytes]:
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if not name.endswith("/RECORD")}


@pytest.mark.parametrize("words", [(), ("wheels",), ("install", "wheels"), ("other", "a", "b")])
def test_invalid_arguments_print_usage(words: tuple[str, ...]) -> None:
    ran = run(*words)
    assert ran.returncode == 2 and "build_env.sh install FOLDER VENV" in ran.stderr


def publish(index: Path, name: str, version: str) -> None:
    """Add an empty wheel to a package index in a folder."""
    folder, stem = index / canonicalize_name(name), f"{name.replace('-', '_')}-{version}"
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(
            f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        )
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")
    links = "".join(f'<a href="{quote(path.name)}">wheel</a>' for path in folder.glob("*.whl"))
    (folder / "index.html").write_text(f"<!DOCTYPE html>{links}")


def requirements() -> list[Requirement]:
    project = tomllib.loads((SCRIPT.parents[1] / "pyproject.toml").read_text())["project"]
    return [Requirement(line) for line in project["dependencies"]]


@pytest.mark.parametrize(
    "variable, index, torch, packages, torchtitan",
    [
        ("TORCH_INDEX_URL", "rocm7.2", "2.14.1+rocm7.2", [], "0.3.0"),
        ("PIP_EXTRA_INDEX_URL", "cu126", "2.14.1+cu126", [], "0.3.0"),
        ("PIP_INDEX_URL", "default", "2.16.0", [], "0.5.0"),
        ("PIP_INDEX_URL", "default", "2.16.0", ["torchtitan==0.3.*"], "0.3.0"),
        ("PIP_INDEX_URL", "default", "2.14.1", ["torch<2.16"], "0.3.0"),
        ("TORCH_INDEX_URL", "cu134", "2.16.0+cu134", [], "0.5.0"),
        ("TORCH_INDEX_URL", "rocm7.1", "2.13.0+rocm7.1", [], None),
    ],
)
def test_torch_comes_from_the_chosen_index_or_not_at_all(
    variable, index, torch, packages, torchtitan, tmp_path: Path
) -> None:
    for name in (each.name for each in requirements() if not each.marker or each.marker.evaluate()):
        publish(tmp_path / "default", name, "2.16.0" if name == "torch" else importlib.metadata.version(name))
    for version in ("0.3.0", "0.5.0"):
        publish(tmp_path / "default", "torchtitan", version)
    publish(tmp_path / index, "torch", torch)
    publish(tmp_path / index, "torch", f"2.17.0+{index}")
    error = "" if torchtitan else "cannot get torch"
    pip = {
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_BUILD_ISOLATION": "0",
        "PIP_FIND_LINKS": "",
        "PIP_CONSTRAINT": "",
    }
    indexes = {
        "PIP_EXTRA_INDEX_URL": "",
        "PIP_INDEX_URL": f"file://{tmp_path}/default",
        variable: f"file://{tmp_path}/{index}",
    }
    ran = run("wheels", str(tmp_path / "wheels"), *packages, PYTHON=sys.executable, **pip, **indexes)
    assert ran.returncode == (2 if error else 0) and error in ran.stderr, ran.stderr
    assert [wheel.name.split("-")[1] for wheel in tmp_path.glob("wheels/torch-*")] == (
        [] if error else [torch]
    )
    assert error or [wheel.name.split("-")[1] for wheel in tmp_path.glob("wheels/torchtitan-*")] == [
        torchtitan
    ]


def test_an_image_keeps_the_gpu_platform_of_its_base(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/bash\ncd {tmp_path}\n[ "$1" = -c ] && cat platform || echo CUDA 13 >platform')
    python.chmod(0o755)
    (tmp_path / "platform").write_text("ROCm\n")
    ran = run("here", PYTHON=str(python), PIP_EXTRA_INDEX_URL="")
    assert ran.returncode == 2 and "replaced PyTorch for ROCm" in ran.stderr
    assert run("here", PYTHON=str(python), PIP_EXTRA_INDEX_URL="").returncode == 0


def test_torchft_is_required_only_where_it_has_a_wheel() -> None:
    (marker,) = (each.marker for each in requirements() if each.name == "torchft")
    pythons = ({"platform_machine": "x86_64", "python_version": version} for version in ("3.13", "3.14"))
    assert [marker.evaluate(python) for python in pythons] == [True, False]
