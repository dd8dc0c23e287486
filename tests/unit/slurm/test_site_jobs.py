"""Render and run the training and ``selftest`` jobs of every site, whose paths lie outside the submit folder."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.container_stubs import IMAGE
from tests.helpers.fake_slurm import JOB, REPO
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.slurm.sites.profiles import load_site, site_names

RUN = """
[job]
dump_folder = "$SCRATCH/runs"
[model]
name = "llama3"
hf_assets_path = "~/tokenizer"
[[data.sources]]
path = "linked"
[[data.sources]]
path = "$STAGED/new/corpus"
prepare_from = "$SCRATCH/texts/*.txt"
[[data.sources]]
path = "$SCRATCH/megatron/corpus"
[checkpoint]
folder = "$SCRATCH/it's saved"
[transport]
kind = "hub"
urls = ["https://hub.test"]
token_file = "~/island.token"
ca_file = "../ca.pem"
dir = "$SCRATCH/spool"
[slurm]
account = "project"
setup = ["module load mine", "export STAGED=$SCRATCH/staged"]
"""
INPUTS = (
    "home/tokenizer/file home/island.token ca.pem corpus/file scratch/texts/a.txt scratch/megatron/corpus.bin"
)
STUB = f"PYTHONPATH={REPO} exec {sys.executable} -m tests.helpers.container_stubs"
COMMANDS = {
    "bin/srun": f'{STUB} srun "$@"',
    "bin/podman-hpc": f'{STUB} podman-hpc "$@"',
    "modules/apptainer": f'{STUB} apptainer "$@"',
    "bin/scontrol": '[ "$1" = show ] && echo n7',
    "bin/squeue": "",
    "bin/getent": "echo 127.77.0.1",
    "bin/python": f"""[ -n "${{IN_IMAGE:-}}" ] || exit 127
case $* in
    *.decide*) PYTHONPATH={REPO} exec {sys.executable} "$@" ;;
    *fabric_probe*) touch "${{@: -2:1}}" ;;
    *distributed.run* | *selftest*) {STUB} trainer "$@" ;;
esac""",
}
IN_CI = ("clariden", "lumi")


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "site",
    [
        pytest.param(name, marks=pytest.mark.ci if name in IN_CI else pytest.mark.slow)
        for name in site_names()
    ],
)
def test_the_step_can_read_and_write_the_paths_of_the_run(
    site: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if subprocess.run("unshare -rm true", shell=True, capture_output=True, check=False).returncode:
        pytest.skip("a container needs mount namespaces, which `unshare -rm` cannot create here")
    host = tmp_path / "host"
    files = {host / name: "content" for name in INPUTS.split()} | {host / "submit/run.toml": RUN}
    for file, text in (
        files | {tmp_path / name: f"#!/bin/bash\n{body}\n" for name, body in COMMANDS.items()}
    ).items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)
    for folder in (tmp_path / "hidden", host / "scratch/runs/run/island-0/logs", host / "scratch/test"):
        folder.mkdir(parents=True)
    (host / "submit/linked").symlink_to(host / "corpus")
    monkeypatch.chdir(host / "submit")
    shell = {
        "HOME": host / "home",
        "SCRATCH": host / "scratch",
        "XDG_CONFIG_HOME": tmp_path,
        "STAGED": "/login",
    }
    for name, value in shell.items():
        monkeypatch.setenv(name, str(value))
    environment = {
        **JOB,
        **{name: str(value) for name, value in shell.items()},
        "SLURM_JOB_ID": str(os.getpid()),  # names a folder in /tmp
        "PATH": f"{tmp_path}/bin:/usr/bin:/bin",
        "TMPDIR": str(tmp_path / "bin"),  # any folder outside the host's
        "HOST_ROOT": str(host),
        "HIDDEN": str(tmp_path / "hidden"),
        "BASH_FUNC_module%%": f'() {{ [ "$2" != mine ] || PATH={tmp_path}/modules:$PATH; }}',
    }
    assert load_site(site).site.container != "none"

    for command in (["slurm", "submit"], ["selftest", "--nodes=2", f"--output={host}/scratch/test"]):
        assert dispatch([*command, "run.toml", "--site", site, "--dry-run", "--slurm.image", IMAGE]) == 0
        (tmp_path / "job.sh").write_text(capsys.readouterr().out)
        code = subprocess.run(
            ["bash", tmp_path / "job.sh"], env=environment, timeout=HANG_S, check=False
        ).returncode
        assert code == 0, [log.read_text()[-3000:] for log in host.rglob("*.log")]
    for name in (
        "it's saved/written",
        "staged/new/corpus/written",
        "test/report.json",
        "test/fabric/result.json",
    ):
        assert (host / "scratch" / name).exists()
