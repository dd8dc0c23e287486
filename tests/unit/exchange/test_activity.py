"""An island tells a slow task from a stall by the time that the task usually takes."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.exchange.activity import Activity
from torchtitan_diloco.util import runtime


@pytest.fixture
def clock():
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    with runtime.replaced(time=clock):
        yield clock


def idle_after(activity, clock, task, seconds):
    with activity.during(task):
        clock.now += seconds
        return activity.idle_s


def test_a_task_is_progress_for_as_long_as_it_usually_takes(clock):
    activity = Activity()
    activity.enter(is_late=False)
    assert [idle_after(activity, clock, "step", seconds) for seconds in (50, 8, 8, 10)] == 4 * [0]
    assert [idle_after(activity, clock, "validation", 300) for _ in range(2)] == [0, 0]
    assert not activity.take_stall()
    assert idle_after(activity, clock, "step", 15) == 5
    assert activity.take_stall() and not activity.take_stall()


def test_nobody_waits_for_the_first_step_of_a_late_island(clock):
    activity = Activity()
    activity.enter(is_late=True)
    assert [idle_after(activity, clock, "step", 50) for _ in range(2)] == [50, 0]
