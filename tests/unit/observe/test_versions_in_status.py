"""`status` shows each island's and the hub's version, and never gives a number that it does not know."""

import json
import shutil
import tomllib
import zipfile
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest

from tests.unit.compat import scenario
from tests.unit.compat.interface import RELEASED, RELEASES
from torchtitan_diloco import __version__
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.observe.summary.model import UNVERSIONED

ROOT = Path(__file__).parents[3]


@pytest.fixture
def status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    """Return a function that gives the hub's and the islands' versions, after checking that the text shows them."""
    monkeypatch.chdir(tmp_path)

    def versions(*sources: Any) -> tuple[str | None, list[str | None]]:
        capsys.readouterr()
        assert dispatch(["status", *map(str, sources), "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        assert dispatch(["status", *map(str, sources), "--details"]) == 0
        table, _, notes = capsys.readouterr().out.rpartition("\n\n")
        headline = notes.splitlines()[0]
        hub, islands = found["hub_version"], [row["version"] for row in found["islands"]]
        assert f"hub version {hub}" in headline if hub else "hub" not in headline
        assert all(version in table for version in islands if version) and "0.1.0" not in table
        return hub, islands

    return versions


def unpack(release: str) -> None:
    with zipfile.ZipFile(RELEASED / release / "stored.zip") as archive:
        archive.extractall()


def test_the_changelog_begins_with_the_one_version_number() -> None:
    assert "version" not in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split()[0] == __version__


@pytest.mark.parametrize("release", RELEASES[:3])
def test_a_folder_of_an_unversioned_release_shows_no_exact_version(release: str, status: Any) -> None:
    unpack(release)
    assert status(scenario.RUN) == (UNVERSIONED if release == "20a7717" else None, [UNVERSIONED])


@pytest.mark.ci
def test_an_upgraded_run_shows_the_new_versions_from_every_source(status: Any) -> None:
    unpack("20a7717")
    shutil.copytree(scenario.ISLAND, "site/island-1")
    run_id = json.loads((scenario.RUN / "run.json").read_text())["run_id"]
    with scenario.hub(run_id, scenario.RUN / "syncer") as url:
        flags = f"--transport.urls {url} --training.steps 12 --island.amend"
        scenario.train(scenario.RUN / "config.toml", run_id, *flags.split())
        assert status(url) == (__version__, [__version__])
        routed = httpx.get(f"{url}/status", trust_env=False).json()
        assert (routed["hub_version"], routed["islands"][0]["version"]) == (__version__, __version__)
    assert status(scenario.RUN) == status(scenario.RUN / "syncer") == (__version__, [__version__])
    assert status("site", scenario.RUN) == (__version__, [__version__, UNVERSIONED])


def test_a_report_that_an_old_hub_stored_has_no_version(status: Any) -> None:
    """Such a hub drops the field, so the island may be a new one."""
    unpack("20a7717")
    assert status(scenario.RUN / "syncer") == (UNVERSIONED, [None])
    assert status(scenario.RUN / "syncer", scenario.RUN) == (UNVERSIONED, [UNVERSIONED])


@pytest.mark.parametrize(
    "status, words",
    [
        ({"run": "run", "islands": []}, "the hub runs 0.9.0 or older.*upgrade the hub"),
        ({"run": "run", "hub_version": "9.0.0", "protocol": 99}, "the hub runs 9.0.0.*upgrade this machine"),
        ({"other": "server"}, "give the address of a hub"),
    ],
)
def test_reports_of_another_form_name_the_side_to_upgrade(status: dict[str, Any], words: str) -> None:
    answers = {"/status": httpx.Response(200, json=status), "/reports": httpx.Response(404)}
    with mock.patch.object(RemoteRun, "_get", side_effect=answers.get), pytest.raises(UserError, match=words):
        RemoteRun("http://127.0.0.1:1").read()
