"""After a change of the mixture, alerts compare losses under the same weights."""

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.loss_checks import diverged_held_out, diverged_training, rising_held_out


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
