"""Divide seeds among the tiers, run many in two processes, and report the seed with any kind of failure."""

import multiprocessing
import os
import signal
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

import pytest

SEED = int(os.environ.get("DILOCO_SEED", "0"))
"""First seed of all randomized tests. DILOCO_SEED=random draws a new one (see conftest.py)."""

One = Callable[[int], Counter[str] | None]
"""Runs one seed and optionally returns counts."""


def _ranges(**counts: int) -> Iterator[tuple[str, range]]:
    counts["ci"], first = int(os.environ.get("DILOCO_SEEDS", counts["ci"])), SEED
    for tier, count in counts.items():
        yield tier, range(first, first := first + count)


def seed_ranges(*, ci: int, slow: int, release: int, sweep: int) -> list[Any]:
    """Return one range of seeds per tier, as parameters. The ranges follow each other from ``SEED``.

    DILOCO_SEEDS replaces the count ``ci``.
    """
    return [
        pytest.param(
            seeds, id=tier, marks=[getattr(pytest.mark, tier), pytest.mark.timeout(600 + 5 * len(seeds))]
        )
        for tier, seeds in _ranges(ci=ci, slow=slow, release=release, sweep=sweep)
    ]


def single_seeds(*, ci: int, slow: int, release: int, sweep: int) -> list[Any]:
    """As ``seed_ranges``, with a parameter for each seed."""
    ranges = _ranges(ci=ci, slow=slow, release=release, sweep=sweep)
    return [pytest.param(seed, marks=getattr(pytest.mark, tier)) for tier, seeds in ranges for seed in seeds]


def run_seeds(
    one: One, seeds: range, replay: str, *, seconds: float = 60.0, workers: int = 2
) -> Counter[str]:
    """Call ``one`` (a module-level function or a partial of one) for every seed and return the summed counts.

    ``replay`` is the command to reproduce a failure, with a {seed} placeholder. Raises AssertionError naming the seed if
    a call raises, exits its process or takes longer than ``seconds``.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torchtitan_diloco.semi_sync"])  # imports torch once for all calls
    under_way = context.Array("q", [seeds.start] * workers, lock=False)
    ends: list[Connection] = []
    processes: list[BaseProcess] = []
    try:
        for worker in range(min(workers, len(seeds))):
            mine, its = context.Pipe(duplex=False)
            arguments = (one, seeds[worker::workers], seconds, under_way, worker, its)
            processes.append(context.Process(target=work, args=arguments, daemon=True))
            processes[-1].start()
            its.close()
            ends.append(mine)
        return collect(ends, under_way, replay)
    except BaseException as error:
        if isinstance(error, SeedFailed):
            raise
        # On a test timeout or an interrupt, any of these seeds may be the cause.
        names = ", ".join(replay.format(seed=seed) for seed in under_way)
        raise AssertionError(f"{type(error).__name__} during {names}: {error}") from error
    finally:
        for process in processes:
            process.kill()
            process.join()


class SeedFailed(AssertionError):
    """A failure attributed to one seed."""


@contextmanager
def replayed_by(words: str) -> Iterator[None]:
    """Prefix any failure, including a timeout, with the replay command, since often only the first line is kept."""
    try:
        yield
    except (Exception, pytest.fail.Exception) as error:
        raise SeedFailed(f"{words}: {type(error).__name__}: {error}") from error


def collect(ends: list[Connection], under_way: Sequence[int], replay: str) -> Counter[str]:
    total: Counter[str] = Counter()
    open_ends: list[Any] = list(ends)
    while open_ends:
        for end in wait(open_ends):
            assert isinstance(end, Connection)
            worker = ends.index(end)
            try:
                counted, failure = end.recv()
            except EOFError:
                counted, failure = Counter(), "the process has died"
            if failure is not None:
                raise SeedFailed(f"{replay.format(seed=under_way[worker])}: {failure}")
            total += counted
            open_ends.remove(end)
    return total


def work(
    one: One, seeds: Sequence[int], seconds: float, under_way: Any, worker: int, answer: Connection
) -> None:
    def late(*_: object) -> None:
        raise TimeoutError(f"not done after {seconds:g} s")

    signal.signal(signal.SIGALRM, late)
    parent = multiprocessing.parent_process()
    assert parent is not None
    total: Counter[str] = Counter()
    for seed in seeds:
        if not parent.is_alive():
            return  # the parent was killed and could not stop this process
        under_way[worker] = seed
        signal.setitimer(signal.ITIMER_REAL, seconds)
        try:
            total += one(seed) or Counter()
        except BaseException as error:  # noqa: BLE001 - even SystemExit is a failure here
            text = "".join(traceback.format_exception(error))
            answer.send((total, f"{type(error).__name__}: {error}\n\n{text}"))
            return
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    answer.send((total, None))
