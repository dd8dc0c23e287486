"""An island without a hub does not give one outer optimizer's state to a plug-in of another name."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.checkpoint.model_check import check_outer_plugin


def test_another_plugin_is_refused_unless_the_change_is_intended(tmp_path):
    config = RunConfig()
    config.job.dump_folder = str(tmp_path)
    config.checkpoint.enable = True
    config.semi_sync.outer.name = "muon"
    check_outer_plugin(config)
    (folder := Path(island_folder(config), config.checkpoint.folder, "step-4")).mkdir(parents=True)
    files = ModelRecord({}, {"semi_sync": {"outer": {"name": "muon"}}}).write(folder)
    write_marker(folder, CommitMarker(step=4, number=4, files=files, states=()))
    check_outer_plugin(config)
    config.semi_sync.outer.name = "lion"
    with pytest.raises(UserError, match=r'semi_sync\.outer\.name: .*"muon", and not of "lion"'):
        check_outer_plugin(config)
    config.island.amend = True
    check_outer_plugin(config)
