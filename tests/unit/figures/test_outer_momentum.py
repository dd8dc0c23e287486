"""The published table of the outer momentum and its fade follows from the stored runs."""

from benchmarks.outer_momentum import ARMS, RESULTS, ROUNDS, table
from benchmarks.speed_up.results import Results
from harness.releases import REPO


def test_the_page_has_the_table_of_the_stored_runs():
    lines = table(Results(RESULTS, {}), ROUNDS, [*ARMS.values()])
    assert "\n".join(lines) + "\n\n" in (REPO / "docs/measurements.md").read_text()
