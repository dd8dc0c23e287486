"""The hub reports its disk, certificate and crashes, and tells the islands what their sites cannot see."""

import csv
import shutil
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from harness.event_logs import EventLog
from tests.helpers.certificates import make_certificates
from tests.helpers.hub_requests import Clock, Talker, a_hub, a_run, commit
from tests.helpers.timeouts import until
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client import reporter
from torchtitan_diloco.hub import reports
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.health import NOTICE_S, HubHealth
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.setup.certificates import issue, new_authority
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.alerts import find_alerts
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.events import Trace


def test_a_certificate_is_an_alert_from_two_weeks_before_its_end_until_it_is_renewed(tmp_path):
    cert, clock = make_certificates(tmp_path)[1], Clock()
    health = HubHealth(a_hub().run, None, cert, clock)

    def alert(days):
        clock.t = time.time() + days * 86400
        health.check()
        return health.report().alerts.get("certificate", "")

    assert alert(350) == "" and "expires on" in alert(352) and "has expired" in alert(366)
    Path(cert).write_bytes(issue(new_authority(), ["hub"], days=800).certificate_pem)
    assert alert(366) == ""


def test_report_counts_the_crashes_of_the_hub_and_not_its_clean_stops(tmp_path):
    log, hub, clock = EventLog(0, 1).start().join().train(100), a_hub(), Clock()
    log.event("end").write(tmp_path)
    (folder := tmp_path / "syncer").mkdir()
    clock.t = log.t - 100
    health = HubHealth(hub.run, folder, "", clock)
    commit(hub, a_run(hub), 0)
    health.check()
    for down_s in (30, 7):
        clock.t += down_s
        (health := HubHealth(hub.run, folder, "", clock)).check(running=False)
    assert health.report().merge_age_s == 37
    assert (
        dispatch(["report", str(tmp_path), "-o", str(tmp_path / "r.html"), "--csv", str(tmp_path / "r.csv")])
        == 0
    )
    (summary,), (fault,) = (
        csv.DictReader((tmp_path / n).read_text().splitlines()) for n in ("r.csv", "r-faults.csv")
    )
    assert (fault["kind"], float(fault["wall_s"]), float(fault["recovery_s"])) == ("hub crash", 20, 30)
    assert (summary["faults"], float(summary["recovery_s"])) == ("1", 30)


def test_the_alerts_of_the_hub_reach_its_url_and_each_site(tmp_path, monkeypatch):
    def kinds():
        views = RemoteRun(hub.url).read(), RunFolder(tmp_path / "site0").read()
        return [sorted(alert.kind for alert in find_alerts(view) if alert.active) for view in views]

    disk = SimpleNamespace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)
    monkeypatch.setattr(reports, "SAVE_S", 0.05)
    monkeypatch.setattr(reporter, "HTTP_S", 0.05)
    hub = HubServer("127.0.0.1", 0, "run", Timeouts(), tmp_path / "hub")
    thread, config = hub.in_thread(), TransportConfig(kind="hub", urls=[hub.url])
    traces, reporters = [Trace(tmp_path / f"site{i}/island-{i}", i, "a") for i in range(2)], []
    try:
        for i, trace in enumerate(traces):
            trace.event("start", num_islands=2, optimizer={"optimizer.lr": str(i)})
            on_alert = partial(trace.alert, source="hub")
            reporters.append(reporter.Reporter(config, "run", Member(i, "a"), trace.folder, on_alert))
        until(lambda: kinds() == [["disk", "optimizer"]] * 2)
        assert dispatch(["status", hub.url, "--check"]) == 1
        disk.free = 1e12
        traces[1].event("start", num_islands=2, optimizer={"optimizer.lr": "0"})
        until(lambda: kinds() == [[], []])
    finally:
        for one in (*reporters, *traces):
            one.close()
        hub.stop()
        thread.join()


def test_a_hub_that_has_lost_its_folder_says_that_earlier_alerts_have_ended(tmp_path):
    first, second, clock = a_hub(), a_hub(), Clock()
    health = HubHealth(first.run, tmp_path, "", clock)
    talkers = a_run(first)
    for slot in range(4):
        commit(first, talkers, slot)
    health.check(running=False)
    assert "hub_reset" not in health.report().alerts
    (tmp_path / "new").mkdir()
    health = HubHealth(second.run, tmp_path / "new", "", clock)
    returning = [Talker(second, island) for island in range(2)]
    for talker in (*returning, *returning):
        talker.state = talkers[0].state
        talker.join()
    health.check()
    assert "all earlier alerts have ended" in health.report().alerts["hub_reset"]
    clock.t += NOTICE_S
    health.check()
    assert "hub_reset" not in health.report().alerts


def test_a_stop_does_not_end_the_alert_of_a_broken_mirror(tmp_path):
    (tmp_path / ".mirror.outage").write_text("Permission denied")
    health = HubHealth(a_hub().run, None, "", lambda: time.time() + 3600, spools=lambda: [tmp_path])
    health.check(running=False)
    assert list(health.report().alerts) == ["mirror"] and health.report(running=False).alerts == {}
