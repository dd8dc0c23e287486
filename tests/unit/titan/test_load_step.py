"""The alert for a `checkpoint.load_step` without effect."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.titan.checkpoint.selection import LoadStepCheck


@pytest.mark.parametrize(
    "asked, is_loaded, rolled_back_to, joined, first, expected",
    [
        (-1, False, None, 90, 91, []),
        (40, True, 40, 40, 41, []),
        (40, True, None, 35, 36, []),  # a decoupled island repeats its unmerged steps
        (40, True, None, 90, 91, ["did not take effect"]),
        (40, True, None, 40, 91, ["did not take effect"]),  # sync heals within the first step
        (40, True, 10, 12, 13, ["did not take effect"]),
        (40, True, 40, 90, 91, ["was applied before", ""]),
        (40, False, None, 90, 91, ["was applied before", ""]),
    ],
)
def test_the_user_hears_of_every_start_that_does_not_continue_from_the_step(
    asked, is_loaded, rolled_back_to, joined, first, expected
):
    alerts = []
    rollbacks = [SimpleNamespace(step=rolled_back_to)] if rolled_back_to else []
    trace = SimpleNamespace(alert=lambda kind, message: alerts.append(message))
    check = LoadStepCheck(trace, SimpleNamespace(rollbacks=rollbacks, progress=int), asked, is_loaded, 10)
    check.joined(joined)
    for step in (first, first + 1, first + 50):
        check.trained(step)
    assert all(words in alert if words else not alert for words, alert in zip(expected, alerts, strict=True))
