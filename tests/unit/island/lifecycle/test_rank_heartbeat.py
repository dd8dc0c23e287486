"""The gateway detects a rank's stall and recovery. An exiting rank does not count as stalled."""

import threading
import time

import pytest
import torch.distributed as dist

from tests.helpers.timeouts import until
from torchtitan_diloco.island import group
from torchtitan_diloco.island.group import RankHeartbeat

SIZE = 3


class Rank:
    """Its connection, through which nothing goes while it stands still."""

    def __init__(self, port: int, number: int) -> None:
        self.store = dist.TCPStore("127.0.0.1", port, is_master=False)
        self.runs = threading.Event()
        self.runs.set()
        self.heartbeat = RankHeartbeat(number, SIZE, self)  # type: ignore[arg-type]

    def set(self, key: str, value: str) -> None:
        self.runs.wait()
        self.store.set(key, value)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        return self.store.multi_get(keys)


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("victim", [1, 2])
def test_the_gateway_detects_a_stalled_rank(victim: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "RANK_HEARTBEAT_S", 0.05)
    monkeypatch.setattr(group, "MISSED_HEARTBEATS", 20)
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ranks = [Rank(server.port, number) for number in range(SIZE)]
    gateway = ranks[0].heartbeat
    for rank in ranks:
        rank.heartbeat.start()
    assert gateway.awake()
    ranks[victim].runs.clear()
    until(lambda: not gateway.awake(), "a rank that stands still")
    ranks[victim].runs.set()
    until(gateway.awake, "all ranks awake")
    for rank in ranks[1:]:
        rank.heartbeat.leave()
    time.sleep(1.5)  # longer than any of them may be silent
    assert gateway.awake()
    gateway.leave()


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_whose_heartbeat_thread_has_failed_does_not_count_as_stalled(
    victim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group, "RANK_HEARTBEAT_S", 0.01)
    store = dist.HashStore()
    ranks = [RankHeartbeat(number, 2, store) for number in range(2)]
    ranks[victim]._read = ranks[victim]._write = lambda: {}["lost"]
    for rank in ranks:
        rank.start()
    time.sleep(0.2)  # longer than a rank may be silent
    until(ranks[0].awake, "all ranks awake")
    for rank in ranks:
        rank.leave()
