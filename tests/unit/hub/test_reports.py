"""Islands report to a real hub, over HTTP and through a spool."""

import errno
import json
import logging
import socket
import time
from contextlib import contextmanager
from types import SimpleNamespace

import httpx
import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from harness.event_logs import EventLog, loss_at
from tests.helpers.access import token_file
from tests.helpers.timeouts import until
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import OtherRelease, UserError
from torchtitan_diloco.exchange.hub_client import reporter
from torchtitan_diloco.hub import reports
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.spool_sites import SpoolFolders
from torchtitan_diloco.net.http.client import INCARNATION, ISLAND, RUN
from torchtitan_diloco.net.inbox import Inbox, Status
from torchtitan_diloco.net.reports import RemoteRun, report_folder
from torchtitan_diloco.net.tokens import digest
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.slurm.decide import tell_hub
from torchtitan_diloco.slurm.supervisor import CRASHED
from torchtitan_diloco.store.events import Trace

TOKENS = {name: f"the-token-of-{name}" for name in ("island-0", "island-1", "reader", "operator")}


@pytest.fixture(autouse=True)
def token_files(tmp_path, monkeypatch):
    monkeypatch.setattr(reports, "SCAN_S", 0.02)
    monkeypatch.setattr(reporter, "CLOSE_S", 60)
    for name, token in TOKENS.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(token)


@contextmanager
def running_hub(root, **options):
    access = Access({name: digest(token) for name, token in TOKENS.items()})
    hub = HubServer(
        "127.0.0.1", 0, "run", Timeouts(), root / "hub", access=access, spools=[root / "spool"], **options
    )
    thread = hub.in_thread()
    try:
        yield hub
    finally:
        hub.stop()
        thread.join()


def start_reporter(root, url, log, kind="hub", token="island-0"):
    config = TransportConfig(kind=kind, urls=[url], dir=str(root / "spool"), token_file=str(root / token))
    return reporter.Reporter(
        config, "run", Member(0, log.incarnation), log.write(root / log.incarnation).parent
    )


def request(hub, path, name="reader", method="GET", **options):
    headers = {"authorization": f"Bearer {TOKENS[name]}", RUN: "run", ISLAND: "0", INCARNATION: "a"}
    return httpx.request(method, hub.url + path, headers=headers, trust_env=False, **options)


def test_the_hub_raises_an_alert_for_an_island_that_will_not_restart(tmp_path):
    with running_hub(tmp_path) as hub:
        start_reporter(tmp_path, hub.url, EventLog().start().join().train(25)).close(UserError("bad rate"))
        until(lambda: "will not restart by itself: bad rate" in request(hub, "/dashboard.json").text)


@pytest.mark.parametrize("kind", ["hub", "spool"])
def test_reports_reach_readers_and_survive_a_hub_restart(tmp_path, kind, capsys, caplog):
    caplog.set_level(logging.DEBUG)
    log = EventLog().start(site='a"\nb').join().train(25)
    with running_hub(tmp_path) as hub:
        assert request(hub, "/dashboard.json").is_success
        start_reporter(tmp_path, hub.url, log, kind).close(RuntimeError("out of memory"))
        until(lambda: "out of memory" in request(hub, "/dashboard.json").text)
    assert len(list(report_folder(tmp_path / "spool", "run").glob("*"))) == (kind == "spool")
    assert RunFolder(tmp_path / "hub").read().islands[0].summary.totals.step == 25
    with running_hub(tmp_path) as hub:
        assert dispatch(["status", hub.url, "--json", "--token-file", str(tmp_path / "reader")]) == 0
        metrics = {
            one.name: one.samples for one in text_string_to_metric_families(request(hub, "/metrics").text)
        }
    first, second = json.loads(capsys.readouterr().out)["islands"]
    assert (
        first.items() >= {"state": "down", "reason": "out of memory", "step": 25, "loss": loss_at(25)}.items()
    )
    assert second["state"] == "unknown"
    (sample,) = metrics["diloco_island_sent_bytes"]
    assert (sample.labels, sample.value) == ({"run": "run", "island": "0", "site": 'a"\nb'}, 2000)
    assert "the-token" not in caplog.text + "".join(path.read_text() for path in tmp_path.rglob("*.json"))


@pytest.mark.parametrize("task", ["_keep_saving", "_sample_backlog"])
def test_the_hub_serves_on_and_raises_an_alert_if_a_monitoring_task_fails(
    tmp_path, monkeypatch, capsys, task
):
    async def broken(self):
        raise KeyError("lost")

    monkeypatch.setattr(reports.Reports, task, broken)
    with running_hub(tmp_path) as hub:
        start_reporter(tmp_path, hub.url, EventLog().start().join().train(25)).close()
        dispatch(["status", hub.url, "--json", "--token-file", str(tmp_path / "reader")])
    shown = capsys.readouterr().out
    assert "has failed (KeyError: 'lost'); see its log, and restart it" in shown
    assert json.loads(shown)["islands"][0]["step"] == 25


def test_the_hub_stops_if_a_task_fails_that_islands_wait_for(tmp_path, monkeypatch):
    async def broken(self):
        raise KeyError("lost")

    monkeypatch.setattr(SpoolFolders, "run", broken)
    with pytest.raises(KeyError, match="lost"):
        HubServer("127.0.0.1", 0, "run", Timeouts(), tmp_path).run()


def test_a_restarted_hub_does_not_present_a_stored_report_as_current(tmp_path):
    log = EventLog(t=time.time()).start().join().train(10)
    state = lambda hub: run_status(RemoteRun(hub.url, token_file(TOKENS["reader"])).read())["islands"][0]
    with running_hub(tmp_path) as hub:
        running = start_reporter(tmp_path, hub.url, log)
        until(lambda: request(hub, "/reports").json()["islands"])
        assert state(hub)["state"] == "training"
    running.close()  # the island stops while the hub is down
    with running_hub(tmp_path) as hub:
        assert state(hub)["state"] == "silent" and "no report since the hub restarted" in state(hub)["reason"]
        running = start_reporter(tmp_path, hub.url, log.train(20))
        until(lambda: state(hub)["state"] == "training")
        running.close()


class FillingFile:
    """A file on a disk with ``free`` bytes."""

    def __init__(self, file, free):
        self.file, self.free, self.close = file, free, file.close

    def write(self, data):
        if not self.free:
            raise OSError(errno.ENOSPC, "No space left on device")
        written = self.file.write(data[: self.free])
        self.free -= written
        return written


@pytest.mark.parametrize("free", [0, 30])
def test_a_full_disk_does_not_hide_its_alerts(tmp_path, monkeypatch, free):
    def seen():
        run = RemoteRun(hub.url, token_file(TOKENS["reader"])).read()
        summary = run.summaries().get(0)
        kinds = sorted(alert["kind"] for alert in run_status(run)["alerts"] if alert["island"] == 0)
        return summary and (summary.totals.losses, summary.damaged_lines, kinds)

    monkeypatch.setattr(reporter, "HTTP_S", 0.02)
    trace = Trace(tmp_path / "site", 0, "a")
    trace.event("start")
    disk = trace._file._file = FillingFile(trace._file._file, free)
    with running_hub(tmp_path) as hub:
        config = TransportConfig(kind="hub", urls=[hub.url], token_file=str(tmp_path / "island-0"))
        running = reporter.Reporter(config, "run", Member(0, "a"), trace.folder, unwritten=trace.unwritten)
        trace.event("inner", loss=1.0)
        trace.event("error", kind="checkpoint", message="step 1 is not saved")
        until(lambda: seen() == (1, 0, ["checkpoint", "disk"]))
        disk.free = 150
        trace.event("inner", loss=1.0)
        until(lambda: seen() == (2, 0, ["checkpoint", "disk"]))
        disk.free = 10**6
        trace.event("checkpoint")
        until(lambda: seen() == (2, 0, []))
        running.close()
    trace.close()


def test_a_report_that_a_mirror_delivers_late_does_not_replace_a_newer_one(tmp_path):
    def deliver(step, state):
        body = {"summary": {"origin": 1.0, "state": state, "totals": [float(step), step]}}
        hub.reports._accept_file(SimpleNamespace(proven=True, member=Member(0, "a"), body=body))
        return hub.reports.run().islands[0].summary.state

    with running_hub(tmp_path) as hub:
        assert [deliver(20, "stopped"), deliver(10, "training"), deliver(30, "done")] == [
            "stopped",
            "stopped",
            "done",
        ]


@pytest.mark.parametrize("kind", ["hub", "spool"])
def test_the_history_of_a_site_that_lost_its_folder_stays_also_after_a_restart(tmp_path, kind):
    def merged(run):
        return run_status(run)["tokens_merged"]

    first = EventLog().start().join().train(25)
    first.event("account", counts={"steps": 25, "trained": 2500, "merged": 2000, "sent": [[0, 2, 300]]})
    other = EventLog(1).start().join().train(30)  # has seen slot 2 merge that delta
    second = EventLog(t=first.t + 100).start().join(30).train(10)
    second.event("account", counts={"steps": 10, "trained": 1000, "merged": 1000})
    with running_hub(tmp_path) as hub:
        body = msgspec.json.encode(RunFolder(other.write(tmp_path / "other").parents[1]).read().islands[1])
        hub.reports._accept(Member(1, other.incarnation), body)
        for log, tokens in ((first, 2300), (second, 3300)):
            start_reporter(tmp_path, hub.url, log, kind).close()
            until(lambda: merged(hub.reports.run()) == tokens)  # noqa: B023
    assert merged(RunFolder(tmp_path / "hub").read()) == 3300
    with running_hub(tmp_path) as hub:
        status = run_status(hub.reports.run())
        assert (status["tokens_merged"], status["tokens_lost"]) == (3300, 200)


def test_gossip_islands_are_listed_until_their_heartbeat_stops(tmp_path):
    clock, log = [0.0], EventLog(t=time.time() + 3600).start().join().train(10, method="gossip")
    relay = Inbox(5, now=lambda: clock[0])
    relay.announce(Status(0, log.incarnation, "training"))
    with running_hub(tmp_path, relay=relay) as hub:
        running = start_reporter(tmp_path, hub.url, log)
        listed = lambda: request(hub, "/status").json()["islands"][0]
        until(lambda: listed()["step"])
        start_reporter(tmp_path, hub.url, EventLog().start()).close()  # a second copy of the island
        assert listed().items() >= {"island": 0, "id": 0, "state": "training", "step": 10}.items()
        clock[0] = 6
        assert request(hub, "/reports").json()["islands"]["0"]["alive"] is False
        for status, state in (
            (Status(0, log.incarnation, "left"), "stopped"),
            (Status(0, "next"), "starting"),
        ):
            relay.announce(status)
            assert (listed()["state"], listed()["step"]) == (state, 10)
        running.close()


def test_roles_and_malformed_reports(tmp_path, caplog, capsys):
    with running_hub(tmp_path) as hub:
        for path in ("/", "/dashboard.json", "/reports", "/metrics"):
            assert request(hub, path, "island-0").status_code == 401
            assert request(hub, path, auth=("anyone", TOKENS["reader"])).status_code == 200
        assert request(hub, "/evict/0", method="POST", auth=("", TOKENS["operator"])).status_code == 403
        assert request(hub, "/report", "island-1", "POST", json={}).status_code == 403
        assert request(hub, "/report", "island-0", "POST", json={"summary": {"loss": "x"}}).status_code == 400
        start_reporter(tmp_path, hub.url, EventLog().start(), "spool", token="island-1").close()
        until(lambda: "not signed" in caplog.text)
        assert request(hub, "/reports").json()["islands"] == {}
        assert dispatch(["status", hub.url]) == 2 and "--token-file" in capsys.readouterr().err


def test_a_hub_without_the_monitoring_routes_is_of_another_release(tmp_path, monkeypatch):
    status = {"islands": [{"island": 0, "phase": "member", "why": "", "step": 7}]}
    monkeypatch.setattr(
        reports.Reports, "serve", lambda self, *_: setattr(self._service, "status", status.copy)
    )
    with running_hub(tmp_path) as hub, pytest.raises(OtherRelease, match="upgrade the hub"):
        RemoteRun(hub.url, token_file(TOKENS["reader"])).read()


def test_a_hub_that_hangs_does_not_hold_up_the_island(tmp_path, monkeypatch):
    monkeypatch.setattr(reporter, "CLOSE_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as hung:
        running = start_reporter(tmp_path, f"http://127.0.0.1:{hung.getsockname()[1]}", EventLog().start())
        with hung.accept()[0]:
            running.close()
            assert running._thread.is_alive()
    running._thread.join()


@pytest.mark.parametrize("kind", ["hub", "spool"])
@pytest.mark.parametrize("has_events", [True, False])
def test_a_job_reports_its_crash_and_the_end_of_its_chain(tmp_path, kind, has_events):
    (file := tmp_path / "run.toml").write_text('job.name = "run"\nsemi_sync.method = "diloco"')
    log = EventLog().start().join().train(25).event("drain", reason="walltime")
    if has_events:
        log.write(tmp_path / "run")
    with running_hub(tmp_path) as hub:
        status = lambda: run_status(hub.reports.run())
        trainer = [f"--job.config_file={file}", f"--job.dump_folder={tmp_path}", f"--transport.kind={kind}"]
        trainer += [f"--transport.urls={hub.url}", f"--transport.dir={tmp_path}/spool"]
        trainer += [f"--transport.token_file={tmp_path}/island-0"]
        start_reporter(tmp_path, hub.url, log).close()
        # An earlier job was killed, and is still a member.
        killed = hub.service.hub.membership.take(Member(0, "killed"))
        killed.lease_s = 86400.0
        killed.heard -= 600
        tell_hub([(CRASHED, "its trainer exited with 137"), ("exit", "1")], "7", trainer)
        until(lambda: status()["islands"][0]["reason"] == "job 7 has ended: its trainer exited with 137")
        assert status()["islands"][0]["state"] == "down"
        tell_hub([("give_up", "2", "no corpus")], "8", trainer)
        until(lambda: any(a["kind"] == "failed" and "no corpus" in a["message"] for a in status()["alerts"]))
        assert status()["islands"][0]["step"] == 25
