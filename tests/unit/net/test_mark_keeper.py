"""Keeping a Lighthouse's marks costs as much in an old run as in a new one."""

from datetime import timedelta

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.net import marks
from torchtitan_diloco.net.marks import Mark, MarkKeeper, NewReplicas, name_digest, parse, spell
from torchtitan_diloco.store.folder import RunPaths

NAME = name_digest("run")


@pytest.mark.ci
def test_only_new_marks_are_decoded_and_a_long_page_is_read_less_often(tmp_path, monkeypatch):
    coordination = pytest.importorskip("torchft.coordination")
    monkeypatch.setattr(marks, "BYTES_PER_S", 1000)
    server = coordination.LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    address = f"http://127.0.0.1:{server.address().rpartition(':')[2]}"
    client = coordination.LighthouseClient(address, connect_timeout=timedelta(seconds=HANG_S))
    keeper = MarkKeeper(tmp_path)
    replicas = NewReplicas(address)

    def mark(islands):
        sent = {spell(NAME, [Mark(island, 5, standing=1, since=1.0)]) for island in islands}
        for replica in sent:
            client.heartbeat(replica)
        return sent

    try:
        assert replicas.read() == [] and replicas.pause_s == marks.KEEP_EVERY_S
        old = mark(range(100))
        keeper.keep(first := replicas.read())
        assert set(first) == old and replicas.pause_s > 10
        keeper.keep(replicas.read())
        new = mark([100, 101])
        keeper.keep(latest := replicas.read())
        assert set(latest) == new
        assert sorted(
            each.island for each in parse((tmp_path / RunPaths.lighthouse_marks).read_text())[NAME]
        ) == [*range(102)]
    finally:
        server.shutdown()


def test_marks_that_a_full_disk_has_refused_are_written_later(tmp_path):
    (folder := tmp_path / "run").touch()
    keeper = MarkKeeper(folder)
    keeper.keep([spell(NAME, [Mark(0)])])
    folder.unlink()
    keeper.keep([])
    assert MarkKeeper(folder).load() == [spell(NAME, [Mark(0)])]
