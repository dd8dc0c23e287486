"""The stored formats that came after 20a7717 read as they did, and their runs resume."""

import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.unit.compat import formats_0_4
from tests.unit.compat.interface import RELEASED, RELEASES, newest_is_quick, plain, recorded
from tests.unit.compat.test_released_runs import TRAINING_TOLERANCE, assert_contains, plugin  # noqa: F401

pytestmark = pytest.mark.usefixtures("plugin")


@pytest.fixture(autouse=True, params=newest_is_quick(RELEASES[3:]))
def values(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    for name in ("stored.zip", "formats_0_4.zip"):
        with zipfile.ZipFile(RELEASED / request.param / name) as archive:
            archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    return recorded(request.param, "values")


@pytest.mark.parametrize("name", formats_0_4.READERS)
def test_stored_files_read_as_they_did(name: str, values: Any) -> None:
    assert values[name]
    assert_contains(plain(formats_0_4.READERS[name]()), values[name])


@pytest.mark.ci
@pytest.mark.parametrize("name", formats_0_4.RESUMES)
def test_a_stored_run_resumes_with_the_same_losses_and_rates(name: str, values: Any) -> None:
    result = plain(formats_0_4.RESUMES[name]())
    assert_contains(result, values[name], TRAINING_TOLERANCE)
    assert_contains(result["rates"], values[name]["rates"])


def test_the_record_has_the_states_that_depended_on_timing(values: Any) -> None:
    assert any("discounts" in record for _, record, _ in values["discounted_slots"].values())
    assert {"wait", "train"} <= {line["kind"] for line in values["budgeted_tape"]["lines"]}
    assert values["resume_amended"]["rates"]["11"] == values["resume_with_outer_plugin"]["rates"]["11"] / 2
    own = values["checkpoints_with_features"]["probation"][0]["own"]
    assert own["rewarm"] and own["guard"]["probation"] and own["guard"]["withheld"]
