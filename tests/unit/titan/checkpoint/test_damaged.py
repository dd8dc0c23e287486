"""The newest intact checkpoint is loaded; damaged ones are reported and left in place."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from tests.helpers.checkpointed_island import steps_trained, train
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import UNFINISHED, StepPaths
from torchtitan_diloco.store.outer_state import OuterParts, write_outer
from torchtitan_diloco.titan.checkpoint.saving import Ranks
from torchtitan_diloco.titan.checkpoint.selection import Choice, choose_checkpoint


def truncate(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.truncate(file.stat().st_size // 2)


def flip(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


DAMAGE: dict[str, tuple[Callable[[Path], object], str]] = {
    "no metadata": (lambda step: (step / ".metadata").unlink(), ".metadata is missing"),
    "a shard truncated": (lambda step: truncate(step / "__0_0.distcp"), "__0_0.distcp has "),
    "a shard missing": (lambda step: (step / "__0_0.distcp").unlink(), "__0_0.distcp is missing"),
    "one bit of a shard": (lambda step: flip(step / "__0_0.distcp"), "__0_0.distcp does not match its hash"),
    "the anchor truncated": (
        lambda step: truncate(step / "anchor.0.safetensors"),
        "anchor.0.safetensors has ",
    ),
    "no seal": (
        lambda step: (step / StepPaths.commit_marker).unlink(),
        f"it has no {StepPaths.commit_marker}, which is written last",
    ),
    "a torn seal": (
        lambda step: truncate(step / StepPaths.commit_marker),
        f"its {StepPaths.commit_marker} is damaged",
    ),
    "another seal": (
        lambda step: flip(step / StepPaths.commit_marker),
        f"its {StepPaths.commit_marker} is damaged",
    ),
}


@pytest.fixture(scope="module")
def island(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of an island that has saved steps 4, 8 and 12."""
    folder = tmp_path_factory.mktemp("island")
    train(folder, 12)
    return folder


@pytest.fixture
def saved(island: Path, tmp_path: Path) -> Path:
    """Its checkpoints, to be damaged."""
    return Path(shutil.copytree(island / "checkpoint", tmp_path / "checkpoint"))


def chosen(folder: Path, load_step: int = -1, required: bool = False) -> Choice:
    asked = {"load_step": load_step, "exclude_from_loading": []}
    return choose_checkpoint(folder, asked, required, Ranks(), delete=shutil.rmtree)


def test_the_newest_is_taken(saved: Path) -> None:
    choice = chosen(saved)
    assert choice.seal is not None and choice.seal.step == 12 and not choice.excludes


@pytest.mark.parametrize("damage", DAMAGE)
def test_the_newest_complete_one_is_taken_and_the_bad_one_named_and_kept(
    damage: str, saved: Path, caplog: pytest.LogCaptureFixture
) -> None:
    do, says = DAMAGE[damage]
    do(saved / "step-12")
    left = sorted(path.name for path in (saved / "step-12").iterdir())
    choice = chosen(saved)
    assert choice.seal is not None and choice.seal.step == 8
    (warning,) = caplog.messages
    assert warning.startswith(f"checkpoint.folder: {saved}/step-12 is not used, and left as it is: {says}")
    assert sorted(path.name for path in (saved / "step-12").iterdir()) == left


def test_training_never_silently_starts_from_scratch(saved: Path) -> None:
    for step in (4, 8, 12):
        truncate(saved / f"step-{step}" / "__0_0.distcp")
    with pytest.raises(
        UserError, match=r"^checkpoint\.folder: .* holds no checkpoint .*step-12 \(__0_0\.distcp has"
    ) as caught:
        chosen(saved)
    assert "step-8 (" in str(caught.value) and "step-4 (" in str(caught.value)


def test_an_island_that_was_killed_in_its_first_save_starts_from_scratch_and_reports_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / f"{UNFINISHED}step-4").mkdir()
    assert chosen(tmp_path) == Choice(None, True)
    assert "unfinished-step-4 is not used" in caplog.text
    with pytest.raises(UserError, match=r'^checkpoint\.load = "required": there is no checkpoint in '):
        chosen(tmp_path, required=True)


def test_a_kill_between_commit_and_rename_loses_nothing(saved: Path) -> None:
    (saved / "step-12").rename(saved / f"{UNFINISHED}step-12")
    (saved / "step-8").rename(saved / "deleted-step-8")
    choice = chosen(saved)
    assert choice.seal is not None and choice.seal.step == 12
    assert sorted(path.name for path in saved.iterdir()) == ["milestones", "step-12", "step-4"]


def test_the_trainer_resumes_from_there(island: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(island, tmp_path / "island"))
    truncate(folder / "checkpoint" / "step-12" / "__0_0.distcp")
    train(folder, 12)
    assert steps_trained(folder) == [*range(1, 13), *range(9, 13)]
    choice = chosen(folder / "checkpoint")
    assert choice.seal is not None and choice.seal.step == 12, "saved again, and whole"


@pytest.mark.parametrize("file", ["anchor.0.safetensors", "outer.json"])
def test_an_outer_part_by_itself_reports_what_is_damaged(tmp_path: Path, file: str) -> None:
    write_outer(tmp_path, {"outer": {}}, {"anchor.0": torch.ones(64)})
    truncate(tmp_path / file)
    with pytest.raises(
        UserError, match=rf"^checkpoint\.folder: .*{file} is damaged \(.*remove {tmp_path} to resume"
    ):
        OuterParts().read(tmp_path)


def test_an_island_whose_checkpoints_are_gone_does_not_start_from_scratch_by_itself(
    island: Path, tmp_path: Path
) -> None:
    """A purge of the scratch file system, or one that is not mounted, would cost weeks."""
    copy = Path(shutil.copytree(island, tmp_path / "island"))
    shutil.rmtree(copy / "checkpoint")
    with pytest.raises(UserError, match=r"this island has saved step 12; .*checkpoint.load = \"optional\""):
        train(copy, 16)
    train(copy, 2, load="optional")
    assert steps_trained(copy)[-2:] == [1, 2]
