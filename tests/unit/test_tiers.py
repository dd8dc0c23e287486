"""scripts/test.sh selects tiers, runs timed tests alone, and continues a full run. It runs here on a suite of its own."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter

import pytest

from harness.real_run import REPO
from tests.helpers.durations import BUDGETS_S, divide, excesses
from tests.helpers.tiers import TIERS

pytestmark = pytest.mark.ci

SUITE = """
import os, pathlib, pytest

@pytest.mark.parametrize("tier", [pytest.param(t, marks=getattr(pytest.mark, t)) for t in {tiers}])
def test_it(tier, worker_id):
    with open("ran", "a") as file:
        print(tier, "alone" if worker_id == "master" else "parallel", os.environ.get("DILOCO_SEED"), file=file)
    assert not pathlib.Path(f"fail-{{tier}}").exists()
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs the script, and returns its exit code and the tests that ran."""
    (tmp_path / "scripts").mkdir()
    shutil.copy(REPO / "scripts/test.sh", tmp_path / "scripts")
    (tmp_path / "scripts/venv.sh").write_text("install_package() { :; }")
    (tmp_path / "scripts/test_env.sh").write_text("DILOCO_TEST_WORKERS=2; install_gc_hook() { :; }")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "tests/unit").mkdir(parents=True)
    (tmp_path / "tests/unit/test_suite.py").write_text(SUITE.format(tiers=TIERS))
    # As in the real suite, pytest knows the script's options only after it has found this file.
    (tmp_path / "tests/conftest.py").write_text(
        'pytest_plugins = ["tests.helpers.tiers", "tests.helpers.progress", "tests.helpers.durations"]'
    )
    (tmp_path / "tests/durations.json").write_text('{"tests/unit/test_removed.py": {"quick": 1.0}}')
    (tmp_path / "pytest.ini").touch()
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("PYTEST_", "DILOCO_SEED"))}
    environment |= {
        "PYTHONPATH": str(REPO),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_DEBUG_TEMPROOT": str(tmp_path),
        "PYTEST_PLUGINS": "xdist.plugin",
    }

    def run(*arguments):
        (tmp_path / "ran").write_text("")
        code = subprocess.call(["bash", tmp_path / "scripts/test.sh", *arguments], env=environment)
        return code, (tmp_path / "ran").read_text().replace(" None", "").splitlines()

    return run


@pytest.mark.parametrize(
    "arguments, ran",
    [
        ("", ["quick parallel"]),
        ("tests/unit/test_suite.py", ["quick alone", "ci alone"]),
        ("--ci", ["ci parallel"]),
        ("--release", ["release parallel"]),
        ("--sweep", ["sweep parallel random"]),
        ("--full -k timed -n 2", ["timed alone"]),
        ("--tiers timed -n 2", []),
    ],
)
def test_each_option_runs_its_tiers(run, arguments, ran):
    assert run(*arguments.split()) == (0, ran)


def test_a_full_run_continues_with_the_tests_that_have_not_passed(run, tmp_path):
    everything = ["quick parallel", "ci parallel", "slow parallel", "timed alone"]
    (tmp_path / "fail-slow").touch()
    assert run("--full") == (1, everything)
    (tmp_path / "fail-slow").unlink()
    assert run("--full", "-k", "quick") == (0, ["quick parallel"])  # this command has a record of its own
    assert run("--full", "--continue") == (0, ["slow parallel"])
    assert run("--continue", "--full") == (0, [])
    assert run("--full") == (0, everything)


@pytest.mark.parametrize(
    "arguments, code",
    [("--continue", 2), ("--full --continue", 2), ("--full --ci", 2), ("--full -k nothing", 5)],
)
def test_a_command_that_would_test_nothing_fails(run, arguments, code):
    assert run(*arguments.split()) == (code, [])


def test_the_cases_outside_a_sample_run_in_the_next_tier(run, tmp_path):
    sampled = SUITE.format(tiers=3 * ["ci"]).replace("def test_it", "@pytest.mark.sample(1)\ndef test_it")
    (tmp_path / "tests/unit/test_suite.py").write_text(sampled)
    assert run("--tiers=ci") == (0, ["ci alone"])
    assert run("--tiers=slow") == (0, 2 * ["ci alone"])


def test_a_shard_runs_whole_files_and_stores_their_durations(run, tmp_path):
    (tmp_path / "tests/unit/test_twin.py").write_text(SUITE.format(tiers=["ci", "ci"]))
    assert run("--ci", "--shard=1/2", "--store-durations") == (0, 2 * ["ci parallel"])
    stored = json.loads((tmp_path / "tests/durations.json").read_text())
    assert {file: list(tiers) for file, tiers in stored.items()} == {"tests/unit/test_twin.py": ["ci"]}


def test_shards_take_equal_times_and_begin_with_their_longest_files():
    assert divide(Counter(a=1, b=5, c=2, d=3, e=1), 2) == [["b", "a"], ["d", "c", "e"]]


def test_the_report_names_what_exceeds_a_budget():
    budget = BUDGETS_S["quick"]
    stored = {f"file-{i}": {"quick": budget / 20} for i in range(19)}
    assert excesses(stored, stored) == []
    tier, grown, *_, file = excesses(stored | {"file-7": {"quick": budget / 2}}, stored)
    assert f"their budget is {budget} s" in tier and "file-7" in grown and "file-7" in file
