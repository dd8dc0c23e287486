"""Summaries of event logs, checked against figures worked out from the logs' timing."""

import os

import msgspec
import pytest

from harness.event_logs import EPOCH, EventLog, loss_at
from torchtitan_diloco.observe.summary import folder
from torchtitan_diloco.observe.summary.folder import IslandLog, RunFolder
from torchtitan_diloco.observe.summary.model import Fault
from torchtitan_diloco.observe.views.curves import start_times
from torchtitan_diloco.observe.views.dashboard import RunCharts
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.titan.metrics import OuterMetrics


@pytest.fixture
def summarize(tmp_path):
    return lambda log: IslandLog(log.write(tmp_path).parent, log.island).update().summary


def rows(run, now):
    return run_status(RunFolder(run, now=lambda: now).read())["islands"]


def crashed_and_healed():
    log = EventLog().start().join(after_s=3).train(25).start(after_s=100)
    log.event("waiting", 9, since=log.t + 4, why="its state", **{"for": [1]})
    return log.event("heal", 2, seconds=7, bytes=50, step=140).join(140).train(10)


def test_one_long_wait_does_not_set_the_speed_of_an_island(tmp_path):
    log = EventLog().start().join().train(10)
    log.write(tmp_path)
    assert rows(tmp_path, log.t)[0]["tokens_per_s"] == 100
    log.event("end").write(tmp_path)
    assert rows(tmp_path, log.t)[0]["tokens_per_s"] is None


def test_every_figure_of_the_status(tmp_path):
    EventLog(1).start().join().train(10).event("drain", reason="walltime").write(tmp_path)
    log = EventLog().start(site="lumi").join().train(10).event("checkpoint", 4, seconds=4)
    log.train(31, [0], mfu=0.4, deadline=EPOCH + 1000)
    log.event("waiting", 7, since=log.t, why="headers; more", **{"for": [1]}).write(tmp_path)
    first, second = rows(tmp_path, EPOCH + 62)
    assert first.items() >= {
        "id": 0, "state": "waiting", "site": "lumi", "step": 41, "loss": loss_at(41), "tokens": 4100,
        "tokens_per_s": 100, "mfu": 0.4, "merge_share": 1, "merge_weight": 0.875, "staleness": 0,
        "stall_share": 15 / 60, "checkpoint_age_s": 46, "walltime_left_s": 938, "waiting_for": "island 1 (headers)",
    }.items()  # fmt: skip
    assert (
        second.items()
        >= {"state": "stopped", "reason": "walltime", "merge_share": 0.25, "staleness": 3}.items()
    )


def test_lost_time_and_recovery_after_a_crash(summarize):
    summary = summarize(crashed_and_healed())
    assert summary.timeline.totals() == {"startup": 7, "exchange": 6, "crash": 100, "heal": 7}
    assert summary.faults == [Fault(32, 25, "crash", "", 112)]
    assert (summary.totals.step, summary.totals.tokens, summary.totals.bytes_received) == (150, 3500, 3050)


def test_the_timeline_chart_shows_each_second_once(tmp_path):
    crashed_and_healed().event("end").write(tmp_path)
    *bars, _crashes = RunCharts(RunFolder(tmp_path).read()).timeline()["data"]
    areas = {bar["name"]: sum(w * y for w, y in zip(bar["width"], bar["y"], strict=True)) for bar in bars}
    seconds = {state: 155 * area / sum(areas.values()) for state, area in areas.items()}
    assert seconds == pytest.approx({"training": 35, "waiting": 13, "healing": 7, "down": 100})


def test_a_stall_that_includes_a_wait_and_a_heal_counts_once(summarize):
    log = EventLog().start().join().train(9)
    log.event("waiting", 5, since=log.t).event("heal", 4, seconds=6).slot(1, stall_s=10, committed=False)
    assert summarize(log).timeline.totals() == {"exchange": 4, "heal": 6}


def test_a_freeze_is_lost_time_but_an_asynchronous_save_is_not(summarize):
    log = EventLog().start(async_checkpoint=True).join().train(2).event("checkpoint", 1, seconds=1).train(2)
    log.t += 60
    assert summarize(log.train(4)).timeline.totals() == {"unresponsive": 60}


@pytest.mark.parametrize("joins", [True, False])
def test_repeated_steps_count_once(summarize, joins):
    log = EventLog().start().train(8).event("validation", loss=1.0).start(after_s=5)
    log.step = 4
    summary = summarize((log.join(4) if joins else log).train(2))
    assert [point.step for point in summary.history.all()] == [1, 2, 3, 4, 5, 6]
    assert (summary.totals.tokens, summary.repeated_s, summary.held_out.all()) == (600, 4, [])


def test_a_long_log_has_a_small_summary_with_exact_totals(summarize):
    summary = summarize(EventLog().start().join().train(10_001))
    assert len(msgspec.json.encode(summary)) < 20_000
    assert summary.totals.loss_sum == pytest.approx(sum(map(loss_at, range(1, 10_002))))
    assert (summary.history.last().step, summary.timeline.totals()) == (10_001, {"exchange": 2000})


def test_following_torn_writes_equals_reading_at_once(tmp_path):
    path = crashed_and_healed().train(100, loss=0.5).write(tmp_path)
    data, whole = path.read_bytes(), IslandLog(path.parent, 0, 8).update().summary
    follower = IslandLog(path.parent, 0, 8)
    for end in range(0, len(data) + 97, 97):
        path.write_bytes(data[:end])
        follower.update()
    for one, other in zip(follower.summary.curve(), whole.curve(), strict=True):
        assert one.loss_sum == pytest.approx(other.loss_sum)
        one.loss_sum = other.loss_sum
    assert follower.summary == whole


def test_worker_processes_give_the_same_run(tmp_path, monkeypatch):
    for island in range(2):
        EventLog(island).start().join().train(30).write(tmp_path)
    serial = rows(tmp_path, EPOCH)
    monkeypatch.setattr(folder, "_worth_forking", lambda logs: True)
    assert rows(tmp_path, EPOCH) == serial


def test_a_replaced_log_is_read_anew(tmp_path):
    path = EventLog().start().train(3).write(tmp_path)
    follower = IslandLog(path.parent, 0).update()
    path.unlink()
    EventLog(t=EPOCH + 50).start(site="new").train(5).write(tmp_path)
    assert (follower.update().summary.site, follower.summary.totals.losses) == ("new", 5)


def test_damaged_lines_are_counted_and_unknown_events_are_not(tmp_path, summarize):
    log = EventLog().start().train(2).event("plugin")
    with log.write(tmp_path).open("ab") as file:
        file.write(b'{"t": 1, "ev\n\xff\0\n[]\n\n{"event": "inner", "t": "x"}\n')
    summary = summarize(log.train(1, loss=float("nan")).event("error", kind="disk", message="caf\udce9"))
    assert (summary.damaged_lines, summary.totals.step, summary.loss, summary.reason) == (4, 3, None, "caf?")


@pytest.mark.parametrize("skew", [-86400, 3600])
def test_clocks_are_aligned_by_shared_slots(summarize, skew):
    late = EventLog(1, t=EPOCH + 600 + skew).start().join(500).train(2000)
    assert start_times({0: summarize(EventLog().start().join().train(5000)), 1: summarize(late)}) == {
        0: 0,
        1: 600,
    }


def test_a_clock_that_steps_back_loses_one_interval(summarize):
    log = EventLog().start().train(3)
    log.t -= 3600
    assert summarize(log.train(4)).totals.t == 6


@pytest.mark.parametrize("skew", [-3600, 0, 3600])
@pytest.mark.parametrize(
    "event_age, lease_age, state", [(1, 1, "training"), (500, 1, "silent"), (500, 500, "down")]
)
def test_liveness_does_not_depend_on_the_islands_clock(tmp_path, skew, event_age, lease_age, state):
    events = EventLog(t=EPOCH + skew).start().train(5).write(tmp_path)
    now = EPOCH + 5 + event_age
    for path, age in ((events, event_age), (events.with_name("lease.json"), lease_age)):
        path.touch()
        os.utime(path, (now - age, now - age))
    assert rows(tmp_path, now)[0]["state"] == state


def test_gossip_pairs_count_as_one_merge(tmp_path):
    for island, pair in enumerate([[0, 1], [0, 1], [2, 3], [2, 3]]):
        EventLog(island, 4).start().join().train(20, pair, "gossip").write(tmp_path)
    assert {(row["merge_share"], row["merge_weight"]) for row in rows(tmp_path, EPOCH)} == {(1, 0.25)}


def test_outer_scalars_combine_the_fragments_since_the_last_log():
    metrics, slot = OuterMetrics(), {"event": "round", "committed": True, "bytes_sent": 5, "stall_s": 1}
    metrics.add(slot | {"fragment": 0, "participants": [0, 1], "update_norm": 3, "total_tokens": 20})
    metrics.add(slot | {"fragment": 1, "participants": [0], "update_norm": 4, "total_tokens": 10})
    metrics.add(slot | {"committed": False})
    assert {name.removeprefix("outer/"): value for name, value in metrics.take(0).items() if value} == {
        "participants": 1.5, "bytes_sent": 15, "stall_s": 3, "failed_slots": 1, "update_norm": 5, "total_tokens": 20,
    }  # fmt: skip
    assert metrics.take(0) == {}


def test_the_trainers_count_corrects_unreported_jumps_unless_a_crash_reset_it(summarize):
    log = EventLog(1).start().join().train(2)
    log.step = 7
    assert summarize(log.train(1).event("end", tokens=300)).totals.tokens == 300
    assert summarize(crashed_and_healed().event("end", tokens=1000)).totals.tokens == 3500


def test_the_last_event_needs_no_newline(tmp_path):
    path = EventLog().start().train(2).event("end").write(tmp_path)
    path.write_bytes(path.read_bytes().rstrip())
    assert rows(tmp_path, EPOCH + 9999)[0]["state"] == "done"


@pytest.mark.parametrize("transport, kinds", [("gloo", ["not_joined"]), ("hub", [])])
def test_a_hub_is_not_alerted_to_a_join_that_failed_in_the_previous_job(tmp_path, transport, kinds):
    log = EventLog().start().event("alert", 1, kind="not_joined", message="no answer")
    log.start(transport=transport).write(tmp_path)
    island = IslandLog(tmp_path / "island-0", 0)
    island.update()
    assert list(island.summary.alerts) == kinds
