"""Two chains of jobs train with Decoupled DiLoCo: one island changes jobs while the other trains."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.hub_islands import RUN
from harness.real_run import write_config
from tests.helpers.hub_process import HubProcess
from tests.slurm.cluster import Cluster
from tests.slurm.login_node import LoginNode
from torchtitan_diloco.data.auditing.audit import audit_run


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[HubProcess]:
    hub = HubProcess(tmp_path, heartbeat_timeout_s=30.0, save_interval_s=3600.0)
    hub.start()
    yield hub
    hub.kill()


@pytest.mark.timeout(600)
def test_an_island_changes_jobs_while_the_other_trains(
    cluster: Cluster, corpus: Path, hub: HubProcess, tmp_path_factory: pytest.TempPathFactory
) -> None:
    settings = (
        *("--semi_sync.method", "decoupled", "--transport.kind", "hub", "--transport.urls", f'["{hub.url}"]'),
        *("--semi_sync.sync_every", "4", "--semi_sync.fragments", "2", "--semi_sync.codec.wire", "int8"),
        *("--model.n_layers", "1", "--training.steps", "100000"),
    )
    logins = []
    for island in range(2):
        home = tmp_path_factory.mktemp("home")
        write_config(home, corpus)
        logins.append(LoginNode(home, cluster, island, settings, no_proxy="127.0.0.1"))
    (steady, spare), (first, second) = (login.submit(RUN, chain=2) for login in logins)
    staying, changing = (login.run(RUN) for login in logins)

    def await_merges(participants: list[int]) -> None:
        seen = len(staying.events(0, "round"))
        merges = lambda: [event["participants"] for event in staying.events(0, "round")[seen:]]
        cluster.until(lambda: merges().count(participants) >= 3, 180)

    changing.until_step(first, 1)
    await_merges([0, 1])
    cluster("scancel", "--batch", "--signal=USR1", str(first))  # as Slurm does before the limit
    assert changing.end_of(first) == ("FAILED", "75:0")
    await_merges([0])
    changing.until_step(second, staying.reached(steady))
    await_merges([0, 1])
    assert changing.steps(second)[0] > changing.reached(first) + 1  # it skipped to the hub's progress

    for login in logins:
        login.slurm("drain", RUN)
    assert staying.end_of(steady) == changing.end_of(second) == ("FAILED", "75:0")
    assert staying.end_of(spare)[0] == "CANCELLED"
    ours, theirs = staying.digests(0), changing.digests(1)
    common = ours.keys() & theirs.keys()
    assert len(common) >= 4 and all(ours[slot] == theirs[slot] for slot in common)
    assert audit_run([staying.path, changing.path]).problems == []
