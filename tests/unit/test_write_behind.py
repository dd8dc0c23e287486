"""A step's writes wait for no disk, and still reach it in their order."""

import threading

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.util import write_behind
from torchtitan_diloco.util.files import InPlaceFile, Lines, write_whole
from torchtitan_diloco.util.runtime import in_background


def test_deferred_writes_pass_a_slow_disk_and_precede_any_later_write(tmp_path):
    events, account = Lines(tmp_path / "events"), InPlaceFile(tmp_path / "account")
    disk_answers = threading.Event()
    with write_behind.deferring():
        write_behind.write(lambda: disk_answers.wait(HANG_S))
        for step in (1, 2):
            events.write(f"step {step}\n")
            account.write(f"{step} steps".encode())
        later = [
            in_background(events.write, "saved\n"),
            in_background(write_whole, tmp_path / "marker", [b"saved"]),
        ]
        assert [file.read_text() for file in tmp_path.iterdir()] == ["", ""]
    disk_answers.set()
    for write in later:
        write.result(HANG_S)
    assert (tmp_path / "events").read_text() == "step 1\nstep 2\nsaved\n"
    assert (tmp_path / "account").read_text() == "2 steps"
    events.close()
    account.close()


def test_closing_a_file_keeps_its_deferred_lines(tmp_path):
    with write_behind.deferring(), Lines(tmp_path / "requests") as file:
        file.write("one\n")
    assert (tmp_path / "requests").read_text() == "one\n"
