"""`mirror`, `forward` and `build-env` refuse wrong usage, and need nothing but an old Python."""

import ast
import re
import sys
from pathlib import Path

import pytest

from torchtitan_diloco import cli
from torchtitan_diloco.standalone import build_env, forward, mirror


@pytest.mark.parametrize("module", [build_env, forward, mirror])
def test_a_program_has_the_syntax_of_python_3_6_and_imports_only_the_standard_library(module):
    tree = ast.parse(Path(module.__file__).read_text(), feature_version=(3, 6))
    imported = {node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    imported |= {name.name for node in ast.walk(tree) if isinstance(node, ast.Import) for name in node.names}
    assert imported <= sys.stdlib_module_names - {"__future__", "dataclasses", "tomllib"}


@pytest.mark.parametrize(
    "words, remedy",
    [
        ("mirror rclone:store:bucket/a spool", "add --at hub"),
        ("mirror --at hub rclone:bucket/a spool", "rclone:NAME:BUCKET/FOLDER"),
        ("mirror --at hub rclone::s3,secret_access_key=SECRET:bucket spool", "`rclone config`"),
        ("mirror s3://key:SECRET@bucket/a spool", "rclone:NAME:BUCKET/FOLDER"),
        ("mirror --at hub --rsh ssh rclone:store:bucket/a spool", "rsh applies only to rsync"),
        ("mirror --at hub --bwlimit fast rclone:store:bucket/a spool", "20m for 20 MiB/s"),
        ("mirror --at site rclone:store:bucket/a spool", "rclone is not installed"),
        ("mirror --every nan site spool", "not a number"),
        ("mirror site spool", "rsync is not installed"),
        ("build-env install wheels venv", "wheels has no wheel of torchtitan_diloco"),
        ("build-env wheels --dest wheels", "takes paths, and no options"),
        ("build-env image a.sif", "cannot run apptainer"),
        ("build-env image a.sif base.sif", "base.sif does not exist"),
    ],
)
def test_wrong_usage_names_the_remedy_and_writes_nothing(words, remedy, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert cli.dispatch(words.split()) == 2
    said = capsys.readouterr().err
    assert said.startswith("error: ") and remedy in said and "SECRET" not in said
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("rsync, rclone", [("20m", "20M"), ("500", "500K"), ("1.5GiB", "1.5G")])
def test_a_bandwidth_limit_means_the_same_for_rclone(rsync, rclone):
    assert mirror.rclone_rate(rsync) == rclone


@pytest.mark.parametrize(
    "text, address",
    [
        ("Hub.Example:29520", ("hub.example", 29520)),
        ("https://hub/", ("hub", 443)),
        ("[::1]:80", ("::1", 80)),
    ],
)
def test_the_forwarder_takes_addresses_as_transport_urls_has_them(text, address):
    assert forward.parse_address(text) == address


@pytest.mark.parametrize(
    "name", ["up/../a.bin", "up/run/../../a.bin", "/up/run/a.bin", "up/run/a\n.bin", "a/b/c.json"]
)
def test_an_object_s_name_cannot_lead_out_of_the_spool(name):
    assert mirror.SPOOL_FILE.fullmatch("up/run/a.bin") and not mirror.SPOOL_FILE.fullmatch(name)


@pytest.mark.parametrize(
    "program, script, words, remedy",
    [
        (
            "rclone",
            "echo rclone v1.53.3-DEV",
            "mirror --at site rclone:store:bucket/a spool",
            "1.57 or newer",
        ),
        ("python3.6", "exit 1", "build-env wheels wheels", "older than Python 3.13"),
        ("python3.6", "exit 1", "build-env here", "older than Python 3.13"),
    ],
)
def test_a_program_that_is_too_old_is_refused_at_once(
    program, script, words, remedy, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PYTHON", program)
    Path(program).write_text(f"#!/bin/sh\n{script}\n")
    Path(program).chmod(0o700)
    assert cli.dispatch(words.split()) == 2 and remedy in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == [program]


@pytest.mark.parametrize(
    "base, agent, name",
    [
        ("centre's.sif", "localimage", "{}/centre's.sif"),
        ("rocm/pytorch:latest", "docker", "rocm/pytorch:latest"),
        ("docker://python:3.13", "docker", "python:3.13"),
    ],
)
def test_singularity_builds_on_a_file_or_on_an_image_of_a_registry(
    base, agent, name, tmp_path, monkeypatch, capfd
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("PIP_EXTRA_INDEX_URL", raising=False)
    Path("centre's.sif").touch()
    Path("singularity").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n/bin/cat image.def\n')
    Path("singularity").chmod(0o700)
    assert cli.dispatch(["build-env", "image", "a.sif", base]) == 0
    said = capfd.readouterr().out
    assert {f"base={name.format(tmp_path)}", f"Bootstrap: {agent}"} <= {*said.splitlines()}
    # Singularity refuses an empty argument, and a placeholder without an argument.
    arguments = dict(re.findall(r"--build-arg\n(\w+)=(.*)", said))
    assert all(arguments.values())
    assert {*re.findall(r"{{ (\w+) }}", said)} == {*arguments}


@pytest.mark.parametrize(
    "version, gpus, constrained",
    [
        ("", "", [True]),
        ("2.11.0", "CUDA 13", [True]),
        ("2.14.0a0+vendor", "CUDA 13", [True]),
        ("2.15.0a0+vendor", "CUDA 13", [False]),
        ("2.14.0+cu126", "CUDA 12", [False]),
        ("2.16.0+rocm7.2", "ROCm", [False]),
        ("2.11.0+rocm7.2", "ROCm", []),
    ],
)
def test_here_installs_the_tested_pair_unless_that_would_replace_a_needed_build(
    version, gpus, constrained, monkeypatch
):
    calls = []
    monkeypatch.setattr(build_env, "torch_index", lambda: "")
    monkeypatch.setattr(build_env, "call", lambda *words: calls.append(words))
    monkeypatch.setattr(
        build_env,
        "output_of",
        {
            build_env.PYTHON_VERSION: "3.13.1",
            build_env.TORCH_VERSION: version,
            build_env.TORCHTITAN_VERSION: "",
            build_env.GPU_PLATFORM: gpus,
        }.get,
    )
    assert cli.dispatch(["build-env", "here"]) == (0 if constrained else 2)
    assert ["torch==2.16.*" in words for words in calls if "install" in words] == constrained


@pytest.mark.parametrize(
    "torch, torchtitan, pins",
    [
        ("2.16.0", "0.3.0", []),
        ("2.14.1", "", ["torchtitan==0.3.*"]),
        ("2.16.0", "0.2.2", ["torchtitan==0.5.*"]),
        ("2.11.0", "0.3.0", ["torch==2.16.*", "torchtitan==0.5.*"]),
    ],
)
def test_here_keeps_a_supported_torchtitan_or_installs_the_tested_one(torch, torchtitan, pins, monkeypatch):
    calls = []
    installed = {build_env.TORCH_VERSION: torch, build_env.TORCHTITAN_VERSION: torchtitan}
    monkeypatch.setattr(build_env, "torch_index", lambda: "")
    monkeypatch.setattr(build_env, "call", lambda *words: calls.append(words))
    monkeypatch.setattr(build_env, "output_of", lambda code: installed.get(code, ""))
    assert cli.dispatch(["build-env", "here"]) == 0
    assert [word for word in calls[-1] if "==" in str(word)] == pins
