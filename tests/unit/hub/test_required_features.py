"""A hub, worker or island that lacks a feature of the run is refused with its name and version. Nothing is lost."""

import json
import threading
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from harness.hub_islands import RUN, fragments_of, settings_of
from harness.threaded_run import serving
from tests.helpers.features import example_feature, island_at, state_files, store_run
from tests.helpers.hub_secrets import SECRET, private
from tests.unit.compat.interface import RELEASED
from tests.unit.compat.test_released_runs import plugin  # noqa: F401 - a fixture
from torchtitan_diloco import __version__
from torchtitan_diloco.config.schema.outer import CodecConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.workers import service
from torchtitan_diloco.hub.workers.process import PoolConfig, WorkerEndpoint, WorkerServer
from torchtitan_diloco.net import hub_messages
from torchtitan_diloco.net.hub_messages import REQUIRES, RunSpec
from torchtitan_diloco.outer.features import FEATURES, Feature, markers, required_by, upgrade_message

UPGRADE = r"the run uses the feature example; upgrade torchtitan-diloco to 0\.5\.0 or newer on "


@pytest.fixture(autouse=True)
def feature() -> Iterator[None]:
    with example_feature():
        yield


def hub_without_features() -> Any:
    return mock.patch.object(hub_messages, "FEATURES", {})


def spec_with(codec: CodecConfig | None = None, **more: Any) -> RunSpec:
    settings = settings_of(1, codec or CodecConfig(), 8) | {"example": True, **more}
    return RunSpec.of(RUN, settings, fragments_of((10, 20)), False)


STORED_RUNS = sorted(path for path in RELEASED.glob("*/*.zip") if path.name != "starting.zip")


@pytest.mark.parametrize("path", STORED_RUNS, ids=lambda p: f"{p.parent.name}/{p.name}")
@pytest.mark.usefixtures("plugin")
def test_a_released_spec_is_written_with_the_same_bytes(path: Path) -> None:
    with zipfile.ZipFile(path) as archive:
        names = [name for name in archive.namelist() if name.endswith("syncer/state.json")]
        specs = [json.loads(archive.read(name))["terms"] for name in names]
    assert specs
    assert json.dumps([RunSpec.from_json(spec).to_json() for spec in specs]) == json.dumps(specs)


def test_the_wrapper_lists_the_features_and_holds_the_earlier_wrappers() -> None:
    spec = spec_with(CodecConfig(wire="int8", result="exact"), **{"training.tokens": 1000})
    data = json.loads(json.dumps(spec.to_json()))
    assert data[REQUIRES] == {
        "features": [{"name": "example", "version": "0.5.0"}],
        "budgeted": {"with_result_encoding": {"sizes": [10, 20]}},
    }
    assert RunSpec.from_json(data) == spec


def test_an_unknown_feature_is_named_even_if_the_rest_cannot_be_parsed() -> None:
    with pytest.raises(UserError, match=r"feature later; upgrade torchtitan-diloco to 0\.9\.0"):
        RunSpec.from_json({REQUIRES: {"features": [{"name": "later", "version": "0.9.0", "more": 1}]}})


@pytest.mark.parametrize(
    "wrapper",
    [None, [], {}, {"features": "example"}, {"features": [{"name": "a"}]}, {"features": []},
     {"features": [{"name": "a", "version": "new"}]}, {"features": [{"name": "\x1b[2J", "version": "0.5.0"}]}],
)  # fmt: skip
def test_a_malformed_wrapper_is_a_value_error(wrapper: Any) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        RunSpec.from_json(spec_with().to_json() | {REQUIRES: wrapper})


def test_an_older_spec_with_the_same_settings_does_not_gain_the_feature() -> None:
    spec = spec_with()
    older = RunSpec.from_json(replace(spec, features=()).to_json())
    assert REQUIRES not in older.to_json()
    assert "the feature example, for which every island needs torchtitan-diloco 0.5.0" in older.disagreement(
        spec
    )


def test_several_features_need_the_newest_of_their_versions() -> None:
    FEATURES["later"] = Feature("0.10.0", lambda settings: True)
    assert upgrade_message(required_by({"example": True}), "here") == (
        "the run uses the features example, later; upgrade torchtitan-diloco to 0.10.0 or newer here"
    )


def test_the_settings_that_peers_compare_keep_their_wording() -> None:
    key = "the feature example, for which every island needs torchtitan-diloco 0.5.0 or newer"
    assert (markers({"example": True}), markers({})) == ({key: True}, {})


@pytest.mark.parametrize("kind", ["hub", "spool"])
def test_a_hub_refuses_an_unknown_feature_and_serves_other_runs(kind: str, tmp_path: Path) -> None:
    with hub_without_features(), serving(None, spools=[tmp_path]) as hub:
        place = hub.url if kind == "hub" else tmp_path
        with pytest.raises(UserError, match=f"{UPGRADE}the hub.*{__version__}"), island_at(place) as island:
            island.join()
        with island_at(hub.url, uses_feature=False, incarnation="b") as island:
            island.join()
            island.run(1)
    assert island.statuses == [(0, "committed")]


def test_a_downgraded_hub_refuses_its_state_and_an_upgraded_one_resumes(tmp_path: Path) -> None:
    stored = store_run(tmp_path)
    refusal = pytest.raises(UserError, match=f"state.json is from a newer version: {UPGRADE}the hub")
    with hub_without_features(), refusal, serving(tmp_path):
        pass
    assert state_files(tmp_path) == stored
    with serving(tmp_path) as hub, island_at(hub.url, incarnation="b") as island:
        island.join()
    assert island.state.slot == 2


@pytest.mark.parametrize("amend", [False, True])
def test_an_island_without_the_feature_cannot_join_or_amend(amend: bool, tmp_path: Path) -> None:
    stored = store_run(tmp_path)
    with serving(tmp_path) as hub, island_at(hub.url, uses_feature=False, incarnation="b") as island:
        island.transport._session._amend = amend
        with pytest.raises(UserError, match=f"{UPGRADE}this island"):
            island.join()
    assert (
        json.loads((tmp_path / "state.json").read_text())["terms"]
        == json.loads(stored[tmp_path / "state.json"])["terms"]
    )


def test_a_stopped_run_gains_a_feature_by_an_amendment(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(hub_messages, "CHANGEABLE", (*hub_messages.CHANGEABLE, "example"))
    store_run(tmp_path, uses_feature=False)
    with serving(tmp_path) as hub, island_at(hub.url, incarnation="b") as island:
        island.transport._session._amend = True
        island.join()
    assert island.state.slot == 2
    assert REQUIRES in json.loads((tmp_path / "state.json").read_text())["terms"]


def test_a_worker_must_have_the_feature(tmp_path: Path) -> None:
    worker = WorkerServer(WorkerEndpoint("127.0.0.1", 0, RUN, str(tmp_path / "parts")), SECRET)
    (thread := threading.Thread(target=worker.run, daemon=True)).start()
    pool = PoolConfig(urls=[worker.url], secret=private(tmp_path / "secret", SECRET))
    old_worker, refusal = mock.patch.object(service, "FEATURES", {}), f"{UPGRADE}the worker {worker.url}"
    try:
        with old_worker, serving(tmp_path / "hub", pool=pool) as hub, island_at(hub.url) as island:  # noqa: SIM117
            with pytest.raises(UserError, match=refusal):
                island.join()
        with serving(tmp_path / "hub", pool=pool) as hub, island_at(hub.url, incarnation="b") as island:
            island.join()
            island.run(2)
        assert island.statuses == [(0, "committed"), (1, "committed")]
        with old_worker, pytest.raises(UserError, match=refusal), serving(tmp_path / "hub", pool=pool):
            pass
    finally:
        worker.stop()
        thread.join()
