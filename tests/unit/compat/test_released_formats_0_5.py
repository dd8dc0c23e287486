"""The stored formats that came after 9c3d9bf2 read as they did, and their runs resume."""

import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.unit.compat import formats_0_5
from tests.unit.compat.interface import RELEASED, RELEASES, is_before_1_0, newest_is_quick, plain, recorded
from tests.unit.compat.test_released_runs import TRAINING_TOLERANCE, assert_contains
from torchtitan_diloco.errors import UserError


@pytest.fixture(autouse=True, params=newest_is_quick(RELEASES[4:]))
def values(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    for name in ("stored.zip", "formats_0_4.zip", "formats_0_5.zip"):
        with zipfile.ZipFile(RELEASED / request.param / name) as archive:
            archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    return recorded(request.param, "values")


@pytest.mark.parametrize("name", formats_0_5.READERS)
def test_stored_files_read_as_they_did(name: str, values: Any) -> None:
    assert values[name]
    assert_contains(plain(formats_0_5.READERS[name]()), values[name])


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize("name", formats_0_5.RUNS)
def test_a_stored_run_resumes_with_the_same_losses_and_rates(name: str, values: Any) -> None:
    result = plain(formats_0_5.resume(name))
    expected = values["resume_runs_of_0_5"][name]
    assert min(map(int, result["losses"])) == formats_0_5.STOP + 1
    assert_contains(result, expected, TRAINING_TOLERANCE)
    assert_contains(result["rates"], expected["rates"])


@pytest.mark.parametrize("source", formats_0_5.SOURCES)
def test_a_stored_file_list_names_a_missing_file(source: str) -> None:
    Path("token-files/part-1.npy").unlink()
    with pytest.raises(UserError, match=r"lacks.*part-1\.npy"):
        formats_0_5.digest(source)


def test_the_record_has_the_optional_fields(values: Any, request: pytest.FixtureRequest) -> None:
    assert values["checkpoints_of_0_5"]["rebased"][0]["own"]["sent"]["slots"]
    resumed = values["resume_runs_of_0_5"]
    assert resumed["inherited"]["rates"]["20"] == resumed["listed"]["rates"]["20"] / 2
    with_bos = [each["documents_begin_with_bos"] for each in values["recorded_framing"].values()]
    assert with_bos == [is_before_1_0(request.node.callspec.params["values"]), False]
    assert values["wait_for_the_hub"]["starts"]["hub_waits"] == 7
    assert {"proven", "raised", "usual_rise"} <= values["checkpoints_with_features"]["probation"][0]["own"][
        "guard"
    ].keys()
    assert values["reported_hub_state"]["watches"]
