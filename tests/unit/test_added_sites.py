"""The benchmark of added sites: its shares, its published tables, and the stacking of replicas that it relies on."""

import json

import pytest

from benchmarks.added_sites import report
from benchmarks.harness.releases import REPO


def test_a_share_is_measured_against_the_best_run_of_each_baseline():
    run = lambda *losses: {"rates": [1, 2][: len(losses)], "losses": [[loss, loss] for loss in losses]}
    results = {"alone: a": run(5.0, 4.0), "alone: b": run(4.5), "alone, outage: a": run(1.0)}
    results |= {"data parallel: a": run(3.0), "unequal steps: a": run(3.25, 9.0)}
    assert list(report.table(results))[-1].endswith("| 1 | 3.250 (3.250 to 3.250) | 75% (75% to 75%) |")


@pytest.mark.parametrize(
    "path", sorted(REPO.glob("benchmarks/results/added_sites*.json")), ids=lambda p: p.name
)
def test_the_docs_hold_the_table_of_the_committed_results(path):
    assert (
        "\n".join(report.table(json.loads(path.read_text()))) in (REPO / "docs/measurements.md").read_text()
    )


@pytest.mark.slow
def test_a_replica_trains_as_it_would_without_the_others(tmp_path, monkeypatch):
    from benchmarks.added_sites import cases, learner, runs
    from benchmarks.study.corpus import GCIDE

    if not GCIDE.exists():
        pytest.skip("needs Debian's dict-gcide")
    monkeypatch.chdir(tmp_path)
    learner.prepare_corpus()
    settings = cases.ADAPTIVE | {"semi_sync.codec.wire": "fp32"}
    stacked = runs.train(runs.Run(cases.UNEQUAL_STEPS, 60, (0.004, 0.008), settings), (1, 2))
    single = runs.train(runs.Run(cases.UNEQUAL_STEPS, 60, (0.008,), settings), (2,))
    assert stacked[1][1] == pytest.approx(single[0][0], abs=1e-3) and stacked[1][1] < stacked[0][1] < 6.2
