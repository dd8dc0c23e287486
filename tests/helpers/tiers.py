"""The pytest plug-in that selects tests by tier (``--tiers``), and helpers that put single parameters in a later tier."""

import zlib
from collections import defaultdict

import pytest

TIERS = ("quick", "ci", "slow", "timed", "release", "sweep")
"""Each name is also a marker. A test belongs to the last tier that it is marked with, and without a marker to the first."""
NEXT_TIER = {"quick": "ci", "ci": "slow", "slow": "release"}


def slow(*values):
    """Return the values as parameters that run only in the full tier."""
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


def release(*values):
    """Return the values as parameters that run only before a release."""
    return [pytest.param(value, marks=pytest.mark.release) for value in values]


def sweep(*values):
    """Return the values as parameters that run only with ``scripts/test.sh --sweep``."""
    return [pytest.param(value, marks=pytest.mark.sweep) for value in values]


def tier_of(item: pytest.Item) -> str:
    marked = {marker.name for marker in item.iter_markers()}
    return next((tier for tier in reversed(TIERS) if tier in marked), TIERS[0])


def move_unsampled_cases(items: list[pytest.Item]) -> None:
    """Leave N cases of each test with the marker ``sample(N)`` in its first tier, and move the others there to the next."""
    groups = defaultdict(list)
    for item in items:
        if marker := item.get_closest_marker("sample"):
            groups[item.path, item.originalname, *marker.args].append(item)
    for (_, _, count), group in groups.items():
        tier = min(map(tier_of, group), key=TIERS.index)
        cases = [case for case in group if tier_of(case) == tier and tier in NEXT_TIER]
        # A hash spreads the sample over all parameters, and a new case replaces at most one of its members.
        cases.sort(key=lambda case: zlib.crc32(case.name.encode()))
        for case in cases[count:]:
            case.add_marker(NEXT_TIER[tier])


def pytest_addoption(parser: pytest.Parser) -> None:
    default = ",".join(TIERS[:-1])
    parser.addoption("--tiers", default=default, help=f"run these of {', '.join(TIERS)} (default: {default})")


def pytest_configure(config: pytest.Config) -> None:
    if unknown := set(config.option.tiers.split(",")) - set(TIERS):
        raise pytest.UsageError(f"--tiers: {min(unknown)!r} is not a tier; choose from {', '.join(TIERS)}")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    move_unsampled_cases(items)
    chosen = config.option.tiers.split(",")
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in chosen])
    items[:] = [item for item in items if tier_of(item) in chosen]
    if getattr(config, "workerinput", {}).get("workercount", 1) > 1:
        for item in items:
            if item.get_closest_marker("timed"):
                item.add_marker(pytest.mark.skip(reason="bounds elapsed time, so it runs only without -n"))
