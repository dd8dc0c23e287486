"""Islands that start together begin at the same step, in whatever order they reach the hub."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.helpers.hub_requests import Clock, Talker, a_hub, a_run, commit, spec_of
from torchtitan_diloco.hub.storage.store import FileStore

Restart = Callable[..., list[Talker]]


@pytest.fixture
def restart(tmp_path: Path) -> Iterator[Restart]:
    """Stops a run at step 4 and returns its islands, not yet joined, a minute after the hub has restarted."""
    stores = []

    def restart(together: bool, **settings: object) -> list[Talker]:
        with closing(FileStore(tmp_path, 1)) as store:
            hub = a_hub(store=store)
            before = a_run(hub, **settings)
            commit(hub, before, 0)
            commit(hub, before, 1)
            hub.finish()
        clock = Clock()
        stores.append(FileStore(tmp_path, 1))
        hub = a_hub(clock, stores[-1], resume_together=together)
        clock.t += 60
        islands = [Talker(hub, i, "b") for i in range(2)]
        for island, old in zip(islands, before, strict=True):
            island.state = old.state
        return islands

    yield restart
    for store in stores:
        store.close()


def test_the_second_island_loses_no_step(restart: Restart) -> None:
    first, second = restart(True)
    assert second.join()["status"] == "wait"
    first.enter()
    assert first.hub.offer_state(first.member)["present"] == [0, 1]
    assert first.beat(step=6) == {"member": True, "settling": False, "lr_scales": {}}
    assert first.say(2)["islands"] == [1]
    assert second.join()["step"] == 4
    assert second.hub.admit(second.member, 2) == {"step": 4, "present": [0, 1], "late": False}


def test_separate_jobs_resume_without_each_other(restart: Restart) -> None:
    first, _ = restart(False)
    first.enter()
    commit(first.hub, [first], 2)
    assert first.outcome(2)["participants"] == (0,)


def test_the_bootstrap_rule_ends_the_wait(restart: Restart) -> None:
    settings = {"semi_sync.found": "any"}
    first, _ = restart(True, **settings)
    assert first.join(**settings)["status"] == "wait"
    assert first.hello(spec_of(**settings), overdue=True)["status"] == "take"


def test_a_finished_run_waits_for_nobody(restart: Restart) -> None:
    settings = {"training.steps": 2}
    first, _ = restart(True, **settings)
    assert first.join(**settings)["status"] == "take"


def test_an_initial_member_with_a_slow_download_starts_at_step_zero() -> None:
    hub = a_hub()
    fast, slow = Talker(hub, 0), Talker(hub, 1)
    slow.join()
    fast.enter()
    fast.beat(step=2)
    assert slow.join()["step"] == 0
    assert hub.admit(slow.member, 0)["step"] == 0
