"""Each alert is pushed once when it is raised and once when it ends, as text, and without revealing the webhook's URL."""

import logging
import socket
from pathlib import Path

import pytest

from harness.event_logs import EventLog
from tests.helpers.timeouts import HANG_S, until
from tests.helpers.webhook import SECRET, webhook
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.net import alerts as alert_push
from torchtitan_diloco.net.alerts import RELEARN_S, AlertPush
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.summary.model import HubReport, HubState, IslandReport, Run, Summary
from torchtitan_diloco.observe.views.alerts import Alert
from torchtitan_diloco.observe.views.status import headline, run_status

HEALTHY, DISK = Run("run"), Alert("disk", "the disk is full", 1)
FILE = Path("alerts.json")


@pytest.fixture
def hook(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(alert_push, "FIRST_RETRY_S", 0.01)
    with webhook(tmp_path / "webhook") as server:
        yield server


def start(name="run", file=FILE, now=lambda: 0.0, **settings):
    return AlertPush(AlertsConfig(**{"webhook_file": "webhook"} | settings), name, file, now=now)


def session(*views, run=HEALTHY, **settings):
    """Start, observe each list of alerts, and exit."""
    push = start(**settings)
    for alerts in views:
        push.observe(run, alerts)
    push.close(HANG_S)


def read(*logs):
    for log in logs:
        log.write(Path("run"))
    return RunFolder(Path("run"), now=lambda: max(log.t for log in logs)).read()


def test_an_alert_is_sent_when_it_is_raised_and_when_it_ends(hook):
    reworded, other = Alert("disk", "the disk is still full", 1), Alert("disk", "so is this one", 2)
    unsent = [Alert("optimizer", "ignored"), Alert("no_merge", "a remark", active=False)]
    session([], [DISK], [reworded, *unsent], [DISK, other], [other], [DISK, other], ignore=["optimizer"])
    assert [(body["event"], body["island"]) for body in hook.bodies] == [
        ("raised", 1), ("raised", 2), ("cleared", 1), ("raised", 1),
    ]  # fmt: skip
    assert hook.bodies[2]["text"] == "```\n[run] cleared: alert [disk]: the disk is full\n```"
    assert len({body["id"] for body in hook.bodies}) == 4


def test_a_restart_neither_repeats_nor_forgets_an_open_alert(hook):
    session([DISK])
    session([DISK])
    assert hook.events() == [("raised", "disk")]
    session([])
    session([])
    assert hook.events() == [("raised", "disk"), ("cleared", "disk")]


def test_the_failed_save_of_a_hub_stays_an_alert_while_its_disk_is_full(hook):
    full, unsaved = Alert("disk", "the hub's disk is full"), Alert("checkpoint", "its state is not saved")
    session([full, unsaved], [full], [full, unsaved])
    session([], [full], [full, unsaved])
    assert hook.events() == [
        ("raised", "disk"),
        ("raised", "checkpoint"),
        ("cleared", "disk"),
        ("raised", "disk"),
    ]
    clock = [0.0]
    push = start(now=lambda: clock[0])
    clock[0] = RELEARN_S + 1
    push.observe(HEALTHY)
    push.close(HANG_S)
    assert hook.events()[4:] == [("cleared", "checkpoint"), ("cleared", "disk")]


@pytest.mark.parametrize("kind", ["optimizer", "hub_behind"])
def test_an_alert_does_not_end_only_because_a_restart_has_lost_its_evidence(hook, kind):
    session([Alert(kind, "from before")])
    unheard, clock = Run("run", {0: IslandReport(Summary(state="silent"))}), [0.0]
    session([], [Alert(kind, "found again")], run=unheard)
    assert hook.events() == [("raised", kind)]
    push = start(now=lambda: clock[0])
    clock[0] += RELEARN_S + 1
    push.observe(unheard)
    push.close(HANG_S)
    assert hook.events() == [("raised", kind), ("cleared", kind)]


def test_messages_wait_in_order_for_a_failing_receiver_and_do_not_hold_up_the_other(hook, caplog):
    caplog.set_level(logging.DEBUG)
    hook.status, command = 500, ["sh", "-c", "cat >> lines"]
    session([DISK], [], command=command)
    assert len(Path("lines").read_text().splitlines()) == 2 and hook.events() == []
    push, before = start(command=command), hook.requests
    until(lambda: hook.requests > before + 1)
    hook.status = 200
    assert hook.events(2) == [("raised", "disk"), ("cleared", "disk")]
    push.close(HANG_S)
    assert len(Path("lines").read_text().splitlines()) == 2
    assert "the webhook answered HTTP 500" in caplog.text
    assert SECRET not in caplog.text + FILE.read_text()


def test_a_receiver_that_is_added_later_learns_of_the_open_alerts(hook):
    session([DISK], webhook_file="", command=["true"])
    session([DISK], command=["true"])
    assert hook.events() == [("raised", "disk")]


def test_the_queue_of_a_dead_receiver_is_bounded(hook, monkeypatch):
    monkeypatch.setattr(alert_push, "LONGEST_QUEUE", 3)
    hook.status = 404
    session(*[[DISK], []] * 4)
    hook.status = 200
    session()
    assert [event for event, _ in hook.events()] == ["cleared", "raised", "cleared"]


@pytest.mark.parametrize("file", [FILE, FILE / "below" / "a file"])
def test_a_damaged_or_unwritable_file_does_not_stop_the_messages(hook, caplog, file):
    FILE.write_text("{")
    session([DISK], [DISK], file=file)
    assert hook.events() == [("raised", "disk")] and str(file) in caplog.text


def test_each_end_of_a_run_is_announced_once(hook):
    first = EventLog(0).start(method="diloco").join().train(20).event("validation", loss=2.5).event("end")
    session([], [], run=read(first))
    late = EventLog(1, t=first.t).start(method="diloco").join(20)
    session([], run=read(first, late))
    session([], run=read(first, late.event("end")))
    assert hook.events() == [("finished", None)]
    assert hook.bodies[0]["message"] == "island 0 is done at step 20; the held-out loss is 2.5000 at step 20"
    session([], run=read(first.start(1.0, method="diloco").join(20).train(10).event("end"), late))
    assert hook.events() == [("finished", None)] * 2


def test_alert_text_stays_text(hook):
    text = (
        "$(touch made) `touch made` <!channel> @here <http://a|b> &amp; ```*x*\n~!touch made\x1b[2J\x00\ud800"
    )
    command = [
        "sh",
        "-c",
        'cat > line; printf %s "$DILOCO_ALERT_EVENT $DILOCO_ALERT_KIND $DILOCO_ALERT_ISLAND" > fields',
    ]
    session([Alert("a;\x00b", text + "é" * 10**5, 3)], name="~run", command=command)
    (line,), (body,) = Path("line").read_text().splitlines(), hook.bodies
    assert (
        line.startswith("[~run] alert [a; b]: $(touch made) `touch made` <!channel> @here")
        and line.isprintable()
    )
    assert len(line) == 2000 and not Path("made").exists()
    assert Path("fields").read_text() == "raised a; b 3"
    opening, quoted, closing = body["text"].split("\n")
    assert opening == closing == "```" and "&lt;!channel&gt;" in quoted and "&amp;amp;" in quoted
    assert not any(markup in quoted for markup in ("```", "<", ">", "@here"))


def send_test(*options):
    Path("run.toml").write_text('[job]\nname = "run"\n')
    return dispatch(["alerts", "test", "run.toml", *options])


def test_a_test_message_reaches_both_receivers(hook, capfd):
    assert send_test("--alerts.webhook_file", "webhook", "--alerts.command", "cat") == 0
    assert hook.events() == [("test", None)]
    out = capfd.readouterr().out
    assert out.count("was accepted") == 2 and "[run] test: alerts from" in out
    assert "attachments" not in hook.bodies[0], "Slack has its own meaning for them"


@pytest.mark.parametrize("prefix", ["", "/powerautomate/automations/direct"])
def test_a_teams_workflow_gets_a_card(hook, prefix):
    hook.path = f"{prefix}/workflows/3a/triggers/manual/paths/invoke?api-version=1&sig=x"
    hook.file.write_text(f"http://127.0.0.1:{hook.server_port}{hook.path}")
    hook.status = 202
    session([Alert("disk", "[full](http://a)")])
    (body,) = hook.bodies
    (attachment,) = body["attachments"]
    assert body["type"] == "message" and body["kind"] == "disk"
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert attachment["content"]["type"] == "AdaptiveCard"
    (block,) = attachment["content"]["body"]
    assert block["inlines"] == [{"type": "TextRun", "text": "[run] alert [disk]: [full](http://a)"}]


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("302", "answered HTTP 302"),
        ("slow", "did not answer within 0.05 s"),
        ("closed", "Connection refused"),
    ],
)
def test_a_failing_webhook_is_named_without_its_url(hook, capfd, fault, said):
    hook.status = 302
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        if fault == "closed":
            hook.file.write_text(f"http://127.0.0.1:{closed.getsockname()[1]}/{SECRET}")
        elif fault == "slow":
            hook.answering.clear()
        timeout = "0.05" if fault == "slow" else str(HANG_S)
        assert send_test("--alerts.webhook_file", "webhook", "--alerts.timeout_s", timeout) == 1
    error = capfd.readouterr().err
    assert said in error and SECRET not in error


@pytest.mark.parametrize(
    ("command", "timeout", "said"),
    [("false", HANG_S, "ended with code 1"), ("sleep,600", 0.05, "was killed after")],
)
def test_a_failing_command_is_named(hook, capfd, command, timeout, said):
    assert send_test("--alerts.command", command, "--alerts.timeout_s", str(timeout)) == 1
    assert said in capfd.readouterr().err


@pytest.mark.parametrize(
    ("setting", "value", "content", "mode", "said"),
    [
        ("ignore", "disk", "", 0o600, "names no receiver"),
        ("command", "mail -s run", "", 0o600, "not an executable program"),
        ("webhook_file", "absent", "", 0o600, "cannot be read"),
        ("webhook_file", f"http://127.0.0.1/{SECRET}", "", 0o600, "must name a file"),
        ("webhook_file", "webhook", None, 0o644, "chmod 600"),
        ("webhook_file", "webhook", "", 0o600, "must hold one URL"),
        ("webhook_file", "webhook", f"127.0.0.1/{SECRET}", 0o600, "must hold one URL"),
        ("webhook_file", "webhook", f"http://127.0.0.1:x/{SECRET}", 0o600, "must hold one URL"),
        ("webhook_file", "webhook", f"http://127.0.0.1/{SECRET}\nmore", 0o600, "must hold one URL"),
    ],
)
def test_an_unusable_receiver_is_refused(hook, capfd, setting, value, content, mode, said):
    if content is not None:
        hook.file.write_text(content)
    hook.file.chmod(mode)
    assert send_test(f"--alerts.{setting}", value) == 2
    error = capfd.readouterr().err
    assert said in error and SECRET not in error


def test_an_unusable_webhook_file_does_not_silence_the_command(hook):
    hook.file.chmod(0o644)
    session([DISK], command=["sh", "-c", "cat >> lines"])
    assert "the disk is full" in Path("lines").read_text() and hook.events() == []


def test_each_dropped_amendment_is_sent_even_after_the_end(hook):
    first, both = Alert("amend", "one"), Alert("amend", "one; two", active=False)
    session([first], [first], [both], [both], [])
    assert [(body["event"], body["message"]) for body in hook.bodies] == [
        ("raised", "one"), ("raised", "one; two"), ("cleared", "one; two"),
    ]  # fmt: skip


def test_a_hub_says_how_to_clean_up_and_a_late_site_revives_no_alert(hook):
    def at_hub(*logs):
        run = read(*logs)
        run.hub = HubReport(0.0)
        run.hub_state = HubState(0.0, is_done=True)
        return run

    first = (
        EventLog(0)
        .start(method="diloco")
        .join()
        .train(20)
        .event("alert", kind="link", message="slow")
        .event("end")
    )
    session([], run=at_hub(first))
    assert "diloco, finished" in headline(run_status(at_hub(first)))
    session([], run=at_hub(first, EventLog(1, t=first.t).start(method="diloco").join(20)))
    assert hook.events() == [("finished", None)] and "`forward` or `mirror`" in hook.bodies[0]["message"]
