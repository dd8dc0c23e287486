"""The pytest plug-in that uses each file's stored duration to balance workers and shards, and to report slow files.

``tests/durations.json`` has the seconds of every test file in each tier. ``--store-durations`` updates those that ran.
No test fails because of its time.
"""

import argparse
import json
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests.helpers.tiers import TIERS, tier_of

BUDGETS_S = {"quick": 420, "ci": 780, "slow": 6600, "timed": 600}
"""The sum of a tier's test times. Two workers share all but the timed tests, and CONTRIBUTING.md has the wall times."""
FILE_SHARE = 0.1
"""A file should take at most this share of its tier's budget, because one worker runs all its tests."""
UNMEASURED_S = {"unit": 0.05, "exhaustive": 2.0, "integration": 12.0, "slurm": 40.0}
"""By folder, the guess for each test of a file that has no stored duration."""
LISTED = 10
"""The number of files in a report."""

Seconds = dict[str, dict[str, float]]
"""By file and tier."""


def file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]


def expected_seconds(items: list[pytest.Item], stored: Seconds) -> Counter[str]:
    """Return the time that each file's selected tiers should take."""
    counts = Counter((file_of(item.nodeid), tier_of(item)) for item in items)
    seconds: Counter[str] = Counter()
    for (file, tier), count in counts.items():
        guess = count * UNMEASURED_S[Path(file).parts[1]]
        seconds[file] += stored.get(file, {}).get(tier, guess)
    return seconds


def divide(seconds: Counter[str], count: int) -> list[list[str]]:
    """Return ``count`` lists of files with about equal times, each with its longest file first."""
    shards: list[list[str]] = [[] for _ in range(count)]
    loads = [0.0] * count
    for file in sorted(seconds, key=lambda file: (-seconds[file], file)):
        lightest = loads.index(min(loads))
        shards[lightest].append(file)
        loads[lightest] += seconds[file]
    return shards


def excesses(measured: Seconds, stored: Seconds) -> list[str]:
    """Describe the tiers and the files that took longer than their budgets."""
    lines = []
    for tier, budget in BUDGETS_S.items():
        took = {file: tiers[tier] for file, tiers in measured.items() if tier in tiers}
        before = {file: stored.get(file, {}).get(tier, 0.0) for file in took}
        total = sum(took.values())
        if total > budget:
            lines.append(
                f"The {tier} tests took {total:.0f} s, and their budget is {budget} s. These grew most:"
            )
            grown = sorted(took, key=lambda file: before[file] - took[file])[:LISTED]
            lines += [f"  {file}: {took[file]:.0f} s instead of {before[file]:.0f} s" for file in grown]
        limit = FILE_SHARE * budget
        for file in sorted(file for file in took if took[file] > limit):
            lines.append(
                f"The {tier} tests of {file} took {took[file]:.0f} s, and a file may take {limit:.0f} s."
            )
    return lines


class Durations:
    """Selects the shard, starts the long files first, and adds up the time of each file."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._file = config.rootpath / "tests/durations.json"
        self._stored: Seconds = json.loads(self._file.read_text())
        self._measured: Seconds = defaultdict(Counter)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        number, count = self._config.option.shard
        if count == 1 and not hasattr(self._config, "workerinput"):
            return  # one process keeps the order of its arguments
        files = divide(expected_seconds(items, self._stored), count)[number - 1]
        by_file = defaultdict(list)
        for item in items:
            by_file[file_of(item.nodeid)].append(item)
        items[:] = [item for file in files for item in by_file.pop(file)]
        self._config.hook.pytest_deselected(items=[item for rest in by_file.values() for item in rest])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> pytest.TestReport:
        report = yield
        report.tier = tier_of(item)  # with -n, only the report reaches the controller
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "tier"):  # the controller itself writes the report of a crashed worker
            self._measured[file_of(report.nodeid)][report.tier] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if lines := excesses(self._measured, self._stored):
            terminalreporter.section("over the time budget")
            terminalreporter.write_line("\n".join(lines))

    def pytest_sessionfinish(self) -> None:
        if not self._config.option.store_durations or hasattr(self._config, "workerinput"):
            return
        lines = []
        for file in sorted(self._stored.keys() | self._measured.keys()):
            if (self._config.rootpath / file).exists():
                latest = self._stored.get(file, {}) | self._measured.get(file, {})
                seconds = {tier: round(latest[tier], 1) for tier in TIERS if tier in latest}
                lines.append(f"{json.dumps(file)}: {json.dumps(seconds)}")
        self._file.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def shard(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise argparse.ArgumentTypeError(f"there is no shard {number} of {count}; the first is 1/{count}")
    return number, count


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard", type=shard, default=(1, 1), metavar="I/N", help="run the I-th of N equal parts"
    )
    parser.addoption("--store-durations", action="store_true", help="write the times to tests/durations.json")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Durations(config))
