"""The quality study's search finds optima, and treats the arms of a comparison alike."""

import json
import math

import pytest

from benchmarks.quality_study import __main__ as command
from benchmarks.quality_study import comparison
from benchmarks.quality_study.comparison import Arm, Budget, Comparison, require_fair
from benchmarks.quality_study.search import ERROR_DECAY, INNER_LR, MOMENTUM, OUTER_LR, Search
from benchmarks.quality_study.training import Run
from benchmarks.quality_study.workload import Characters, Size
from torchtitan_diloco.errors import UserError

NEAR, FAR = Arm("near", {}, {INNER_LR: 0.01}), Arm("far", {}, {INNER_LR: 0.01 / 32})


def searched(start, loss, trials):
    losses = {}
    for _ in range(trials):
        search = Search(start, losses)
        position = search.next_position()
        losses[position] = loss(search.point(position))
    assert len(losses) == trials
    return Search(start, losses)


def test_the_search_climbs_the_valley_from_low_momentum():
    def loss(point):
        """Best at 0.35 and 0.8. From the start, a change of either setting alone is worse."""
        rate, horizon = point[OUTER_LR] / math.sqrt(1 - point[MOMENTUM]), 1 / (1 - point[MOMENTUM])
        return 20 * math.log(rate / 0.78) ** 2 + math.log(horizon / 5) ** 2

    search = searched({OUTER_LR: 0.7, MOMENTUM: 0.2}, loss, trials=10)
    assert search.point(search.best) == {OUTER_LR: 0.35, MOMENTUM: 0.8} and not search.edges()


def test_zero_momentum_is_no_edge():
    search = searched({OUTER_LR: 1.0, MOMENTUM: 0.5}, lambda p: p[MOMENTUM] + abs(p[OUTER_LR] - 1.4) / 4, 10)
    assert search.point(search.best)[MOMENTUM] == 0 and not search.edges()


def test_the_error_decay_stays_in_the_range_that_the_package_accepts():
    search = searched({ERROR_DECAY: 0.95}, lambda point: point[ERROR_DECAY], 5)
    assert search.point(search.best) == {ERROR_DECAY: 0.01} and not search.edges()


def test_the_search_backs_away_from_divergence():
    search = searched({INNER_LR: 0.04}, lambda p: math.inf if p[INNER_LR] > 0.025 else 1 - p[INNER_LR], 6)
    assert 0.02 <= search.point(search.best)[INNER_LR] <= 0.025


@pytest.fixture
def runs(monkeypatch):
    """Replace training by a loss whose best inner rate is 0.01. Each step merges one token."""
    made = []

    def train(workload, settings, seed):
        made.append((settings, seed))
        return Run(1 + abs(math.log(settings[INNER_LR] / 0.01)), settings.get("training.steps", 1000))

    monkeypatch.setattr(comparison, "train", train)
    monkeypatch.setattr(comparison.torch, "set_num_threads", lambda count: None)
    return made


def compare(path, arms, budget):
    Comparison(Characters(), arms, path).run(budget)
    return json.loads(path.read_text())["arms"]


def test_all_arms_get_more_trials_while_one_is_on_an_edge(runs, tmp_path):
    rows = compare(tmp_path / "r.json", [NEAR, FAR], Budget(3, 20, 2))
    assert [len(row["trials"]) for row in rows.values()] == [7, 7]
    assert rows["far"]["settings"] == {INNER_LR: 0.01} and rows["far"]["losses"] == [1, 1]
    assert [seed for _, seed in runs] == [0] * 14 + [1, 1, 2, 2]


def test_a_longer_search_resumes_and_discards_the_seeds_of_outdated_settings(runs, tmp_path):
    rows = compare(tmp_path / "r.json", [NEAR, FAR], Budget(3, 4, 1))
    assert rows["far"]["edges"] == [INNER_LR] and rows["far"]["losses"] != [1]
    runs.clear()
    rows = compare(tmp_path / "r.json", [NEAR, FAR], Budget(7, 7, 1))
    assert sum(seed == 0 for _, seed in runs) == 6 and rows["far"]["losses"] == [1]


def test_arms_with_unequal_tokens_are_refused_unless_one_trains_alone(runs, tmp_path):
    short = {"training.steps": 250}
    compare(tmp_path / "alone.json", [NEAR, Arm("alone", short, NEAR.start, share=0.25)], Budget(1, 1, 0))
    with pytest.raises(UserError, match=r"different numbers of tokens.*near 1000, short 250"):
        compare(tmp_path / "r.json", [NEAR, Arm("short", short, NEAR.start)], Budget(1, 1, 0))


def test_arms_with_unequal_budgets_are_not_reported(runs, tmp_path):
    compare(tmp_path / "r.json", [NEAR], Budget(2, 2, 0))
    rows = compare(tmp_path / "r.json", [FAR], Budget(3, 3, 0))
    with pytest.raises(UserError, match=r"tuning trials \(near 2, far 3\)"):
        require_fair(rows)
    require_fair(compare(tmp_path / "r.json", [NEAR, FAR], Budget(1, 1, 0)))


def test_results_of_another_experiment_are_not_extended(runs, tmp_path):
    path = tmp_path / "r.json"
    compare(path, [NEAR], Budget(1, 1, 0))
    with pytest.raises(UserError, match="was measured with"):
        Comparison(Characters(Size(dim=64)), [NEAR], path)
    with pytest.raises(UserError, match="other settings for near"):
        Comparison(Characters(), [Arm("near", {"optimizer.name": "Muon"}, NEAR.start)], path)
    for text in ("", "[]", '{"arms": {}}'):
        path.write_text(text)
        with pytest.raises(UserError, match=r"r\.json"):
            Comparison(Characters(), [NEAR], path)


def test_a_diverged_trial_is_stored_with_its_reason_but_is_never_the_result(runs, monkeypatch, tmp_path):
    monkeypatch.setattr(comparison, "train", lambda *job: Run(math.inf, 7, "it merged 7 of 8 tokens"))
    rows = compare(tmp_path / "r.json", [NEAR], Budget(2, 2, 0))
    assert [trial["diverged"] for trial in rows["near"]["trials"]] == ["it merged 7 of 8 tokens"] * 2
    with pytest.raises(UserError, match="every trial of near diverged"):
        require_fair(rows)


def test_a_small_search_does_not_replace_the_committed_settings(runs, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(command, "TUNED", tmp_path / "committed.json")
    monkeypatch.setattr(command, "experiment", lambda args: (Characters(), [NEAR, FAR]))
    flags = ["tune", "--results", str(tmp_path / "r.json"), "--trials", "2", "--max-trials", "2"]
    command.run(command.parse(flags))
    printed = capsys.readouterr().out
    assert "is not replaced" in printed and "far may be undertuned" in printed and not command.TUNED.exists()
    command.run(command.parse([*flags, "--tuned", str(tmp_path / "own.json")]))
    assert json.loads((tmp_path / "own.json").read_text())["trials"] == 2


def test_full_length_trials_correct_the_short_search_and_resume(runs, monkeypatch, tmp_path):
    lengths = []

    def train(workload, settings, seed):
        """The long run is best at half the inner rate."""
        lengths.append(workload.size.steps)
        rate = settings[INNER_LR] / (0.01 if workload.size.steps == 400 else 0.005)
        return Run(1 + abs(math.log(rate)) + abs(settings[MOMENTUM] - 0.7), 1)

    arms = [Arm(name, {}, {OUTER_LR: 0.7, MOMENTUM: 0.7, INNER_LR: 0.01}) for name in "ab"]
    monkeypatch.setattr(comparison, "train", train)
    monkeypatch.setattr(
        command, "experiment", lambda args: (Characters(Size(steps=args.steps or 1000)), arms)
    )
    tuned = tmp_path / "tuned.json"
    flags = ["tune", "--results", str(tmp_path / "r.json"), "--tuned", str(tuned), "--steps", "400"]
    for more, rate in ((["--full-trials", "0"], 0.01), (["--full-trials", "3"], 0.007071), ([], 0.005)):
        command.run(command.parse([*flags, *more]))
        assert json.loads(tuned.read_text())["arms"]["b"] == arms[1].start | {INNER_LR: rate}
    assert lengths == [400] * 24 + [1000] * 12
