"""A hub or a worker that lacks the run's outer optimizer names the package to install."""

import json
import sys
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
import torch

from harness import hub_islands
from harness.hub_islands import RUN, fragments_of, settings_of
from harness.threaded_run import serving
from tests.helpers.lone_island import island_at, state_files
from tests.helpers.plugins import FILES, scratch_packages
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.storage.store import FileStore, Snapshot
from torchtitan_diloco.hub.workers.pool import WorkerPool
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer import registry
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.registry import OUTER
from torchtitan_diloco.outer.state import OuterState

MUON = {OUTER: "muon", "semi_sync.outer.options.ns_steps": 2}
INSTALL = r'the run uses the outer optimizer "muon", .*; install the package muon-plugin on the '


@pytest.fixture(autouse=True)
def spec(tmp_path: Path):
    with scratch_packages(tmp_path / "packages") as install:
        install(OUTER, "muon", FILES["outer_muon.py"])
        with mock.patch.object(hub_islands, "settings_of", lambda *given: settings_of(*given) | MUON):
            yield RunSpec.of(RUN, settings_of(1, CodecConfig(), 8) | MUON, fragments_of((10,)), False)


def require_without_plugins(spec: RunSpec, available: object, where: str) -> None:
    """Stand in for a hub's check. Its islands are in the same process, and have the plug-in."""
    registry.require_outer_optimizer(spec.outer_name, spec.package, (), where)


def test_a_hub_without_it_refuses_islands_and_keeps_its_state(tmp_path: Path) -> None:
    without = mock.patch.object(RunSpec, "require_plugin", require_without_plugins)
    with serving(tmp_path / "hub") as hub:
        with without, island_at(hub.url) as island, pytest.raises(UserError, match=f"{INSTALL}hub"):
            island.join()
        with island_at(hub.url, incarnation="b") as island:
            island.join()
    stored = state_files(tmp_path / "hub")
    with without, pytest.raises(UserError, match=f"needs a plug-in: {INSTALL}hub"), serving(tmp_path / "hub"):
        pass
    assert state_files(tmp_path / "hub") == stored


@pytest.mark.parametrize(
    "old, new",
    [
        ("from dataclasses", "from absent"),
        ("ns_steps", "iterations"),
        ('["momentum"]', '["momentum", "more"]'),
    ],
    ids=["import", "options", "state"],
)
def test_a_hub_with_another_version_of_it_does_not_call_its_state_damaged(
    tmp_path: Path, spec: RunSpec, old: str, new: str
) -> None:
    store = FileStore(tmp_path / "hub")
    state = OuterState.found(spec.fragments(), spec.optimizer(), [torch.zeros(10)])
    state.commit(0, 0, state.outer_step(0, 0)(Merged.of(torch.ones(10))), [0], 1, {}, {})
    store.save(Snapshot(spec, state))
    store.close()
    (tmp_path / "packages/muon/muon_plugin.py").write_text(FILES["outer_muon.py"].replace(old, new))
    del sys.modules["muon_plugin"]
    registry._added[OUTER].remove("muon")  # as in a new process
    with (
        closing(FileStore(tmp_path / "hub")) as store,
        pytest.raises(UserError, match="needs a plug-in") as raised,
    ):
        store.load()
    assert "move it away" not in str(raised.value)


def test_a_worker_without_it_is_named(spec: RunSpec) -> None:
    with pytest.raises(UserError, match=f"{INSTALL}worker there"):
        WorkerPool([mock.Mock(plugins=[], url="there")]).merger(spec)


def test_the_spec_carries_the_options(spec: RunSpec) -> None:
    data = json.loads(json.dumps(spec.to_json()))
    assert RunSpec.from_json(data).optimizer().options == {"ns_steps": 2}
    data["settings"]["semi_sync.outer.options.ns_steps"] = 3
    assert spec.disagreement(RunSpec.from_json(data)).endswith("options.ns_steps: 3 here, 2 in the run")
