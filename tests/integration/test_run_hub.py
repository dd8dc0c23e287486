"""Kill a hub worker, the hub and an island in turn during a real run. All restart, and the anchors match.

The run does not use TorchFT, as on platforms that have no TorchFT package.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from harness.real_run import LocalRun, local_run, write_config

SYNC_EVERY, PACE_S = 5, 0.2


@dataclass(frozen=True)
class Hubbed:
    """Results of the run: the hub's number of ``workers``, and the processes ``left`` after it ended."""

    run: LocalRun
    workers: int
    code: int
    left: int


@pytest.fixture(scope="module")
def hubbed(tmp_path_factory: pytest.TempPathFactory, corpus: Path) -> Iterator[Hubbed]:
    cwd = tmp_path_factory.mktemp("hubbed")
    # Shadows the installed package in every process of the run.
    (cwd / "torchft.py").write_text('raise ModuleNotFoundError("No module named torchft", name="torchft")\n')
    arguments = (
        *("--transport.kind", "hub", "--training.steps", "150", "--debug.pace_step_seconds", str(PACE_S)),
        *("--semi_sync.fragments", "2", "--semi_sync.overlap", "1", "--semi_sync.codec.wire", "int8"),
        *("--semi_sync.codec.error_feedback", "--hub.save_every", "7", "--hub.workers", "2"),
        *("--ranks", "2,1"),
    )
    with local_run(cwd, write_config(cwd, corpus), *arguments) as run:
        run.until_step(2 * SYNC_EVERY)
        workers = _of(run, "torchtitan_diloco.hub.workers.process")
        workers[0].kill()
        run.until(lambda: "hub started again" in run.output)
        _more(run, 3)
        (hub,) = _of(run, "serve")
        hub.kill()
        _more(run, 3)
        for victim in run.trainers(1):
            victim.kill()
        code = run.end()
        yield Hubbed(run, len(workers), code, len(run.processes()))


def _of(run: LocalRun, word: str) -> list[psutil.Process]:
    """Return the run's processes with this word on their command line."""
    return [process for process in run.processes() if word in process.cmdline()]


def _more(run: LocalRun, slots: int) -> None:
    """Wait until both islands have committed the given number of additional slots."""
    before = len(run.common_digests())
    run.until(lambda: len(run.common_digests()) >= before + slots)


def test_the_run_succeeds(hubbed: Hubbed) -> None:
    assert hubbed.code == 0, hubbed.run.output + hubbed.run.errors
    assert "global parameters match" in hubbed.run.output
    assert hubbed.left == 0


def test_a_hub_that_is_killed_or_loses_a_worker_is_started_again(hubbed: Hubbed) -> None:
    assert hubbed.workers == 2
    assert "hub ended with code 75" in hubbed.run.output and "hub ended with code -9" in hubbed.run.output
    assert hubbed.run.output.count("hub started again") == 2


def test_the_hub_that_ends_with_the_run_has_saved_its_last_versions(hubbed: Hubbed) -> None:
    saved = json.loads((hubbed.run.path / "syncer" / "state.json").read_text())["state"]
    last = {e["fragment"]: e["digest"] for e in hubbed.run.events(0, "round") if e["committed"]}
    assert {i: entry["digest"] for i, entry in enumerate(saved["fragments"])} == last


def test_no_version_has_two_digests(hubbed: Hubbed) -> None:
    digests: dict[tuple[int, int], set[str]] = {}
    for island in (0, 1):
        for event in hubbed.run.events(island, "round"):
            if event["committed"]:
                digests.setdefault((event["fragment"], event["version"]), set()).add(event["digest"])
    assert len(digests) >= 20
    assert {len(found) for found in digests.values()} == {1}


def test_the_killed_island_takes_the_state_from_the_hub_before_its_first_step(hubbed: Hubbed) -> None:
    back = hubbed.run.incarnations(1)[-1]
    # Depending on when the island is admitted, a slot or the guard's comparison precedes its first `inner` event.
    kinds = [
        event["event"]
        for event in back
        if event["event"] not in ("waiting", "account", "checkpoint", "round", "comparison")
    ]
    assert kinds[:4] == ["start", "heal", "join", "inner"]
    heal = next(event for event in back if event["event"] == "heal")
    assert heal["source"] == -1 and heal["bytes"] > 0


def test_uploaded_and_downloaded_bytes_are_counted(hubbed: Hubbed) -> None:
    """Both directions use int8, since the hub re-encodes its result. Transfers interrupted by the hub's death are resent."""
    rounds = [e for e in hubbed.run.events(0, "round") if e["committed"] and e["participants"] == [0, 1]]
    more = [e["bytes_sent"] / e["bytes_received"] for e in rounds if e["bytes_sent"] != e["bytes_received"]]
    assert len(rounds) >= 10 and len(more) <= 4, more
    assert all(e["bytes_received"] > 0 for e in rounds)
