"""Preflight findings and remedies on a login node."""

import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import assets
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.data.manifest import FORMAT_VERSION, Counts, FileRecord, Manifest, TokenizerRecord
from torchtitan_diloco.slurm.sites.profiles import load_site
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.preflight import paths
from torchtitan_diloco.workflows.check.preflight.rows import Row

SITE = """
arch = "{arch}"
accelerator = "none"
account_required = {account}
queues = [{{ max_time = "01:00:00" }}]
network = "{network}"
container = "apptainer"
folders = [
    {{ path = "{folder}", purge_days = 30, holds = "scratch" }},
    {{ path = "{folder}/kept", holds = "work" }},
]
"""
RUN = """
[job]
dump_folder = "{folder}/outputs"
[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
[training]
seq_len = 32
[checkpoint]
enable = true
[transport]
kind = "hub"
urls = ["https://hub.test"]
[[data.sources]]
path = "{folder}/corpus"
"""


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    """Its files have the right sizes, which is all that is looked at."""
    folder, name = tmp_path / "corpus", "data-00000-of-00001.arrow"
    folder.mkdir()
    (folder / name).write_bytes(bytes(5000))
    tokenizer = TokenizerRecord(
        sha256=tokenizer_sha256(assets.resolve("bundled:bpe2048")),
        path="x",
        vocab_size=2048,
        bos_id=0,
        eos_id=1,
    )
    manifest = Manifest(
        format_version=FORMAT_VERSION,
        seq_len=32,
        dtype="uint16",
        tokenizer=tokenizer,
        counts=Counts(documents=1, sequences=10, tokens=320, dropped_tokens=0),
        content_sha256="0" * 64,
        text_key="text",
        files=(FileRecord(name=name, bytes=5000, sha256="0" * 64),),
    )
    (folder / "manifest.json").write_text(manifest.to_json())
    return folder


@pytest.fixture
def rows(
    tmp_path: Path, corpus: Path, monkeypatch: pytest.MonkeyPatch, command: Callable[[str, str], None]
) -> Callable[..., dict[str, Row]]:
    """Of a run at a site of which a file is written; options are settings of the run."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    command(
        "sbatch",
        "cat >/dev/null; echo 'sbatch: Job 7 to start at 2026-08-20T12:00:00 using 64 processors' >&2",
    )

    def look(
        *overrides: str, network: str = "outbound", arch: str = os.uname().machine, account: str = "false"
    ) -> dict[str, Row]:
        (tmp_path / "sites").mkdir(exist_ok=True)
        (tmp_path / "sites" / "here.toml").write_text(
            SITE.format(network=network, arch=arch, account=account, folder=tmp_path / "scratch")
        )
        file = tmp_path / "run.toml"
        file.write_text(RUN.format(folder=tmp_path))
        found = findings.probe(
            load_config(file, overrides),
            findings.LOGIN_NODE,
            island=0,
            site=load_site("here", file),
            until=time.monotonic() + HANG_S,
        )
        assert all(row.remedy for row in found if row.outcome == "fail"), found
        return {row.name: row for row in found}

    return look


def test_all_is_well_where_everything_is_there(rows: Callable[..., dict[str, Row]], tmp_path: Path) -> None:
    before = sorted(tmp_path.rglob("*"))
    found = rows()
    found.pop("versions", None)  # a note if these tests run on a newer PyTorch
    assert {name: row.outcome for name, row in found.items()} == dict.fromkeys(
        ("tokenizer", "corpus", "run folder", "deletion", "room", "Python", "job", "transport"), "ok"
    )
    assert "digest" in found["corpus"].seen
    assert {path.name for path in tmp_path.rglob("*")} - {path.name for path in before} == {
        "sites", "here.toml", "run.toml",
    }  # fmt: skip


@pytest.mark.parametrize(
    "override, name, outcome, words",
    [
        (("--model.hf_assets_path", "/nowhere"), "tokenizer", "fail", "does not exist"),
        (("--training.seq_len", "64"), "corpus", "fail", "was prepared for 32"),
        (("--job.dump_folder", "/proc/1/outputs"), "run folder", "fail", "cannot be written"),
        (("--checkpoint.enable", "false"), "room", "warn", "at its walltime"),
        (("--model.flavor", "405B"), "room", "fail", "3 checkpoints of about 8.12 TB"),
        (("--model.dim", "16384", "--model.n_layers", "100"), "room", "fail", "about 2.22 TB"),
        (("--slurm.python", "/nowhere/python"), "Python", "fail", "cannot be started"),
        (("--slurm.image", "/nowhere.sif"), "image", "fail", "there is no such image"),
        (("--slurm.image", "docker://image"), "image", "fail", "a network that jobs do not have"),
        (
            ("--transport.kind", "gloo", "--lighthouse.address", "http://lighthouse:1"),
            "transport",
            "ok",
            "compatible with",
        ),
        (("--transport.kind", "gloo"), "transport", "fail", "lighthouse.address is empty"),
    ],
)
def test_what_is_missing_is_a_row(
    rows: Callable[..., dict[str, Row]], override: tuple[str, str], name: str, outcome: str, words: str
) -> None:
    row = rows(*override)[name]
    assert (row.outcome, words in row.seen) == (outcome, True), row


def test_the_profile_gives_node_memory_and_fabric(
    rows: Callable[..., dict[str, Row]], tmp_path: Path
) -> None:
    profile = tmp_path / "config/torchtitan-diloco/sites/here.toml"
    profile.parent.mkdir(parents=True)
    profile.write_text('memory_gb = 64\nnccl_ifname = "hsn0"')
    found = rows("--model.flavor", "8B", "--slurm.nodes", "2")
    assert found["memory"].outcome == found["OFI plug-in"].outcome == "warn"
    found = rows("--slurm.nodes", "2", "--slurm.image", "/site.sif")
    assert found["memory"].outcome == "ok" and found["OFI plug-in"].seen.startswith("not checked")


def test_a_cut_off_corpus_and_one_that_the_first_job_would_prepare(
    rows: Callable[..., dict[str, Row]], corpus: Path, tmp_path: Path
) -> None:
    (file,) = corpus.glob("*.arrow")
    file.write_bytes(bytes(999))
    assert "has 999 bytes instead of 5000" in rows()["corpus"].seen
    later = json.dumps([{"path": f"{tmp_path}/later", "prepare_from": "bundled:kjv"}])
    assert "while its GPUs wait" in rows("--data.sources", later)["corpus"].seen


def test_slurm_is_asked_whether_it_would_take_the_job(
    rows: Callable[..., dict[str, Row]], command: Callable[[str, str], None]
) -> None:
    assert rows()["job"].seen == "Job 7 to start at 2026-08-20T12:00:00 using 64 processors"
    missing = rows(account="true")["job"]
    assert (
        missing.outcome == "fail"
        and "slurm.account is empty" in missing.seen
        and "set it to your project" in missing.remedy
    )
    assert "more than the 01:00:00" in rows("--slurm.time", "02:00:00")["job"].seen
    command("sbatch", "cat >/dev/null; echo 'sbatch: error: invalid partition specified: gpu' >&2; exit 1")
    refused = rows()["job"]
    assert refused.outcome == "fail" and "invalid partition specified: gpu" in refused.seen
    assert refused.remedy == "correct [slurm] in the run's file"
    lost = "Batch job submission failed: Unable to contact slurm controller (connect failure)"
    command("sbatch", f"cat >/dev/null; echo 'sbatch: error: {lost}' >&2; exit 1")
    away = rows()["job"]
    assert lost in away.seen and away.remedy == "try again later, or ask the site"


def test_folders_whose_files_the_site_deletes_are_named(
    rows: Callable[..., dict[str, Row]], tmp_path: Path
) -> None:
    row = rows("--job.dump_folder", str(tmp_path / "scratch" / "outputs"))["deletion"]
    assert row.outcome == "warn" and "after 30 days" in row.seen and "scratch/kept" in row.remedy
    assert rows("--job.dump_folder", str(tmp_path / "scratch" / "kept"))["deletion"].outcome == "ok"


def test_python_for_another_processor_and_a_site_without_torchft(
    rows: Callable[..., dict[str, Row]], command: Callable[[str, str], None], tmp_path: Path
) -> None:
    other = {"x86_64": "aarch64", "aarch64": "x86_64"}[os.uname().machine]
    assert f"compute nodes of here are {other}" in rows(arch=other)["Python"].seen
    # An interpreter that has everything but TorchFT.
    command("python-there", f"""{sys.executable} "$@" | sed 's/"missing": .]/"missing": ["torchft"]/'""")
    there = ("--slurm.python", str(tmp_path / "commands" / "python-there"))
    assert rows(*there)["Python"].outcome == "ok"
    lacking = rows(*there, "--transport.kind", "gloo")["Python"]
    assert lacking.outcome == "fail" and "lacks torchft" in lacking.seen and '"hub"' in lacking.remedy


@pytest.mark.parametrize("method, outcome", [("sync", "fail"), ("diloco", "ok")])
@pytest.mark.torchft
def test_an_unknown_torchft_fails_only_the_method_that_uses_its_process_group(
    rows: Callable[..., dict[str, Row]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    outcome: str,
) -> None:
    options = ("--transport.kind", "gloo", "--semi_sync.method", method)
    assert rows(*options)["Python"].outcome == "ok"
    package = tmp_path / "python" / "torchft"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "process_group.py").write_text("class ProcessGroup:\n    def rebuild(self): ...\n")
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=os.pathsep)
    row = rows(*options)["Python"]
    assert row.outcome == outcome and ("torchft==0.2.0" in row.remedy) == (outcome == "fail")


def test_where_jobs_reach_login_nodes_only_the_forwarder_is_named(
    rows: Callable[..., dict[str, Row]],
) -> None:
    row = rows(network="login")["transport"]
    assert row.outcome == "warn" and "torchtitan-diloco forward" in row.remedy


def test_where_nothing_gets_out_a_hub_is_met_through_files(
    rows: Callable[..., dict[str, Row]], tmp_path: Path
) -> None:
    missing = rows(network="closed")["transport"]
    assert missing.outcome == "fail" and "transport.dir is empty" in missing.seen
    found = rows("--transport.dir", str(tmp_path / "spool"), network="closed")
    assert (found["transport"].outcome, found["spool"].outcome) == ("warn", "ok")
    assert "torchrun would follow" in found["transport"].seen
    assert 'set transport.kind = "spool"' in found["transport"].remedy
    found = rows("--transport.dir", str(tmp_path / "spool"), "--transport.kind", "spool", network="closed")
    assert (found["transport"].outcome, found["spool"].outcome) == ("ok", "ok")


def test_lustres_quotas_count(
    command: Callable[[str, str], None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """As `lfs quota -q` prints them (lustre/utils/lfs.c): a long mount point has a line of its own, what is over its soft
    limit a star, what is not exact brackets."""
    part = type("Part", (), {"mountpoint": str(tmp_path), "fstype": "lustre"})
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: [part])
    command(
        "lfs",
        f"""case "$*" in
        project*) echo " 4711 P {tmp_path}" ;;
        *"-u "*) printf '%s\\n%15s %7s%c %6s %7s %7s %7s%c %6s %7s %7s\\n' {tmp_path} "" 500 ' ' 0 0 - 9 ' ' 0 0 - ;;
        *"-g "*) printf '%s\\n%15s %7s%c %6s %7s %7s %7s%c %6s %7s %7s\\n' {tmp_path} "" 900 '*' 800 1000 6d 9 ' ' 0 0 - ;;
        *"-p 4711 "*) printf '%15s %7s%c %6s %7s %7s %7s%c %6s %7s %7s\\n' {tmp_path} '[300]' ' ' 0 '[700]' - 9 ' ' 0 0 - ;;
        esac""",
    )
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    monkeypatch.setattr(Path, "stat", lambda self, **_: os.stat_result((0, 0, 0, 0, 1000, 1000, 0, 0, 0, 0)))
    assert list(paths.left_by_quota(tmp_path)) == [100 * 1024, 400 * 1024]
