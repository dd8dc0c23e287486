"""The login node compares the build of PyTorch with the site's GPUs, and its version with the tested one."""

import json
import time

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.slurm.sites.requirements import install_command
from torchtitan_diloco.workflows.check.preflight.software import software_probes

TESTED = {
    "machine": "x86_64",
    "python": "3.13",
    "missing": [],
    "torch": "2.14.1",
    "torchtitan": "0.3.0",
    "cuda": "13.0",
    "hip": None,
}


@pytest.mark.parametrize("in_image", [False, True])
@pytest.mark.parametrize(
    "site, build, outcome, words",
    [
        ("leonardo", {}, "warn", "TORCH_INDEX_URL=https://download.pytorch.org/whl/cu126"),
        ("leonardo", {"cuda": "12.6"}, "ok", "2.14.1 for cuda"),
        ("snellius", {}, "ok", "2.14.1 for cuda"),
        ("snellius", {"torch": "2.16.0", "torchtitan": "0.5.0"}, "ok", "2.16.0 for cuda"),
        ("snellius", {"torch": "2.16.0"}, "warn", "which is TorchTitan 0.5 with torch 2.16"),
        ("snellius", {"torch": "2.16.0", "python": "3.15"}, "ok", "2.16.0 for cuda"),
        ("lumi", {}, "fail", "TORCH_INDEX_URL=https://download.pytorch.org/whl/rocm7.2"),
        ("lumi", {"hip": "7.2", "torch": "2.11.0"}, "fail", "TORCH_INDEX_URL="),
        ("snellius", {"torch": "2.11.0"}, "fail", "torch==2.14.*"),
    ],
)
def test_the_build_is_judged_for_the_site(site, build, outcome, words, in_image, command, tmp_path):
    config = RunConfig()
    config.slurm.python = "python-there"
    config.slurm.image = str(tmp_path) if in_image else ""
    command("apptainer" if in_image else "python-there", f"echo '{json.dumps(TESTED | build)}'")
    profile = load_site(site)
    (probe,) = software_probes(config, profile)
    row = probe.look(time.monotonic() + HANG_S)[-1]
    assert row.outcome == ("warn" if in_image and outcome == "fail" else outcome)
    assert words in row.seen + row.remedy
    assert (words in install_command(profile.site)) == words.startswith("TORCH_INDEX_URL")


def test_a_missing_image_is_to_be_built_on_the_centre_s(tmp_path):
    config = RunConfig()
    config.slurm.image = str(tmp_path / "missing.sif")
    (probe,) = software_probes(config, load_site("lumi"))
    (row,) = probe.look(time.monotonic() + HANG_S)
    assert row.outcome == "fail" and "whl/rocm" in row.remedy and "lumi-multitorch" in row.remedy


def test_an_image_that_does_not_start_on_the_login_node_passes(command, tmp_path):
    config = RunConfig()
    config.slurm.image = str(tmp_path)
    command("apptainer", "exit 255")
    (probe,) = software_probes(config, load_site("lumi"))
    (row,) = probe.look(time.monotonic() + HANG_S)
    assert row.outcome == "ok" and "not checked" in row.seen


@pytest.mark.parametrize(
    "line", ['driver_cuda = "535.54"', "driver_cuda = 12.2", "fabric_gbit = 0", 'fabric_gbit = "1G"']
)
def test_a_wrong_fact_in_a_profile_is_refused(line, tmp_path):
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites/mine.toml").write_text(line)
    with pytest.raises(UserError, match=line.split()[0]):
        load_site("mine", tmp_path / "run.toml")
