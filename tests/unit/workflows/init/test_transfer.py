"""Copies to a site: a real rsync, whose ssh is replaced by one that stays on this machine."""

import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from tests.helpers.token_files import write_folder
from torchtitan_diloco.cli import data
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init import transfer

pytestmark = pytest.mark.skipif(shutil.which("rsync") is None, reason="rsync is not installed")

SSH = """#!/bin/bash
# As ssh: options, the host, and what is to run there.
while [[ $1 == -* ]]; do shift 2; done
host=$1
shift
echo "$host $*" >>"{log}"
if [ -e "{log}.cut" ]; then rm "{log}.cut"; echo "Connection reset by peer" >&2; exit 255; fi
[ "$host" != closed ] || {{ echo "me@closed: Permission denied (publickey)." >&2; exit 255; }}
exec bash -c "$*"
"""


@pytest.fixture
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A line for each connection."""
    monkeypatch.setattr(transfer, "PAUSE_S", 0.01)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    ssh = tmp_path / "bin" / "ssh"
    ssh.parent.mkdir()
    ssh.write_text(SSH.format(log=tmp_path / "log"))
    ssh.chmod(ssh.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setenv("PATH", f"{ssh.parent}:{os.environ['PATH']}")
    (tmp_path / "there").mkdir()
    return tmp_path / "log"


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    folder = tmp_path / "my corpus"
    (folder / "more").mkdir(parents=True)
    for i in range(6):
        (folder / f"data-{i}.arrow").write_bytes(os.urandom(10_000 * (i + 1)))
    (folder / "more" / "notes").write_text("x")
    (folder / "manifest.json").write_text("{}")
    return folder


def push(path: Path, to: Path, *more: str) -> int:
    return data.main(["push", str(path), "--site", "marenostrum", "--output", str(to), *more])


def same(one: Path, other: Path) -> bool:
    names = [sorted(str(p.relative_to(base)) for p in base.rglob("*")) for base in (one, other)]
    return names[0] == names[1] and all(
        (one / name).is_dir() or (one / name).read_bytes() == (other / name).read_bytes() for name in names[0]
    )


def test_a_corpus_goes_over_all_hosts_of_the_site_and_its_manifest_last(
    log: Path, corpus: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    there = tmp_path / "there"
    assert push(corpus, there, "--streams", "4") == 0
    assert same(corpus, there / corpus.name)
    assert "8 files" in capsys.readouterr().out
    hosts = [line.split()[0] for line in log.read_text().splitlines()]
    assert sorted(hosts[1:-1]) == [f"transfer{i}.bsc.es" for i in (1, 2, 3, 4)]
    times = {
        path.name: path.stat().st_ctime_ns for path in (there / corpus.name).rglob("*") if path.is_file()
    }
    assert max(times, key=lambda name: times[name]) == "manifest.json"


@pytest.mark.ci
def test_partial_transfers_resume_and_existing_files_stay(log: Path, corpus: Path, tmp_path: Path) -> None:
    there = tmp_path / "there"
    log.with_name("log.cut").touch()
    assert push(corpus, there) == 0 and same(corpus, there / corpus.name)
    (there / corpus.name / "data-3.arrow").unlink()
    kept = (there / corpus.name / "data-5.arrow").stat().st_ino
    assert push(corpus, there) == 0 and same(corpus, there / corpus.name)
    assert (there / corpus.name / "data-5.arrow").stat().st_ino == kept


def test_verify_names_what_is_not_there_as_it_is_here(log: Path, corpus: Path, tmp_path: Path) -> None:
    there = tmp_path / "there"
    arguments = ["verify", str(corpus), "--site", "leonardo", "--output", str(there)]
    shutil.copytree(corpus, there / corpus.name)
    assert data.main(arguments) == 0
    damaged = there / corpus.name / "data-2.arrow"
    times = damaged.stat()
    damaged.write_bytes(bytes(times.st_size))
    os.utime(damaged, ns=(times.st_atime_ns, times.st_mtime_ns))  # size and time say nothing
    (there / corpus.name / "more" / "notes").unlink()
    with pytest.raises(
        UserError, match=r"data-2.arrow, more/notes missing or different; run `data push` again"
    ):
        data.main(arguments)


def test_both_files_of_a_megatron_corpus_are_copied(log: Path, tmp_path: Path) -> None:
    for name in ("text.bin", "text.idx", "other.bin"):
        (tmp_path / name).write_bytes(b"tokens")
    push(tmp_path / "text.bin", tmp_path / "there")
    assert sorted(path.name for path in (tmp_path / "there").iterdir()) == ["text.bin", "text.idx"]


def test_a_pattern_is_copied_with_its_companions_and_its_file_list(
    log: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_folder(tmp_path / "web", "datatrove")
    push(pattern := tmp_path / "web" / "part-[01].ds", tmp_path / "there")
    assert "has no file list" in capsys.readouterr().err
    data.main(["verify", str(pattern)])
    push(pattern, tmp_path / "there")
    copied = sorted((tmp_path / "there" / "web").iterdir())
    assert len(copied) == 7 and copied[-1].name.startswith("token_files")
    for file in copied[:3]:
        file.unlink()
    with pytest.raises(UserError, match=r"lacks part-0\.ds"):
        data.main(["verify", str(tmp_path / "there" / "web" / pattern.name)])


@pytest.mark.parametrize(
    "more, words",
    [
        (("--host", "closed"), "Permission denied .*`ssh -p 22 closed` logs in without a prompt"),
        (("--output", "relative"), "--output relative: give an absolute path"),
        (("--site", "clariden"), "clariden names no host for transfers"),
    ],
)
def test_invalid_transfers_raise_user_errors(
    log: Path, corpus: Path, tmp_path: Path, more: tuple[str, ...], words: str
) -> None:
    with pytest.raises(UserError, match=words):
        push(corpus, tmp_path / "there", *more)


def test_a_folder_that_cannot_be_written_is_no_reason_to_try_again(
    log: Path, corpus: Path, tmp_path: Path
) -> None:
    (tmp_path / "there" / "file").touch()
    with pytest.raises(UserError, match=r"transfer1\.bsc\.es refuses"):
        push(corpus, tmp_path / "there" / "file")
    assert len(log.read_text().splitlines()) == 1


def test_a_failed_transfer_spares_the_children_that_its_caller_had(log: Path, corpus: Path) -> None:
    refusing = transfer.Transfer(
        transfer.Files.of(corpus), transfer.Place(hosts=("closed",), port=22, folder="/x"), 2
    )
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as own:
        with pytest.raises(UserError, match="closed refuses"):
            refusing.differing()
        assert own.communicate(b"alive")[0] == b"alive"


@pytest.mark.slow
def test_a_site_receives_only_its_share_and_later_more(tmp_path: Path, log: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    web, there = tmp_path / "web", tmp_path / "there"
    write_folder(tmp_path / "whole", files=9)
    assert data.main(["divide", "--input", str(tmp_path / "whole"), "--output", str(web)]) == 0
    for share, files in (("0-49", 5), ("0-99", 9)):
        assert push(web, there, "--share", share) == 0
        assert len(list(there.rglob("*.bin"))) == files
        assert (
            data.main(["verify", str(web), "--share", share, "--site", "marenostrum", "--output", str(there)])
            == 0
        )
        assert data.main(["verify", str(there / "web"), "--share", share]) == 0
