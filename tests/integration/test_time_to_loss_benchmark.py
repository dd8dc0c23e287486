"""The time-to-loss benchmark runs every arm with real trainers, through a fault, and resumes."""

import json
import subprocess
import sys

import pytest
import tomli
import tomli_w

from benchmarks.time_to_loss.experiment import ARMS, DEFAULT
from tests.helpers.wan import REPO, needs_root
from torchtitan_diloco.titan.version import V04

pytestmark = [
    needs_root,
    pytest.mark.sweep,
    pytest.mark.real_processes,
    pytest.mark.skipif(V04, reason="the TorchFT baseline is TorchTitan 0.3's"),
]


def tiny_experiment() -> str:
    table = tomli.loads(DEFAULT.read_text())
    table |= {"pace_s": 0.3, "slowdowns": [1, 2], "target_steps": 70, "limit_steps": 600, "trials": 1}
    table |= {"text": "bundled:kjv", "held_out_sequences": 4, "faults": [{"island": 0, "at": 6, "down": 20}]}
    table["reference"]["wan"] = "100Gbit,25ms"
    table["common"]["model"] |= {"dim": 16, "n_heads": 2, "ffn_dim": 32}
    table["common"]["checkpoint"]["interval"] = 4
    table["common"]["optimizer"]["lr"] = 8e-3
    for arm in table["arms"].values():
        arm["search"] = {"optimizer": {"lr": [8e-3, 1.6e-2]}}
    table["arms"]["best_alone"]["settings"]["optimizer"]["lr"] = 8e-3
    table["arms"]["data_parallel"]["settings"] |= {
        "training": {"local_batch_size": 1},
        "optimizer": {"lr": 8e-3, "beta2": 0.99},
    }
    table["arms"]["torchft"]["settings"]["semi_sync"] |= {"sync_every": 8, "fragments": 2}
    table["arms"]["ours"]["settings"]["semi_sync"] |= {"sync_every": 8, "fragments": 2, "overlap": 2}
    return tomli_w.dumps(table)


@pytest.mark.timeout(1500)
def test_every_arm_reaches_the_target_with_and_without_a_fault(tmp_path):
    (tmp_path / "tiny.toml").write_text(tiny_experiment())
    command = [sys.executable, "-m", "benchmarks.time_to_loss", "--folder", str(tmp_path)]
    command += ["--experiment", str(tmp_path / "tiny.toml"), "--seeds", "1"]

    def run(*more):
        done = subprocess.run([*command, *more], cwd=REPO, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        arms = json.loads((tmp_path / "results.json").read_text())["arms"]
        return {
            name: arm | {case: arm[case][0] for case in ("no_faults", "faults")} for name, arm in arms.items()
        }

    arms = run()
    assert not any(arms["data_parallel"][case]["extrapolated"]["crashes"] for case in ("no_faults", "faults"))
    assert sorted(arms) == sorted(ARMS)
    for name, arm in arms.items():
        for case in ("no_faults", "faults"):
            assert arm[case]["reached"] and not arm[case]["crashes"], (name, case, arm[case])
            assert ("extrapolated" in arm[case]) == (name == "data_parallel")
        assert arm["no_faults"]["repeated"] == 0
    for name in ("alone", "data_parallel"):  # they stop for the whole downtime of 6 s
        assert arms[name]["faults"]["seconds"] > arms[name]["no_faults"]["seconds"] + 3
    assert arms["torchft"]["faults"]["rejoined"] == arms["ours"]["faults"]["rejoined"] == {"0": True}
    assert arms["torchft"]["faults"]["repeated"] == 0
    assert run() == arms  # a repeated run would have other times
    command += ["--extend", str(tmp_path / "results.json")]
    assert run("--arms", "data_parallel") == arms
    assert run("--retime") == arms
