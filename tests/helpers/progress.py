"""The pytest plug-in that lets an interrupted run continue: ``--progress=FILE`` lists the tests that have passed."""

from pathlib import Path

import pytest


class Progress:
    """Leaves out the tests that the file lists, and appends each test whose setup, call and teardown pass."""

    def __init__(self, file: Path, *, writes: bool) -> None:
        self._file, self._writes = file, writes
        self._earlier = set(file.read_text().splitlines()) if file.exists() else set()
        self._called: set[str] = set()

    def pytest_report_header(self) -> list[str]:
        return [f"leaving out the {len(self._earlier)} tests that have passed so far"] * bool(self._earlier)

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._earlier])
        items[:] = [item for item in items if item.nodeid not in self._earlier]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self._called.add(report.nodeid)
        elif report.when == "teardown" and report.passed and report.nodeid in self._called and self._writes:
            with self._file.open("a") as file:
                file.write(f"{report.nodeid}\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--progress", metavar="FILE", help="leave out the tests that FILE lists; add those that pass"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.progress:
        file = config.invocation_params.dir / config.option.progress
        file.parent.mkdir(parents=True, exist_ok=True)
        # With -n, the controller receives the reports of all workers.
        config.pluginmanager.register(Progress(file, writes=not hasattr(config, "workerinput")))
