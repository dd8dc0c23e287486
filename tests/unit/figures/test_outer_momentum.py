"""The published table of the outer momentum and its fade follows from the stored runs."""

from benchmarks.outer_momentum import ALONE, ARMS, RESULTS, ROUNDS, UNEQUAL, best_settings, table
from benchmarks.speed_up.results import Results
from benchmarks.speed_up.search import ALONE_SCHEDULE, FLEET_SCHEDULE
from harness.releases import REPO


def test_the_page_has_the_table_of_the_stored_runs():
    lines = table(Results(RESULTS, {}), ROUNDS, [*ARMS.values()])
    assert "\n".join(lines) + "\n\n" in (REPO / "benchmarks/figures.md").read_text()


def test_the_schedules_of_the_recipe_and_the_larger_model_are_the_best_ones():
    results = Results(RESULTS, {})
    for rounds in ROUNDS:
        assert best_settings(results, UNEQUAL, rounds).items() >= FLEET_SCHEDULE.items()
    assert best_settings(results, ALONE, max(ROUNDS)).items() >= ALONE_SCHEDULE.items()
