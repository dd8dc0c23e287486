"""A mixture's losses are judged by its current weights, and overfitting is not divergence."""

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.report import differing_settings
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.comparison import Comparison
from torchtitan_diloco.observe.views.dashboard import RunCharts
from torchtitan_diloco.observe.views.losses import diverged_held_out, diverged_training, rising_held_out


def validated(log: EventLog, web: float, junk: float) -> EventLog:
    sources = {"web": {"loss": web, "tokens": 50}, "junk": {"loss": junk, "tokens": 50}}
    return log.train(10).event("validation", loss=(web + junk) / 2, tokens=100, checksum=1, sources=sources)


def mixed(island: int = 0) -> EventLog:
    return validated(
        EventLog(island).start().join().event("mixture", weights={"web": 1, "junk": 1}), 3.0, 0.1
    )


def alerts(folder) -> str:
    reports = list(read_folders(folder).islands.values())
    return diverged_held_out(reports) + rising_held_out(reports)


@pytest.mark.parametrize(
    "weight, web, is_raised", [(0, 2.9, False), (0.01, 2.9, False), (1, 2.9, True), (0, 3.5, True)]
)
def test_forgetting_a_dropped_source_is_no_alert_but_a_rise_of_the_others_is(
    tmp_path, weight, web, is_raised
):
    log = mixed().train(1).event("mixture", weights={"web": 1, "junk": weight})
    validated(log, web, 9.0).write(tmp_path)
    mixed(island=1).write(tmp_path)  # queued since before the change
    assert bool(alerts(tmp_path)) == is_raised


@pytest.mark.parametrize("weight, is_raised", [(0, False), (9, True)])
def test_the_training_loss_may_rise_when_an_easy_source_is_dropped(tmp_path, weight, is_raised):
    log = EventLog().start().join()
    for loss, junk in ((0.4, 9), (3.0, weight)):
        for index in range(20):
            log.step += 1
            if not index:
                log.event("mixture", weights={"web": 1, "junk": junk})
            log.event("inner", 1.0, loss=loss, tokens=10, seconds=1.0)
    log.write(tmp_path)
    assert bool(diverged_training(read_folders(tmp_path).islands[0].summary)) == is_raised


def test_a_rollback_across_a_stage_forgets_its_mixture(tmp_path):
    log = validated(mixed().train(1).event("mixture", weights={"web": 1, "junk": 9}), 3.0, 0.1)
    log.step = 10
    validated(log.event("rewind", to=10, generation=1), 3.0, 9.0).write(tmp_path)
    assert read_folders(tmp_path).islands[0].summary.held_out.last().value == 6.0


def test_forgetting_a_lightly_replayed_source_is_visible_but_no_alert(tmp_path):
    log = EventLog().start().join().event("mixture", weights={"web": 9, "junk": 1})
    validated(validated(log, 3.0, 0.1), 2.0, 6.0).event("end").write(tmp_path / "a")
    assert not alerts(tmp_path / "a")
    mixed().write(tmp_path / "b")
    report = Comparison([read_folders(tmp_path / name) for name in "ab"])
    assert report.decision().rows[0]["held_out_loss"] == pytest.approx(2.4)
    assert [row["held_out_loss"] for row in report.sources().rows[:2]] == [6.0, 2.0]
    assert any("weigh their sources differently" in warning for warning in report.warnings())


@pytest.mark.parametrize(
    "training, held_out, verdict",
    [
        (0.5, 7.0, "overfits"),
        (7.0, 7.0, "diverged"),
        (4.5, 7.0, "diverged"),
        (0.5, 80.0, "diverged"),
        (0.5, None, "diverged"),
    ],
)
def test_a_rise_is_overfitting_only_if_the_training_loss_explains_it(tmp_path, training, held_out, verdict):
    log = EventLog().start().join().train(20, loss=5.0).event("validation", loss=5.0)
    log.train(20, loss=training).event("validation", loss=held_out).event("end").write(tmp_path)
    assert [word for word in ("overfits", "diverged") if word in alerts(tmp_path)] == [verdict]


def test_a_wait_in_the_queue_takes_no_room_in_the_loss_charts(tmp_path):
    charts = []
    for wait_s in (10, 100_000):
        log = mixed().event("drain").start(wait_s).join(10)
        validated(log, 2.0, 0.1).write(tmp_path / str(wait_s))
        charts.append(list(RunCharts(read_folders(tmp_path / str(wait_s))).curves())[:2])
    assert charts[0] == charts[1]


def test_a_report_lists_the_settings_that_differ(tmp_path):
    for name, lr in (("a", 0.0123), ("b", 0.0456)):
        mixed().write(tmp_path / name)
        (tmp_path / name / "config.toml").write_text(f"optimizer.lr = {lr}\ntraining.steps = 700")
    page = tmp_path / "report.html"
    assert dispatch(["report", str(tmp_path / "a"), str(tmp_path / "b"), "-o", str(page)]) == 0
    assert all(text in page.read_text() for text in ("optimizer.lr", "0.0123", "0.0456"))
    assert "training.steps" not in page.read_text()


@pytest.mark.parametrize(
    "first, training, last, verdict", [(7.6, 5.5, 12.0, "diverged"), (2.5, 0.5, 3.5, "overfits")]
)
def test_only_a_pretrained_model_can_overfit_from_its_first_step(tmp_path, first, training, last, verdict):
    log = EventLog().start().join().train(1, loss=first).event("validation", loss=first)
    log.train(40, loss=training).event("validation", loss=last).event("end").write(tmp_path)
    assert [word for word in ("overfits", "diverged") if word in alerts(tmp_path)] == [verdict]


def test_a_report_compares_every_setting_and_hides_addresses(tmp_path):
    run = 'training.tokens = 1000\ndata.sources = [{ path = "web" }]\n'
    other = (
        'stages = [{ at_tokens = 543, lr_scale = 0.5 }]\ncheckpoint.interval = 77\nslurm.account = "secret"'
    )
    for name, text in (("a", run), ("b", run + other)):
        mixed().write(tmp_path / name)
        (tmp_path / name / "config.toml").write_text(text)
    table = differing_settings({str(tmp_path / name): read_folders(tmp_path / name) for name in "ab"})
    cells = {row[""]: [column.cell(row) for column in table.columns[1:]] for row in table.rows}
    assert cells["stages[0].at_tokens"] == ["-", "543"]
    assert cells["checkpoint.interval"][1] == "77"
    assert cells["slurm.account"][1] == "(hidden value 1)"
