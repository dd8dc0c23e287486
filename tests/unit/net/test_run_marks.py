"""Marks survive a restart of the Lighthouse, and only those of the latest run count."""

import base64
import signal
import subprocess
import sys
from contextlib import contextmanager
from datetime import timedelta

import pytest

from tests.helpers.marks import NAME, believed, signed
from tests.helpers.optional_torchft import require_torchft
from tests.helpers.timeouts import HANG_S, port_of, until
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.net.lighthouse_page import replica_ids
from torchtitan_diloco.net.mark_ids import FIELDS, decode_marks, encode_marks
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.outer.history.lineage import Takeover
from torchtitan_diloco.store.folder import RunPaths


def test_a_row_has_every_field_in_its_released_place():
    mark = Mark(
        island=1, began=2, replaces=3, standing=1 << 70, term=5, holders=(6,), length=7, since=8.0, ended=9.0, place="a:/b",
        amendments={"c": {"d": 0.5}}, tokens=10, has_left=True, sent=11.0, takeovers=(Takeover(1, (2,), 3, True),),
        budgets=(("e", 12),), is_ending=False, tag="f", has_no_data=True, fallback=13, left_for="pause", stages={"g": 14},
    )  # fmt: skip
    row = (
        '[1,2,3,1180591620717411303424,5,[6],7,8.0,9.0,"a:/b",{"c":{"d":0.5}},10,true,11.0,'
        '[{"slot":1,"versions":[2],"term":3,"is_automatic":true,"is_overtaking":false}],'
        '[["e",12]],false,"f",true,[],13,"pause",{"g":14}]'
    )
    content = lambda text: base64.urlsafe_b64encode(text.encode()).decode()
    assert sorted(FIELDS) == sorted(Mark.__struct_fields__)
    assert encode_marks([mark]) == content(f"[{row}]")
    shorter_and_longer = content(f'[[1,2],{row[:-1]},"of a later release"]]')
    assert decode_marks(shorter_and_longer) == [Mark(1, 2), mark]


def test_each_island_keeps_its_latest_mark_of_each_kind():
    first, second = (Mark(0, 5, standing=tokens, since=1.0) for tokens in (10, 20))
    end, waiting = Mark(0, 5, standing=30, ended=2.0), Mark(0, 5, standing=20)
    assert believed(*map(signed, (first, end, second, waiting))) == [end, second, waiting]


def test_a_repeated_heartbeat_does_not_make_an_old_mark_the_latest():
    empty = Mark(0, sent=1.0)
    first, second = (Mark(0, 5, standing=tokens, since=1.0, sent=tokens) for tokens in (10, 20))
    assert believed(*map(signed, (second, first, empty))) == [empty, second]


@pytest.mark.parametrize("began", [5, 0], ids=["with an identity", "without"])
def test_a_repeated_run_replaces_the_marks_of_the_earlier_one(began):
    earlier, later = Mark(1, began, standing=30, ended=2.0), Mark(0, began=9, replaces=5, since=9.0)
    assert believed(signed(earlier, later)) == [later]


@pytest.mark.parametrize(
    "junk", ["", "A", "e30=", "W1tdXQ==", "W1siYSJdXQ==", "____", "W1sxXV0=:A", "W1sxXV0=:AAAA"]
)
def test_an_id_that_only_looks_like_a_mark_is_left_out(junk):
    assert believed(f"mark_{NAME}_{junk}", signed(Mark(3))) == [Mark(3)]


def test_a_folder_that_cannot_be_written_only_warns(tmp_path, caplog):
    (tmp_path / "file").touch()
    keeper = MarkKeeper(tmp_path / "file/run")
    assert keeper.load(RunConfig()) == []
    for _ in range(2):
        keeper.keep([signed(Mark(0))])
    assert caplog.text.count("a restart will forget the run") == 1


@contextmanager
def lighthouse(folder):
    port_file = folder / "port"
    port_file.unlink(missing_ok=True)
    command = [sys.executable, "-m", "torchtitan_diloco", "lighthouse", "run.toml", "--port-file", "port"]
    with subprocess.Popen([*command, "--bind", "127.0.0.1:0"], cwd=folder) as process:
        try:
            yield f"http://127.0.0.1:{port_of(process, port_file)}"
        finally:
            process.send_signal(signal.SIGKILL)


@pytest.mark.ci
def test_the_command_restores_the_marks_after_a_crash(tmp_path):
    require_torchft()
    from torchft.coordination import LighthouseClient

    (tmp_path / "run.toml").write_text('[semi_sync]\nmethod = "diloco"\nnum_islands = 2\n')
    marks = [Mark(1, 5, standing=1 << 70, holders=(0, 2), since=1.5), Mark(0)]
    timeout = timedelta(seconds=HANG_S)
    with lighthouse(tmp_path) as address:
        for mark in marks:
            LighthouseClient(address, connect_timeout=timeout).heartbeat(signed(mark), timeout=timeout)
            kept = tmp_path / "outputs/run" / RunPaths.lighthouse_marks
            until(lambda: kept.exists() and mark in believed(kept.read_text()), "the file")  # noqa: B023
    with lighthouse(tmp_path) as address:
        assert believed(*replica_ids(address)) == marks
