"""`data audit` on the folders of only some sites."""

import json
import shutil
from functools import partial

import pytest

from harness.sites import virtual_network
from tests.helpers.leasing_sites import LeasingFleet
from torchtitan_diloco.cli import dispatch


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    """A folder for each island of a finished run, which island 1 has left early."""
    root = tmp_path_factory.mktemp("sites")
    with virtual_network() as network, pytest.MonkeyPatch.context() as monkeypatch:
        fleet = LeasingFleet(network, root, monkeypatch, 3, 32, sync_every=8, fragments=2, overlap=1)
        first, second, third = (fleet.add(i) for i in range(3))
        assert fleet.run(first.run_job, partial(second.run_job, 14), third.run_job)[1] == "walltime"
    for island in range(3):
        shutil.copytree(root / f"island-{island}", root / f"site-{island}" / f"island-{island}")
    return [str(root / f"site-{island}") for island in range(3)]


def audit(capsys, *folders):
    assert dispatch(["data", "audit", *folders]) == 0
    text = capsys.readouterr().out
    assert dispatch(["data", "audit", *folders, "--json"]) == 0
    return text, json.loads(capsys.readouterr().out)


def test_the_ledger_of_a_site_that_has_left_is_not_presented_as_the_runs(sites, capsys):
    text, report = audit(capsys, sites[1])
    assert (report["partial"], report["missing_islands"]) == (True, [0, 2])
    assert text.startswith("partial audit") and "islands 0, 2" in text and "lost: epoch" not in text
    assert f">={report['epochs'][0]['consumed']} ? 0 ? ? ?" in " ".join(text.split())


def test_a_site_that_has_finished_knows_all_samples_but_not_all_tokens(sites, capsys):
    (whole_text, whole), (text, report) = audit(capsys, *sites), audit(capsys, *sites[:2])
    assert not report["partial"] and report["epochs"] == whole["epochs"]
    assert "these islands:" in text and "the tokens of island 2 are not counted" in text
    assert "all islands:" in whole_text and "not counted" not in whole_text
