"""What the alerts make of steps that the guard withholds."""

import pytest

from harness.event_logs import EventLog
from harness.guarded_runs import METHODS, Case, run, times
from tests.helpers import event_schema
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.summary.folder import RunFolder
from torchtitan_diloco.observe.views.alerts import find_alerts


def trained(island=0, islands=1):
    return EventLog(island, islands).start(method="diloco", sync_every=10).join().train(30)


def active(folder, *logs):
    for log in logs:
        log.write(folder)
    alerts = find_alerts(RunFolder(folder, now=lambda: logs[0].t).read())
    return [alert.kind for alert in alerts if alert.active]


@pytest.mark.parametrize("state", ["waiting", "probation"])
@pytest.mark.parametrize("restarts", [False, True])
def test_only_steps_that_are_not_withheld_can_diverge(tmp_path, state, restarts):
    log = trained().train(3, loss=50.0).event("guard", state=state).train(3, loss=50.0)
    assert active(tmp_path, log) == []
    if restarts:
        log.start(method="diloco", sync_every=10).join(36)
    else:
        log.event("guard", state="healthy")
    assert active(tmp_path, log.train(3, loss=50.0)) == ["diverged"]


@pytest.mark.parametrize(
    "states, kinds",
    [(["probation"] * 2, ["probation"]), (["probation", "healthy"], []), (["probation"], [])],
    ids=["both", "one", "the other is at another site"],
)
def test_a_run_says_if_it_ends_with_every_island_on_probation(tmp_path, states, kinds):
    logs = [trained(i, 2).event("guard", state=state).event("end") for i, state in enumerate(states)]
    assert active(tmp_path, *logs) == kinds


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_status_check_fails_after_such_a_run(tmp_path, capsys, method):
    result = run(Case((times(300, 0.5),) * 2, METHODS[method], steps=40), tmp_path)
    assert result.ends == ["done"] * 2 and event_schema.problems(result.of("guard")) == []
    assert dispatch(["status", str(tmp_path), "--check"]) == 1
    output = capsys.readouterr().out
    assert "alert [probation]" in output and "alert [diverged]" not in output
