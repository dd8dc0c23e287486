"""A pause in a download, a new token and an absent site cost an island neither its progress nor its job."""

from dataclasses import replace

import pytest

from harness.hub_islands import RUN, HubIsland
from tests.helpers.hub_requests import Clock, Talker, a_hub, a_run
from torchtitan_diloco.config.schema.diloco import IslandConfig, TransportConfig
from torchtitan_diloco.errors import Absent
from torchtitan_diloco.exchange import find_transport
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.core.state_transfer import UNREAD_S
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.net.chunks import CHUNK_S
from torchtitan_diloco.net.tokens import TokenFile, digest
from torchtitan_diloco.slurm.decide import tell_hub


def test_a_snapshot_is_held_while_its_joiner_lives_and_through_its_retries():
    hub = a_hub(clock := Clock())
    a_run(hub)
    joiner = Talker(hub, 2)
    joiner.join()
    clock.t += 10 * UNREAD_S
    joiner.beat()
    for silent_s, is_held in ((0, True), (2 * CHUNK_S, True), (UNREAD_S, False)):
        clock.t += silent_s
        hub.tick()
        assert bool(hub.handshake.snapshots.pins()) == is_held


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["hub", "spool"])
def test_an_island_follows_the_rotation_of_its_token(tmp_path, kind):
    def install(token):
        file.write_text(token)
        access.replace({"island-0": digest(token)})

    access = Access()
    (file := tmp_path / "token").touch(0o600)
    install("the-first-token-of-0")
    hub = HubServer("127.0.0.1", 0, RUN, Timeouts(60.0), access=access, spools=[tmp_path / "spool"])
    thread = hub.in_thread()
    config = TransportConfig(kind=kind, urls=[hub.url], dir=str(tmp_path / "spool"), token_file=str(file))
    island = HubIsland(0, [], islands=1, transport_config=config, transport_class=find_transport(kind))
    try:
        island.join()
        island.run(1)
        install("the-second-token-of-0")
        island.run(2)
    finally:
        island.transport.leave("done")
        hub.stop()
        thread.join()
    assert island.statuses == [(0, "committed"), (1, "committed")]


def test_a_token_file_that_is_being_copied_leaves_the_token_as_it_was(tmp_path):
    (file := tmp_path / "token").touch(0o600)
    file.write_text("the-first-token-of-0")
    held = TokenFile(str(file))
    file.write_text("")
    held.reload()
    assert held.token == "the-first-token-of-0"


@pytest.mark.ci
def test_a_lone_spool_site_starts_the_run_long_before_its_patience_ends(tmp_path):
    hub = HubServer("127.0.0.1", 0, RUN, Timeouts(), spools=[tmp_path])
    thread = hub.in_thread()
    impatient = lambda _, *others: find_transport("spool")(IslandConfig(found_after_s=0.0), *others)
    config = TransportConfig(kind="spool", dir=str(tmp_path))
    island = HubIsland(
        0, [], transport_config=config, transport_class=impatient, patience_s=86400.0, found="any"
    )
    try:
        assert island.join().present == (0,)
    finally:
        island.transport.leave("done")
        hub.stop()
        thread.join()


class Purged(HubTransport):
    def join(self, hello, state):
        return super().join(replace(hello, lost_checkpoints="its checkpoints are gone"), state)


def test_a_purged_island_uploads_a_sample_but_never_the_runs_state():
    hub = HubServer("127.0.0.1", 0, RUN, Timeouts())
    thread = hub.in_thread()

    def job(name, transport_class):
        island = HubIsland(0, [hub.url], 1, (20,), incarnation=name, transport_class=transport_class)
        try:
            return island.join()
        finally:
            island.transport.leave("drain")

    try:
        with pytest.raises(Absent, match="checkpoints are gone"):
            job("a", Purged)
        job("b", HubTransport)
        hub.service.hub.handshake.uploads._owing.add(0)  # as after a payload that did not arrive
        assert job("c", Purged).present == (0,)
    finally:
        hub.stop()
        thread.join()


@pytest.mark.parametrize(
    "mistake",
    ["training.stepz = 3", 'model.hf_config = "purged/config.json"', 'job.dump_folder = "$NOT_SET/x"'],
)
def test_a_job_whose_file_is_refused_tells_the_hub(tmp_path, monkeypatch, mistake):
    monkeypatch.chdir(tmp_path)
    hub = HubServer("127.0.0.1", 0, "run", Timeouts())
    thread = hub.in_thread()
    file = tmp_path / "run.toml"
    file.write_text(
        f'{mistake}\nsemi_sync.method = "diloco"\ntransport = {{kind = "hub", urls = ["{hub.url}"]}}'
    )
    try:
        tell_hub([("give_up", "2", "a mistake")], "7", [f"--job.config_file={file}", "--island.id=one"])
        assert not hub.reports.run().islands, "a job without a valid id has reported as island 0"
        tell_hub([("give_up", "2", "a mistake")], "7", [f"--job.config_file={file}", "--island.id=1"])
        assert "a mistake" in hub.reports.run().islands[1].summary.reason
    finally:
        hub.stop()
        thread.join()
