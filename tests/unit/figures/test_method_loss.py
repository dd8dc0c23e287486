"""The comparisons of methods and merge rules are fair, and the docs and `validate` agree with them."""

from statistics import fmean

import pytest

from benchmarks import method_loss
from benchmarks.method_loss import ISLANDS, METHODS, RESULTS, RULES, SPLITS, STEPS, against_advised
from benchmarks.speed_up.comparison import Comparison
from benchmarks.speed_up.results import Results
from harness.releases import REPO
from torchtitan_diloco.config.validation.warnings import HARMFUL_AT_LOW_LR, HARMFUL_MOMENTUM, STUDIED_LR


@pytest.fixture(scope="module")
def published():
    return Results(RESULTS, {})


def test_the_docs_hold_the_tables_of_the_published_results(published):
    page = (REPO / "docs/measurements.md").read_text() + (REPO / "benchmarks/figures.md").read_text()
    for table in method_loss.tables(published):
        assert "\n".join(table) + "\n\n" in page


def test_the_arms_have_the_same_trials_and_merge_the_same_tokens(published):
    assert len({search.trials for search in METHODS.values() if not search.after}) == 1
    assert len({search.trials for search in RULES.values()}) == 1
    comparison = Comparison(published, METHODS | RULES)
    for arm, search in (METHODS | RULES).items():
        assert comparison.search(arm)[1] == search.trials, arm.name
        if arm.method == "equal":
            merged = {outcome["merged"] for outcome in comparison.outcomes(arm, STEPS)}
            assert merged == {ISLANDS * STEPS * 128}, arm.name


@pytest.mark.parametrize("interval, momentum", HARMFUL_MOMENTUM)
def test_the_published_results_support_the_warning_of_high_momentum(published, interval, momentum):
    assert min(against_advised(published, "mean", 2, interval, STUDIED_LR, momentum)) > 0


@pytest.mark.parametrize("rule", ["mean", "rda"])
@pytest.mark.parametrize("rate", [0.4, 0.2])
def test_no_lower_rate_compensated_for_the_momentum(published, rule, rate):
    interval, momentum = HARMFUL_AT_LOW_LR
    assert min(against_advised(published, rule, 2, interval, rate, momentum)) > 0


def test_the_islands_and_the_data_parallel_baseline_have_the_same_trials_and_tokens(published):
    comparison = Comparison(published, SPLITS)
    assert {comparison.search(arm)[1] for arm in SPLITS} == {method_loss.SPLIT_TRIALS}
    for arm, search in SPLITS.items():
        assert search.steps * len(arm.slowdowns) == arm.model.batches
        if arm.method == "equal":
            assert {outcome["merged"] for outcome in comparison.outcomes(arm, search.steps)} == {1800 * 1024}


def test_the_readme_has_the_range_of_the_gaps(published):
    baseline, *islands = (method_loss.losses(published, *each) for each in SPLITS.items())
    gaps = [fmean(method_loss.changes(own, baseline)) for own in islands]
    assert f"{min(gaps):.1%} to {max(gaps):.1%} for our model" in (REPO / "README.md").read_text()
