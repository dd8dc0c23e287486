"""All ranks of a job read the same copy of a chat file, even if it is edited while they start."""

from pathlib import Path
from unittest import mock

from torchtitan_diloco.data.reading import chat
from torchtitan_diloco.store.events import INCARNATION


def copy_of(file: Path, job: str, rank: int) -> Path:
    with mock.patch.dict("os.environ", {INCARNATION: job, "RANK": str(rank), "WORLD_SIZE": "2"}):
        return chat._copy(chat.ChatFile(str(file), "training.dataset_path"), file.parent / "copies")


def test_an_edit_between_two_ranks_reaches_only_the_next_job(tmp_path):
    (file := tmp_path / "chat.jsonl").write_text("first")
    early = copy_of(file, "job 1", rank=1)
    file.write_text("second")
    assert copy_of(file, "job 1", rank=0) == early and early.read_text() == "first"
    assert copy_of(file, "job 2", rank=0).read_text() == "second" and not early.exists()


def test_an_edit_during_the_copy_is_not_stored_under_the_earlier_content(tmp_path):
    (file := tmp_path / "chat.jsonl").write_text("first")
    hashed = chat.hashed

    def hash_and_edit(path):
        found = hashed(path)
        file.write_text("second")
        return found

    with mock.patch.object(chat, "hashed", hash_and_edit):
        assert copy_of(file, "job 1", rank=1).read_text() == "second"
    file.write_text("first")
    assert copy_of(file, "job 2", rank=1).read_text() == "first"
