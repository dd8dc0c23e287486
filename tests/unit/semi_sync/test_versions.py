"""Islands that run different versions of the program, or come back with other settings than they had."""

from pathlib import Path

import pytest

from tests.golden.turns import Turns, TurnsTransport
from tests.helpers.constant_step_island import Pacer
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.exchange.memory import MemoryNet
from torchtitan_diloco.exchange.transport import Hello, Joined
from torchtitan_diloco.outer.amendments import differences
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync import session


def test_versions_that_would_compute_other_bits_differ_in_a_setting_that_reports_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each island merges and steps for itself; the run would end at its first slot, with two digests."""
    hellos = []

    class Listening(TurnsTransport):
        def join(self, hello: Hello, state: OuterState) -> Joined:
            hellos.append(hello)
            return super().join(hello, state)

    turns = Turns(MemoryNet())
    for number, arithmetic in enumerate((1, 1, 2)):
        monkeypatch.setattr(session, "ARITHMETIC", arithmetic)
        config = SemiSyncConfig(sync_every=2, num_islands=3)
        Pacer(number, turns, tmp_path, config, steps=8, transport=Listening).method.join(0)
    same, other = (differences(hellos[0].settings, hello.settings, ()) for hello in hellos[1:])
    assert not same
    assert other == ["the arithmetic of slots, which torchtitan-diloco's version decides"]


def test_a_state_with_another_number_of_fragments_is_refused_naming_the_setting(tmp_path: Path) -> None:
    """It was called another model's."""

    def island(fragments: int) -> Pacer:
        config = SemiSyncConfig(sync_every=4, fragments=fragments)
        return Pacer(0, Turns(MemoryNet()), tmp_path, config, steps=8)

    before = island(4)
    before.method.join(0)
    with pytest.raises(ValueError, match=r"it has 4 fragments; set semi_sync.fragments back, to 4"):
        island(2).method.restore(*before.method.state())
