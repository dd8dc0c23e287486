"""The real trainer with a token budget, on one island."""

import json

import pytest

from harness.events import events
from tests.helpers.checkpointed_island import EVERY, train

STEP_TOKENS = 16


def rates(folder):
    return {event["step"]: event["lr"] for event in events(folder, "inner")}


def is_done(folder):
    return json.loads((folder / "state.json").read_text())["state"] == "done"


@pytest.mark.parametrize("method", [pytest.param("none", marks=pytest.mark.slow), "diloco"])
def test_a_budget_of_all_steps_gives_the_run_without_a_budget(tmp_path, method):
    by_steps = train(tmp_path / "steps", 2 * EVERY, method)
    assert train(tmp_path / "tokens", 2 * EVERY, method, token_budget=2 * EVERY * STEP_TOKENS) == by_steps
    assert is_done(tmp_path / "tokens")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["none", "diloco"])
def test_the_schedule_stretches_over_the_budget_which_a_resumed_run_raises(tmp_path, method):
    train(tmp_path / "steps", 6, method)
    schedule, folder = rates(tmp_path / "steps"), tmp_path / "tokens"
    assert train(folder, 6, method, token_budget=12 * STEP_TOKENS)["steps"] == 12
    assert rates(folder) == {step: schedule[(step + 1) // 2] for step in range(1, 13)}
    assert train(folder, 6, method, token_budget=12 * STEP_TOKENS)["logged"] == [] and is_done(folder)

    # Twice the batch spends the other half of the higher budget in half the steps.
    raised = train(folder, 6, method, token_budget=28 * STEP_TOKENS, batch=2)
    assert (raised["steps"], len(raised["logged"])) == (20, 8) and is_done(folder)
    assert (rates(folder)[13], rates(folder)[20]) == (schedule[3], schedule[6])
    assert events(folder, "budget")[-1]["merged"] == 28 * STEP_TOKENS
