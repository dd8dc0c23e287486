"""Islands that come back with other settings than they had."""

from pathlib import Path

import pytest

from tests.golden.turns import Turns
from tests.helpers.constant_step_island import Pacer
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.exchange.memory import MemoryNet


def test_a_state_with_another_number_of_fragments_is_refused_naming_the_setting(tmp_path: Path) -> None:
    """It was called another model's."""

    def island(fragments: int) -> Pacer:
        config = SemiSyncConfig(sync_every=4, fragments=fragments)
        return Pacer(0, Turns(MemoryNet()), tmp_path, config, steps=8)

    before = island(4)
    before.method.join(0)
    with pytest.raises(ValueError, match=r"it has 4 fragments; set semi_sync.fragments back, to 4"):
        island(2).method.restore(*before.method.state())
