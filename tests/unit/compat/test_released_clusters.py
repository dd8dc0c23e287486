"""A run that a release began on clusters goes on with its own defaults, although its file names none of them."""

import json
import shutil
import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.unit.compat import clusters
from tests.unit.compat.interface import RELEASED, plain, recorded
from tests.unit.compat.test_released_runs import TRAINING_TOLERANCE, assert_contains
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.store.folder import IslandPaths

RUNS = [(release, name) for release in ("b2b770fb", "ab081427") for name in recorded(release, "clusters")]
IN_CI = [("ab081427", "hub-2")]


@pytest.fixture
def expected(release: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Unpack a run, and return the ``clusters.outcome`` of each island when the release resumed it."""
    with zipfile.ZipFile(RELEASED / release / "clusters.zip") as archive:
        archive.extractall(tmp_path, [file for file in archive.namelist() if file.startswith(f"{name}/")])
    monkeypatch.chdir(tmp_path)
    return recorded(release, "clusters")[name]


@pytest.mark.parametrize(
    "release, name",
    [pytest.param(*run, marks=pytest.mark.ci if run in IN_CI else pytest.mark.slow) for run in RUNS],
)
def test_a_run_resumes_from_its_unchanged_file_as_under_its_release(name: str, expected: Any) -> None:
    found = plain(clusters.resume(name))
    digests, recorded_digests = ([island.pop("digests") for island in run] for run in (found, expected))
    assert_contains(found, expected, TRAINING_TOLERANCE)
    assert digests[0] == digests[1]
    if found == expected:  # this processor rounds as the recording one did
        assert digests == recorded_digests


def data_settings(name: str, island: int) -> Any:
    """Return those in the island's last checkpoint, with the digests of its corpora in place of their paths."""
    record = clusters.island_folder(name, island) / "checkpoint/step-32/model_record.json"
    settings = json.loads(record.read_text())["settings"]
    for source in settings["data"]["sources"]:
        del source["path"]
    return settings["data"], [corpus["digest"] for corpus in settings["corpora"].values()]


@pytest.mark.slow
@pytest.mark.parametrize("release, name", RUNS)
def test_a_site_that_has_never_trained_joins_with_the_runs_defaults(name: str, expected: Any) -> None:
    site = clusters.site(name, 1)
    for folder in ("outputs", "corpus", ".torchtitan_diloco"):
        shutil.rmtree(site / folder)
    flags = []
    if name.startswith("lighthouse"):
        flags = ["--debug.pace_step_seconds", "1"]  # a peer does not wait for a joiner, unlike this hub
        # The marks show the island at the path where it was recorded.
        clusters.island_folder(name, 1).mkdir(parents=True)
        (clusters.island_folder(name, 1) / IslandPaths.moved_here).touch()
    clusters.train(name, *flags)
    peer, joiner = plain([clusters.outcome(name, island) for island in (0, 1)])
    last = max(peer["digests"], key=int)
    assert joiner["digests"][last] == peer["digests"][last]
    assert joiner["slots"][last][0] == [0, 1]
    assert joiner["validated"][-1:] == expected[1]["validated"][-1:]
    assert len(joiner["kept"]) == min(4, len(expected[1]["kept"]))  # it has saved four times
    assert data_settings(name, 1) == data_settings(name, 0)
    assert data_settings(name, 1)[1] == [expected[1]["corpus"]]
    assert audit_run([clusters.island_folder(name, island).parent for island in (0, 1)]).problems == []


def test_the_two_editions_were_recorded_with_different_defaults() -> None:
    old, new = (recorded("b2b770fb", "clusters")[f"hub-{edition}"][0] for edition in (1, 2))
    assert [key for key in old if old[key] == new[key]] == ["slots"]


@pytest.mark.usefixtures("expected")
@pytest.mark.parametrize("release, name", [("b2b770fb", "bare-1")])
def test_the_commands_still_change_a_stored_hub_folder(name: str) -> None:
    folder = Path(name, "server")
    tokens = (folder / "tokens.toml").read_text()
    for file in folder.iterdir():
        file.chmod(0o700)  # the archive has no modes
    assert dispatch(["hub", "add", str(folder), "--island", "2"]) == 0
    assert dispatch(["hub", "renew", str(folder)]) == 0
    assert (folder / "tokens.toml").read_text().startswith(tokens)
    assert (folder / "sites/island-2/ca.pem").read_text() == (clusters.site(name, 0) / "ca.pem").read_text()
