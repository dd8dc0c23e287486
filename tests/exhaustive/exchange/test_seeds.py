"""Every kind of failure reports its seed."""

import multiprocessing
import os
import signal
import time
from collections import Counter
from functools import partial

import pytest

from tests.helpers.seeds import SeedFailed, replayed_by, run_seeds

REPLAY = "DILOCO_SEED={seed} DILOCO_SEEDS=1"


def one(how: str, at: int, seed: int) -> Counter[str]:
    if seed == at:
        if how == "raise":
            raise KeyError("no such thing")
        if how == "exit":
            raise SystemExit(3)
        if how == "die":
            signal.raise_signal(signal.SIGKILL)
        while how == "hang":
            pass
        if how == "wait":
            os.kill(multiprocessing.parent_process().pid, signal.SIGALRM)
            time.sleep(1000)
    return Counter(seeds=1, total=seed)


def test_every_seed_is_done_once():
    assert run_seeds(partial(one, "", -1), range(7, 30), REPLAY) == Counter(seeds=23, total=sum(range(7, 30)))


@pytest.mark.parametrize(
    ("how", "what"),
    [
        ("raise", "KeyError: 'no such thing'"),
        ("exit", "SystemExit: 3"),
        ("die", "the process has died"),
        ("hang", "TimeoutError: not done after 0.5 s"),
    ],
)
def test_a_seed_that_goes_wrong_is_named(how, what):
    with pytest.raises(SeedFailed, match=f"DILOCO_SEED=18 DILOCO_SEEDS=1: {what}"):
        run_seeds(partial(one, how, 18), range(7, 30), REPLAY, seconds=0.5)


def test_an_error_of_one_seed_begins_with_it():
    with (
        pytest.raises(SeedFailed, match=r"^DILOCO_SEED=18: AssertionError: it is 3"),
        replayed_by("DILOCO_SEED=18"),
    ):
        raise AssertionError("it is 3")


def test_a_time_out_of_the_whole_names_the_seeds_under_way():
    def late(*_: object) -> None:
        raise TimeoutError("the test's own")

    before = signal.signal(signal.SIGALRM, late)
    try:
        with pytest.raises(AssertionError, match=r"TimeoutError during .*DILOCO_SEED=18 .*the test's own"):
            run_seeds(partial(one, "wait", 18), range(7, 30), REPLAY)
    finally:
        signal.signal(signal.SIGALRM, before)
