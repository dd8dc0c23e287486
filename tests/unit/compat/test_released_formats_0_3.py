"""The stored formats that came after 0724af7 read as they did, and their runs resume."""

import zipfile
from pathlib import Path
from typing import Any

import pytest

from tests.unit.compat import formats_0_3
from tests.unit.compat.interface import RELEASED, RELEASES, newest_is_quick, plain, recorded
from tests.unit.compat.test_released_runs import TRAINING_TOLERANCE, assert_contains
from torchtitan_diloco.store.migrations.settings import migrate_terms


@pytest.fixture(autouse=True, params=newest_is_quick(RELEASES[2:]))
def values(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    for file in (RELEASED / request.param).glob("*.zip"):
        with zipfile.ZipFile(file) as archive:
            archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    return recorded(request.param, "values")


@pytest.mark.sample(3)
@pytest.mark.parametrize("name", formats_0_3.READERS)
def test_stored_files_read_as_they_did(name: str, values: Any) -> None:
    assert values[name]
    if name == "stored_milestones":
        for read in values[name].values():
            if len(read) > 2:  # a hub's, whose third value is the run spec
                read[2] = migrate_terms(read[2]) if "package" not in read[2] else read[2]
    assert_contains(plain(formats_0_3.READERS[name]()), values[name])


@pytest.mark.ci
@pytest.mark.parametrize("name", ["resume_leased", "resume_sparse"])
def test_a_stored_run_resumes_with_the_same_losses(name: str, values: Any) -> None:
    assert_contains(plain(getattr(formats_0_3, name)()), values[name], TRAINING_TOLERANCE)
