"""Sites whose files give different cooldowns decay their learning rates together."""

from types import SimpleNamespace

import pytest

from torchtitan_diloco.semi_sync.data.budget import BudgetTracker

STEPS, BRANCH, BUDGET = 10_000, 6000, 10_000


def share_of_the_decay(configured, merged):
    setup = SimpleNamespace(steps=STEPS, cooldown_start=BRANCH)
    tracker = BudgetTracker(setup, configured)
    tracker.tokens = BUDGET
    start = STEPS * BRANCH // configured  # where ``with_cooldown`` lets this island's schedule decay
    return (tracker.schedule_step(merged) - start) / (STEPS - start)


@pytest.mark.parametrize("configured", [BRANCH + 1000, BUDGET])
def test_the_decay_spans_the_cooldown_of_the_run(configured):
    shares = [share_of_the_decay(configured, merged) for merged in range(BRANCH, BUDGET + 1, 1000)]
    assert shares == pytest.approx([0, 0.25, 0.5, 0.75, 1], abs=2e-3)
