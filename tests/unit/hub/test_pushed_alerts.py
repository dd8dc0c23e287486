"""A real hub pushes what its islands report, and merges while its receiver hangs."""

import time

import pytest

from harness.event_logs import EventLog
from harness.hub_islands import HubIsland
from tests.helpers.timeouts import HANG_S, until
from tests.helpers.webhook import SECRET, webhook
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.hub_client.reporter import Reporter
from torchtitan_diloco.hub import reports
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.observe.summary.folder import save_hub_report
from torchtitan_diloco.observe.summary.model import HubReport
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.quorum import Member


@pytest.fixture
def hook(tmp_path, monkeypatch):
    monkeypatch.setattr(reports, "CHECK_S", 0.01)
    with webhook(tmp_path / "webhook") as server:
        yield server


def a_hub(root, hook):
    config = AlertsConfig(webhook_file=str(hook.file), timeout_s=HANG_S)
    return HubServer("127.0.0.1", 0, "run", Timeouts(), root / "hub", alerts=config)


def report(root, hub, log, error=None):
    config, member = TransportConfig(kind="hub", urls=[hub.url]), Member(0, log.incarnation)
    Reporter(config, "run", member, log.write(root / "site").parent).close(error)


def test_an_alert_that_was_raised_before_a_restart_ends_after_it(tmp_path, hook):
    log = EventLog(islands=1, t=time.time() - 60).start(method="diloco").join().train(15)
    thread = (hub := a_hub(tmp_path, hook)).in_thread()
    report(tmp_path, hub, log, UserError("the corpus is missing"))
    assert hook.events(1) == [("raised", "failed")]
    hub.stop()
    thread.join()
    thread = (hub := a_hub(tmp_path, hook)).in_thread()
    report(tmp_path, hub, log.start(1.0, method="diloco").join(10).train(10).event("end"))
    hook.events(3)
    hub.stop()
    thread.join()
    assert hook.events() == [("raised", "failed"), ("cleared", "failed"), ("finished", None)]
    assert not any(SECRET.encode() in file.read_bytes() for file in (tmp_path / "hub").rglob("*.json*"))


def test_a_chain_that_has_run_out_is_pushed_once_until_the_island_returns(tmp_path, hook, monkeypatch):
    monkeypatch.setattr(reports, "SCAN_S", 0.01)
    log = EventLog(islands=1, t=time.time() - 60).start(method="diloco", jobs_left=0).join().train(15)
    thread = (hub := a_hub(tmp_path, hook)).in_thread()
    report(tmp_path, hub, log.event("drain"))
    assert hook.events(1) == [("raised", "site_gone")]
    hub.stop()
    thread.join()
    thread = (hub := a_hub(tmp_path, hook)).in_thread()
    assert "no job left" in run_status(RemoteRun(hub.url).read())["alerts"][0]["message"]
    report(tmp_path, hub, log.start(1.0, method="diloco", jobs_left=3).join(15).event("drain"))
    hook.events(2)
    hub.stop()
    thread.join()
    assert hook.events() == [("raised", "site_gone"), ("cleared", "site_gone")]


def test_slots_commit_while_the_receiver_hangs_and_end_the_alert_of_a_crash(tmp_path, hook, monkeypatch):
    monkeypatch.setattr(reports, "SAVE_S", 0.05)
    (tmp_path / "hub").mkdir()
    save_hub_report(tmp_path / "hub", HubReport(at=0.0, running=True))
    hook.answering.clear()
    thread = (hub := a_hub(tmp_path, hook)).in_thread()
    until(lambda: hook.requests)
    island = HubIsland(0, [hub.url], islands=1)
    island.join()
    island.run(3)
    island.transport.leave("drain")
    assert [status for _, status in island.statuses] == ["committed"] * 3 and hook.events() == []
    hook.answering.set()
    assert hook.events(2) == [("raised", "hub_crashed"), ("cleared", "hub_crashed")]
    hub.stop()
    thread.join()


def test_a_hub_that_fails_at_every_start_says_so_once(tmp_path, hook):
    for _ in range(2):
        hub = a_hub(tmp_path, hook)
        hub._broken(UserError("the disk is full"))
        with pytest.raises(UserError):
            hub.run()
    assert hook.events() == [("raised", "hub_crashed")]
    assert hook.bodies[0]["message"] == "the hub has stopped: the disk is full"
