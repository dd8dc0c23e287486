"""[[hub.mirrors]]: the settings, and the processes that the hub runs for them."""

import os
import shutil
import time
from pathlib import Path

import psutil
import pytest

from tests.helpers.timeouts import until
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import HubConfig, MirrorConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub import reports, spool_sites
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.spool_sites import Mirrors, spool_of
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.standalone import mirror
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.workflows.run import server

needs_rsync = pytest.mark.skipif(
    not shutil.which("rsync"), reason="rsync is not installed (.ci/run installs it)"
)


@pytest.mark.parametrize(
    "entries, message",
    [
        ('{remote = ""}', r"mirrors\[0\].remote"),
        ('{remote = "a:/s"}, {remote = "a:/s/"}', r"mirrors\[1\].remote.*already"),
        ('{remote = "a:/s", dir = "x"}, {remote = "b:/s", dir = "./x"}', r"mirrors\[1\].dir.*already"),
        ('{remote = "rclone::s3,secret_access_key=SECRET:b"}', "rclone config"),
        ('{remote = "rclone:store:b", rsh = "ssh"}', "rsh applies only to rsync"),
        ('{remote = "a:/s", every_s = 0}', r"mirrors\[0\].every_s"),
    ],
)
def test_a_wrong_table_is_refused(entries, message, tmp_path):
    (tmp_path / "run.toml").write_text(f"[hub]\nmirrors = [{entries}]\n")
    with pytest.raises(UserError, match=message) as refused:
        load_config(tmp_path / "run.toml", [])
    assert "SECRET" not in str(refused.value)


def test_the_hub_of_a_local_run_leaves_the_sites_alone(tmp_path):
    (tmp_path / RunPaths.config).write_text('[[hub.mirrors]]\nremote = "a:/s"\n')
    _, _, file, *overrides = server.hub(tmp_path).command
    assert load_config(file, []).config.hub.mirrors == [MirrorConfig(remote="a:/s")]
    assert load_config(file, overrides).config.hub.mirrors == []


def test_a_missing_program_is_named_before_the_hub_starts(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UserError, match=r"hub.mirrors\[0\]: rclone is not installed"):
        Mirrors(HubConfig(mirrors=[MirrorConfig(remote="rclone:store:b")]), tmp_path)


@needs_rsync
def test_each_spool_is_served_once_from_a_folder_of_its_own(tmp_path):
    entries = [MirrorConfig(remote=remote) for remote in ("a:/x/y", "a:/x-y")]
    entries.append(MirrorConfig(remote="b:/s", dir=str(tmp_path / "b")))
    spools = Mirrors(HubConfig(spools=[f"{tmp_path}/b/"], mirrors=entries), tmp_path).spools
    assert len(spools) == len(set(spools)) == 3
    assert set(spools) == {spool_of(entry, tmp_path) for entry in entries}


def test_a_long_outage_is_an_alert_until_it_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(reports, "SAVE_S", 0.02)
    short, long = spools = [tmp_path / "short", tmp_path / "long"]
    hub = HubServer("127.0.0.1", 0, "run", Timeouts(), tmp_path / "hub", spools=spools)
    alerts = lambda: [alert.message for alert in find_alerts(hub.reports.run()) if alert.kind == "mirror"]
    thread = hub.in_thread()
    try:
        mirror.record_outage(short, "timeout")
        mirror.record_outage(long, "Permission denied")
        os.utime(long / mirror.OUTAGE_FILE, 2 * (time.time() - 3600,))
        (message,) = until(alerts)
        assert "Permission denied" in message and "timeout" not in message
        mirror.record_outage(long, "")
        until(lambda: not alerts())
    finally:
        hub.stop()
        thread.join()


@needs_rsync
@pytest.mark.ci
@pytest.mark.real_processes
def test_the_hub_waits_for_another_mirror_restarts_its_own_and_stops_it(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(spool_sites, "RESTART_S", 0.05)
    site = tmp_path / "a site; $(x)"
    (site / "up" / "run").mkdir(parents=True)
    mirrors = Mirrors(HubConfig(mirrors=[MirrorConfig(remote=str(site), every_s=0.05)]), tmp_path)
    (spool,) = mirrors.spools

    def carry(name: Path) -> psutil.Process:
        (site / name).touch()
        until((spool / name).exists)
        (process,) = (child for child in psutil.Process().children() if mirror.__file__ in command_of(child))
        return process

    with mirror.lock(spool) as held, mirrors.running():
        until(lambda: "waits until the other mirror" in caplog.text)
        held.close()
        first = carry(Path("up/run/1.json"))
        first.kill()
        until(lambda: "exit code -9; starting it again" in caplog.text)
        second = carry(Path("up/run/2.json"))
    assert first.pid != second.pid and not second.is_running()


def command_of(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []
