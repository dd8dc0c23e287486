"""`status` shows the time from sending a fragment to applying its result, as a share of the sync interval."""

import msgspec
import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.status import run_status


def stream(log, slots, exchange_s, **fields):
    """Log steps of 1 s, with one of two fragments merged after every ten."""
    for number in range(slots):
        log.step += 10
        log.event("inner", 10, loss=3.0, tokens=100, seconds=1.0)
        log.slot(0, fragment=number % 2, exchange_s=exchange_s, **fields)
    return log


def delay(log, folder):
    log.write(folder)
    as_from_a_hub = msgspec.json.decode(msgspec.json.encode(read_folders(folder)), type=Run)
    row = run_status(as_from_a_hub)["islands"][0]
    return row["delay_s"], row["delay_share"]


@pytest.mark.parametrize(
    "method, start, exchange_s, expected",
    [
        ("diloco", {"overlap": 5}, 1.0, (5, 0.25)),
        ("diloco", {"overlap": 5}, 8.0, (8, 0.4)),
        ("diloco", {}, 1.0, (1, 0.05)),  # the log of an earlier release
        ("decoupled", {"overlap": 5}, 1.0, (1, 0.05)),
        ("decoupled", {"overlap": 5}, 30.0, (30, 1.5)),
        ("gossip", {}, 1.0, (None, None)),
        ("sync", {}, 1.0, (None, None)),
    ],
)
def test_the_delay_follows_the_method(method, start, exchange_s, expected, tmp_path):
    log = stream(EventLog().start(**start).join(), 6, exchange_s, method=method)
    assert delay(log, tmp_path) == expected


def test_the_share_is_unknown_until_a_fragment_has_synced_twice_in_one_job(tmp_path):
    log = stream(EventLog().start().join(), 2, 4.0)
    assert delay(log, tmp_path) == (4, None)
    assert delay(stream(log.start(3600).join(20), 2, 4.0), tmp_path) == (4, None)


def test_an_outage_and_the_merges_of_other_islands_do_not_count(tmp_path, capsys):
    log = stream(EventLog().start().join(), 6, 7.0, method="decoupled")
    log.t += 900
    stream(log, 2, 900.0, method="decoupled")
    stream(log, 10, 0.1, method="decoupled", participants=[1])
    assert delay(log, tmp_path) == (7, 0.35)
    assert dispatch(["status", str(tmp_path), "--details"]) == 0
    screen = capsys.readouterr().out.split()
    assert "delay" in screen and "35%" in screen
