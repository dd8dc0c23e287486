"""An island that waits behind a reservation trains in the gap before it, and its long job keeps its place in the queue."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest

from harness.hub_islands import RUN
from harness.real_run import write_config
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.timeouts import HANG_S
from tests.slurm.cluster import PARTITION, Cluster
from tests.slurm.login_node import LoginNode
from torchtitan_diloco.data.auditing.audit import audit_run

GAP_S = 270
BY_AGE = "PriorityType=priority/multifactor\nPriorityWeightAge=100000\nPriorityMaxAge=60"
SETTINGS = (
    *("--semi_sync.sync_every", "8", "--model.n_layers", "1", "--training.steps", "100000"),
    *("--training.local_batch_size", "1", "--training.global_batch_size", "4"),  # for 1, 2 or 4 nodes
    *("--island.found_after_s", "1", "--slurm.time", "2:00:00"),
)


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("gap"), size=4)
    yield cluster
    cluster.stop()


@pytest.fixture
def ageing_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("age"), partitions=f"{PARTITION}\n{BY_AGE}")
    yield cluster
    cluster.stop()


def reserve(site: Cluster, name: str, begin: float, nodes: list[str]) -> None:
    place = (f"StartTime={datetime.fromtimestamp(int(begin)).isoformat()}", f"Nodes={','.join(nodes)}")
    site("scontrol", "create", "reservation", f"Reservation={name}", "Users=root", "Duration=1440", *place)


@pytest.mark.timed
@pytest.mark.timeout(900)
def test_the_long_job_keeps_its_age_and_takes_over_from_the_gap_job(ageing_site, corpus, tmp_path):
    site = ageing_site
    write_config(tmp_path, corpus)
    login = LoginNode(tmp_path, site)
    run = login.run("aged")
    reserve(site, "now", time.time(), site.nodes[:1])
    reserve(site, "later", time.time() + 1800, site.nodes[1:])
    settings = ("--slurm.time=2:00:00", "--slurm.backfill", "--slurm.time_min=10", "--training.steps=100000")
    (long,) = login.submit("aged", *settings, "--slurm.directives=--exclusive")
    (gap,) = site.jobs().keys() - {long}
    run.until_step(gap, 3)
    waiting_since = site.job(long)["AccrueTime"]
    command = ("sbatch", "--parsable", "--time=120", "--exclusive", "--output=/dev/null", "--wrap=sleep 999")
    rival = int(site(*command))

    # A user cannot raise a walltime above the partition's limit, even if a QOS grants it.
    site("scontrol", "update", "PartitionName=batch", "MaxTime=90")
    site("scancel", "--batch", "--signal=USR1", str(gap))  # Slurm's warning of the limit
    site.until(lambda: site.job(gap)["TimeLimit"] == "01:30:00", HANG_S)
    site("scontrol", "update", "PartitionName=batch", "MaxTime=UNLIMITED")
    run.until_step(gap, run.state(0)["step"] + 3)
    assert site.job(gap)["AccrueTime"] > waiting_since, "the requeue has erased its age"

    # Without a database, Slurm reads the weight of the age only at a reconfiguration, and applies it only at an update.
    site("scontrol", "reconfigure")
    for job in (rival, long):
        site("scontrol", "update", f"JobId={job}", "SiteFactor=0")
    assert int(site.job(long)["Priority"]) > int(site.job(rival)["Priority"]) + 100 > 200
    assert (site.job(long)["AccrueTime"], site.job(long)["TimeLimit"]) == (waiting_since, "02:00:00")
    site("scontrol", "delete", "ReservationName=now")
    site.until(lambda: run.steps(long), HANG_S)
    assert site.jobs() == {long: "RUNNING", gap: "PENDING", rival: "PENDING"}
    assert site.job(gap)["Dependency"].startswith(f"afterany:{long}") and "TimeMin" not in run.log(gap)
    assert run.steps(long)[0] == run.reached(gap) + 1, "no step is lost or repeated"

    site("scancel", "--batch", "--signal=USR1", str(long))
    site.until(lambda: site.jobs().keys() == {rival}, HANG_S)


@pytest.fixture
def meeting(request: pytest.FixtureRequest, tmp_path) -> Iterator[tuple[str, ...]]:
    """The settings with which the islands meet."""
    if request.param == "lighthouse":
        with LighthouseProcess(tmp_path) as lighthouse:
            yield "--transport.kind", "gloo", "--lighthouse.address", lighthouse.address
        return
    hub = HubProcess(tmp_path, heartbeat_timeout_s=30.0, save_interval_s=3600.0)
    hub.start()
    yield "--semi_sync.method", "decoupled", "--transport.kind", "hub", "--transport.urls", f'["{hub.url}"]'
    hub.kill()


@pytest.mark.timed
@pytest.mark.timeout(900)
@pytest.mark.parametrize("meeting, idle", [("hub", 2), ("lighthouse", 3)], indirect=["meeting"])
def test_a_job_trains_in_the_gap_before_a_reservation_and_keeps_its_chain(
    site, meeting, idle, corpus, tmp_path_factory
):
    logins = []
    for island in range(2):
        write_config(home := tmp_path_factory.mktemp("home"), corpus)
        logins.append(LoginNode(home, site, island, (*meeting, *SETTINGS), no_proxy="127.0.0.1"))
    staying, visiting = (login.run(RUN) for login in logins)
    (steady,) = logins[0].submit(
        RUN, f"--slurm.directives=--nodelist={site.nodes[0]}", "--slurm.directives=--exclusive"
    )
    site.until(lambda: site.jobs()[steady] == "RUNNING")
    for node in site.nodes[1 + idle :]:
        site("scontrol", "update", f"NodeName={node}", "State=DRAIN", "Reason=repair")
    begin = int(time.time()) + GAP_S
    reserve(site, "maintenance", begin, site.nodes[1:])

    (waiting,) = logins[1].submit(RUN, "--slurm.nodes", "2")
    site.until(lambda: site.job(waiting)["Reason"] != "None")
    assert site.jobs()[waiting] == "PENDING", "without backfill"
    shapes = ("--slurm.nodes", "4", "--slurm.min_nodes", "2", "--slurm.backfill", "--slurm.time_min", "3")
    logins[1].submit(RUN, *shapes, chain=2)
    site.until(lambda: len(site.jobs()) == 4)
    *chain, gap = sorted(site.jobs().keys() - {steady})

    site.until(lambda: visiting.steps(gap), HANG_S)
    assert ("cannot be sharded over 3 nodes; keeping 2" in visiting.log(gap)) == (idle == 3)
    assert site.job(gap)["NumNodes"] == "2" and len(visiting.ranks()) == 2
    limit = datetime.fromisoformat(site.job(gap)["EndTime"]).timestamp()
    site.until(lambda: site.jobs()[gap] == "PENDING", GAP_S)
    assert visiting.events(1, "job")[-1]["t"] < limit <= begin and "TIME LIMIT" not in visiting.log(gap)
    state = visiting.state(1)
    assert state["state"] == "resume" and state["step"] >= visiting.reached(gap)  # it may skip a number
    assert (visiting.island(1) / f"checkpoint/step-{state['step']}/complete.json").exists()

    assert site.jobs() == {steady: "RUNNING"} | dict.fromkeys([gap, *chain], "PENDING")
    if idle == 2:  # this Slurm has no database, and so takes no update of a job that has shrunk
        assert site.job(gap)["TimeLimit"] == "02:00:00"
        site("scontrol", "update", f"NodeName={site.nodes[3]}", "State=RESUME")
        site.until(lambda: site.state(site.nodes[3]) == "IDLE")
        site("scontrol", "delete", "ReservationName=maintenance")
        site.until(lambda: "cannot be sharded over 3 nodes" in visiting.log(gap))  # it got more than before
    merged = [e["round"] for e in staying.events(0, "round") if e["committed"] and 1 in e["participants"]]
    ours, theirs = staying.digests(0), visiting.digests(1)
    common = ours.keys() & theirs.keys()
    assert len(common.intersection(merged)) >= 2 and all(ours[slot] == theirs[slot] for slot in common)
    for login in logins:
        login.slurm("drain", RUN)
    site.until(lambda: not site.jobs(), HANG_S)
    assert audit_run([staying.path, visiting.path]).problems == []
