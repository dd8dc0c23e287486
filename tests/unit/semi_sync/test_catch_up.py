"""An island that rejoins with a current checkpoint repeats or skips its lost steps."""

from pathlib import Path

import pytest

from tests.helpers.restored_islands import Learner, network
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.semi_sync.entry import plan


@pytest.mark.parametrize(
    "longest_s, others, steps",
    [
        (0.0, 6, [1, 2, 8, 9, 10]),  # while it made two, they have made six, and are at the seventh
        (0.0, 99, [1, 2]),  # they wait for it in the slot
        (0.0, 1, list(range(1, 11))),
        (1e9, 6, list(range(1, 11))),
    ],
)
def test_it_continues_beside_the_others_where_they_would_wait_long_for_what_it_makes_again(
    longest_s: float, others: int, steps: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plan, "LAG_S", longest_s)
    turns = network()
    learner = Learner(0, tmp_path, turns, config=SemiSyncConfig(sync_every=10, num_islands=1))
    learner.join()
    method = learner.method
    assert method.loop.session.transport is not None
    monkeypatch.setattr(method.loop.session.transport, "reached", lambda: others, raising=False)
    method.run_entry.catch_up.late, method.run_entry.catch_up.stepped = True, None
    learner.train(10)
    assert learner.steps == steps
    assert not method.run_entry.catch_up.late
