"""A Lighthouse keeps the marks of every release, at the same cost in an old run as in a new one."""

from datetime import timedelta

import pytest

from tests.helpers.access import KEY
from tests.helpers.marks import believed, signed, unsigned
from tests.helpers.optional_torchft import require_torchft
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import JobConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net import lighthouse_page
from torchtitan_diloco.net.lighthouse_page import NewReplicas
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.mark_status import holders_in, requests_at, rollbacks_in
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.net.tokens import RunKey, digest
from torchtitan_diloco.store.folder import RunPaths

OTHER_TOKEN = "b" * 32
OTHER = RunKey(digest(OTHER_TOKEN))
STORED_BY_1_0 = (
    "mark_acba25512100f80b_W1swLDUsMCwxODQ0Njc0NDA3MzcwOTU1MTY5NiwwLFsxXSwwLDkuMCwwLjAsIiIseyIxIjp7Im9wdG"
    "ltaXplci5scl9zY2FsZSI6MC41fX0sMCxmYWxzZSwxMDAsW10sW10sZmFsc2UsIjZkMDk4YzVmNWFkZWM2Y2UiLGZhbHNlLFt7Im"
    "dlbmVyYXRpb24iOjEsInN0ZXAiOjE2LCJzbG90Ijo0LCJsaW5lYWdlIjoiIiwidmVyc2lvbnMiOls0XSwicG9zaXRpb25zIjp7fX"
    "1dLG51bGwsIiIse31dLFsxLDAsMCwwLDAsW10sMCwwLjAsMC4wLCIiLHt9LDAsZmFsc2UsOTAsW10sW10sZmFsc2UsIjZkMDk4Yz"
    "VmNWFkZWM2Y2UiLGZhbHNlLFtdLG51bGwsIiIse31dXQ=="
)
"""Release 1.0.0 stored this under ``OTHER_TOKEN``. Island 0 has followed a rollback and adopted an amendment. Island 1,
whose clock is behind, has then come back without its model."""


@pytest.mark.ci
def test_only_new_marks_are_decoded_and_a_long_page_is_read_less_often(tmp_path, monkeypatch):
    require_torchft()
    from torchft import coordination

    monkeypatch.setattr(lighthouse_page, "BYTES_PER_S", 1000)
    server = coordination.LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    address = f"http://127.0.0.1:{server.address().rpartition(':')[2]}"
    client = coordination.LighthouseClient(address, connect_timeout=timedelta(seconds=HANG_S))
    keeper = MarkKeeper(tmp_path)
    replicas = NewReplicas(address)

    def mark(islands):
        sent = {signed(Mark(island, 5, standing=1, since=1.0)) for island in islands}
        for replica in sent:
            client.heartbeat(replica)
        return sent

    try:
        assert replicas.read() == [] and replicas.pause_s == lighthouse_page.KEEP_EVERY_S
        old = mark(range(100))
        keeper.keep(first := replicas.read())
        assert set(first) == old and replicas.pause_s > 10
        keeper.keep(replicas.read())
        new = mark([100, 101])
        keeper.keep(latest := replicas.read())
        assert set(latest) == new
        assert sorted(
            each.island for each in believed((tmp_path / RunPaths.lighthouse_marks).read_text())
        ) == [*range(102)]
    finally:
        server.shutdown()


def test_marks_that_a_full_disk_has_refused_are_written_later(tmp_path):
    (folder := tmp_path / "run").touch()
    keeper = MarkKeeper(folder)
    keeper.keep([signed(Mark(0))])
    folder.unlink()
    keeper.keep([])
    assert MarkKeeper(folder).load(RunConfig()) == [signed(Mark(0))]


def with_token(folder, token):
    file = folder / "run.token"
    file.touch(0o600)
    file.write_text(token)
    return RunConfig(job=JobConfig(name="run"), transport=TransportConfig(token_file=str(file)))


def test_the_marks_of_release_1_0_are_signed_once_with_their_rollbacks_and_amendments(tmp_path):
    file = tmp_path / RunPaths.lighthouse_marks
    file.write_text(f"{STORED_BY_1_0}\n{unsigned(Mark(2, 7, standing=9, tag=KEY.tag))}\n")
    shown = believed(*MarkKeeper(tmp_path).stored(OTHER), key=OTHER)
    replicas = MarkKeeper(tmp_path).load(with_token(tmp_path, OTHER_TOKEN))
    marks = believed(*replicas, key=OTHER)
    assert marks == shown and [mark.island for mark in marks] == [0, 1]
    assert holders_in(marks) == {0}
    assert requests_at(marks, 1) == {"1": {"optimizer.lr_scale": 0.5}}
    assert [each.generation for each in rollbacks_in(marks)] == [1]
    assert MarkKeeper(tmp_path).load(RunConfig()) == replicas, "a later start needs no token"


@pytest.mark.parametrize("token", ["a" * 32, ""], ids=["another token", "an unusable one"])
def test_a_lighthouse_without_the_token_leaves_the_marks_of_release_1_0_as_they_are(tmp_path, token):
    file = tmp_path / RunPaths.lighthouse_marks
    file.write_text(STORED_BY_1_0)
    with pytest.raises(UserError, match=r"must be signed once.*--transport\.token_file FILE"):
        MarkKeeper(tmp_path).load(with_token(tmp_path, token))
    assert file.read_text() == STORED_BY_1_0


def test_marks_from_before_a_run_had_its_token_are_signed_too(tmp_path):
    marks = [
        Mark(0, 5, standing=1),
        Mark(1, 5, standing=2, tag=OTHER.tag),
        Mark(2, 5, standing=3, tag=KEY.tag),
    ]
    (tmp_path / RunPaths.lighthouse_marks).write_text(unsigned(*marks))
    assert [mark.standing for mark in believed(*MarkKeeper(tmp_path).load(RunConfig()))] == [1, 2, 3]
