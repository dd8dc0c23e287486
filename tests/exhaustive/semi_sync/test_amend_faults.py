"""A change of settings while something goes wrong: all islands have it from the same slot on, or none has it yet."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.exhaustive.exchange.simulation import KINDS, single_fault
from tests.helpers.amended_run import STEPS, AmendedRun
from torchtitan_diloco.config.schema.diloco import OuterConfig, SemiSyncConfig
from torchtitan_diloco.exchange.memory import Boundary, Delivery

CONFIG = SemiSyncConfig(sync_every=10, num_islands=2, outer=OuterConfig(lr=0.7, momentum=0.9))
ADOPTED = 2
"""The slot whose headers ask for it first."""


def changed(folder: Path, config: SemiSyncConfig, script=None) -> AmendedRun:
    run = AmendedRun(folder, config, script=script)
    run.train(ADOPTED * 10 // config.fragments + 1)
    run.ask(config.num_islands - 1, every=8, lr=0.3)  # more than any overlap here
    run.train(STEPS)
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [CONFIG, replace(CONFIG, num_islands=3, fragments=2, overlap=7)],
    ids=["2 islands", "3 streaming"],
)
def test_one_fault_at_every_message_about_the_slots_that_change_it(
    config: SemiSyncConfig, tmp_path: Path
) -> None:
    """Of each kind, in turns: a slot has several messages of each sort."""
    seen: list[Boundary] = []
    changed(tmp_path / "calm", config, lambda boundary: seen.append(boundary) or Delivery())
    about = [b.number for b in seen if ADOPTED <= b.slot <= ADOPTED + config.fragments]
    assert len(about) >= 12
    for i, number in enumerate(about[:: config.num_islands - 1 + config.fragments - 1]):
        run = changed(tmp_path / str(number), config, single_fault(number, KINDS[i % len(KINDS)]))
        first = run.islands[0].method.outer
        assert first is not None
        (amendment,) = first.amendments
        assert ADOPTED + config.fragments <= amendment.slot <= ADOPTED + 2 * config.fragments + 1
        for island in run.islands:
            method = island.method
            assert method.outer is not None and method.complete() and island.step == STEPS
            assert method.outer.describe() == first.describe()
            assert method.loop.clock == run.islands[
                0
            ].method.loop.clock and method.loop.live_config.agreed == (amendment,)
