"""An island, a hub and a worker with another protocol number are told which side to upgrade."""

import threading
from pathlib import Path
from unittest import mock

import pytest

from harness.hub_islands import RUN
from harness.threaded_run import serving
from tests.helpers.hub_secrets import SECRET, private
from tests.helpers.lone_island import island_at
from torchtitan_diloco import __version__
from torchtitan_diloco.errors import HubUnavailable, OtherRelease
from torchtitan_diloco.exchange.hub_client.connection import RetryPolicy
from torchtitan_diloco.hub.workers import service
from torchtitan_diloco.hub.workers.process import PoolConfig, WorkerEndpoint, WorkerServer
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import INCARNATION, ISLAND, direct_client
from torchtitan_diloco.net.http.client import RUN as RUN_HEADER
from torchtitan_diloco.net.hub_protocol import Release
from torchtitan_diloco.net.protocol import PROTOCOL

LATER = RequestError("other_release", "any words", protocol=PROTOCOL + 1, version="9.0.0")
UPGRADE_ISLAND = (
    rf"island 0 runs torchtitan-diloco {__version__} and the hub runs 9\.0\.0.*; upgrade island 0"
)


@pytest.mark.parametrize("kind", ["hub", "spool"])
def test_an_island_at_a_later_hub_is_told_to_upgrade(kind: str, tmp_path: Path) -> None:
    later_hub = mock.patch.multiple(
        "torchtitan_diloco.net.http.server", PROTOCOL=PROTOCOL + 1, __version__="9.0.0"
    )
    refusal = mock.patch("torchtitan_diloco.hub.http.routes.Service._hello", side_effect=LATER)
    with later_hub, refusal, serving(None, spools=[tmp_path]) as hub:
        place = hub.url if kind == "hub" else tmp_path
        with island_at(place) as island, pytest.raises(OtherRelease, match=UPGRADE_ISLAND):
            island.join()


def test_a_hub_refuses_a_later_island_before_it_reads_the_request() -> None:
    headers = {RUN_HEADER: RUN, ISLAND: "0", INCARNATION: "a"}
    with serving(None) as hub, direct_client(headers=headers) as client:
        reply = client.post(f"{hub.url}/join", json={"protocol": PROTOCOL + 1, "version": "9.0.0"}).json()
    assert (reply["kind"], reply["protocol"], reply["version"]) == ("other_release", PROTOCOL, __version__)
    assert "island 0 runs 9.0.0, which cannot share a run; upgrade the hub" in reply["error"]


def test_a_member_waits_for_the_hub_and_then_stops_resumably() -> None:
    now = mock.Mock(return_value=0.0)
    policy = RetryPolicy(0, "", 10.0, now)
    assert "upgrade island 0" in policy.hear(LATER, member=True)
    now.return_value = 11.0
    with pytest.raises(HubUnavailable, match=UPGRADE_ISLAND):
        policy.hear(LATER, member=True)


def test_a_hub_names_a_worker_with_another_number(tmp_path: Path) -> None:
    worker = WorkerServer(WorkerEndpoint("127.0.0.1", 0, RUN, str(tmp_path / "parts")), SECRET)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    pool = PoolConfig(urls=[worker.url], secret=private(tmp_path / "secret", SECRET))
    refusal = pytest.raises(OtherRelease, match=f"runs 0.9.0 or older.*; upgrade the worker {worker.url}")
    try:
        with (
            mock.patch.object(service, "THIS_RELEASE", Release()),
            refusal,
            serving(tmp_path / "hub", pool=pool),
        ):
            pass
    finally:
        worker.stop()
        thread.join()
