"""`torchtitan-diloco rollback` over real sockets and spools, with islands in threads whose anchor counts their steps."""

import json
import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import ClassVar

import pytest

from harness.event_logs import EventLog
from harness.threaded_run import ThreadIsland, serving
from tests.helpers.counting_sites import TOKENS, Counting
from tests.helpers.decoupled import config_of
from tests.helpers.timeouts import HANG_S, until
from tests.integration.exchange.conftest import serve
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange import make_transport
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.storage.store import DiskPolicy, FileStore
from torchtitan_diloco.hub.workers.process import PoolConfig
from torchtitan_diloco.net.tokens import digest
from torchtitan_diloco.observe.summary.folder import Received, RunFolder, save_report
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.outer_state import OuterParts

STEPS, SPIKE, POISON = 64, 20, 3
MILESTONES = DiskPolicy(milestone_interval=8, milestones_kept=0)
QUICK = LighthouseConfig(heartbeat_interval_s=0.2)


class Site:
    """An island with a run folder of its own. Its steps after ``SPIKE`` poison the model, until it follows a rollback."""

    others: ClassVar[list["Site"]] = []
    checkpointed = False

    def __init__(self, tmp_path, number, config, transport, lighthouse=QUICK):
        Site.others.append(self)
        self.folder, self.number, self.jobs, self._saved = tmp_path / f"site-{number}", number, 0, None
        self._config, self._transport, self._lighthouse = config, transport, lighthouse

    def job(self, stop=lambda: False, patience_s=60.0):
        """Train until the condition holds or the run ends."""
        self.jobs += 1
        learner = Counting(self.number, self._config.fragments)
        self.island = island = ThreadIsland(
            self._config, STEPS, self.number, learner.replica, partial(self._train, learner), self._transport,
            self.folder, pace_s=0.04, incarnation=f"job{self.jobs}", feed=learner,
            ledger=Ledger(self.folder / f"island-{self.number}", self.number),
        )  # fmt: skip
        place = (
            IslandConfig(id=self.number),
            replace(self._lighthouse, patience_s=patience_s),
            self._transport,
        )
        island.setup.make_transport, island.setup.started = partial(make_transport, *place), time.time()
        island.setup.trace.event("start", method=self._config.method)
        try:
            if self._saved is not None:
                island.step, description, tensors = self._saved
                learner.placed = False
                island.method.restore(json.loads(description), tensors)
            island.join()
            island.run(stop)
            if island.step < STEPS:
                island.method.pause()
                island.method.leave("drain")
            description, tensors = island.method.state()
            self._saved = island.step, json.dumps(description), tensors
        finally:
            island.close()

    def _train(self, learner, step):
        method = self.island.method
        if step == 17 and not method.rollbacks:
            self._checkpoint(16)
            self.checkpointed = True
            if self._config.method == "decoupled":  # an island that is behind would jump over this step
                until(lambda: all(site.checkpointed for site in Site.others), "every site's checkpoint")
        if step > SPIKE and not method.rollbacks:
            for weight in learner.model:
                weight.data[POISON] += 1
            time.sleep(0.4 * (step > 40))  # leave time for the rollback
        elif step > 32 and not all(site.island.method.rollbacks for site in Site.others):
            time.sleep(0.6 * bool(method.rollbacks))  # and for the others to follow
        return learner.train(step)

    def _checkpoint(self, step):
        folder = self.folder / f"island-{self.number}" / "checkpoint" / f"step-{step}"
        files = OuterParts().write(folder, self.island.method.state())
        write_marker(folder, CommitMarker(step=step, number=1, files=files, states=("outer",)))

    @property
    def step(self):
        return self.island.step if self.jobs and hasattr(self, "island") else 0


def config(method, islands=2, **settings):
    outer = OuterConfig(lr=1.0, momentum=0.0, nesterov=False)
    return replace(config_of(islands, outer=outer, **settings), method=method)


def wait_until(holds, jobs):
    until(lambda: any(job.result() for job in jobs if job.done()) or holds())


def rollback(*arguments):
    return dispatch(["rollback", *map(str, arguments)])


def check(sites, step):
    final = sites[0].island.method.outer
    assert [each.step for each in final.rollbacks] == [step]
    assert not any(fragment.anchor[POISON] for fragment in final.states)
    assert all(fragment.anchor[site.number] > 0 for fragment in final.states for site in sites)
    assert all(
        site.step == STEPS and site.island.method.outer.describe() == final.describe() for site in sites
    )
    report = audit_run([site.folder for site in sites])
    assert report.ok, report.problems


@pytest.fixture(autouse=True)
def pool():
    Site.others.clear()
    with ThreadPoolExecutor(3) as threads:
        yield threads
        for site in Site.others:
            site.island.setup.drain.request("the test has ended")


@pytest.fixture
def lighthouse():
    yield from serve(3.0, 1.0)


@pytest.mark.parametrize(
    "method, way, workers",
    [
        ("decoupled", "url", 0),
        ("decoupled", "spool folder", 0),
        ("diloco", "spool folder", 0),
        ("diloco", "url", 0),
        ("local_sgd", "folder", 0),
        ("diloco", "url", 2),
    ],
)
def test_an_http_and_a_spool_island_follow(method, way, workers, tmp_path, pool, monkeypatch, capsys):
    monkeypatch.setattr(SpoolTransport, "notes_s", 0.2)
    spool, hub = tmp_path / "spool", tmp_path / "hub"
    options = {"pool": PoolConfig(workers)} if workers else {"spools": [spool]}
    with serving(hub, disk=MILESTONES, **options) as server:
        http = TransportConfig(kind="hub", urls=[server.url])
        links = http, http if workers else TransportConfig(kind="spool", dir=str(spool))
        settings = {"fragments": 1, "overlap": 0} if method == "local_sgd" else {}
        sites = [Site(tmp_path, i, config(method, **settings), link) for i, link in enumerate(links)]
        jobs = [pool.submit(site.job) for site in sites]
        wait_until(lambda: min(site.step for site in sites) > 36, jobs)
        run = server.url if way == "url" else sites[way == "spool folder"].folder
        assert rollback(run, "--list") == 0
        steps = [int(line.split()[0]) for line in capsys.readouterr().out.splitlines()[1:]]
        target = max(step for step in steps if step <= SPIKE)
        assert rollback(run, "--step", target) == 0
        for job in jobs:
            job.result(HANG_S)
        assert rollback(run, "--list") == 0 and f"rolled back to step {target} on " in capsys.readouterr().out
    check(sites, target)
    assert list((hub / "milestones" / "discarded").iterdir())
    (aside,) = (hub / "discarded").iterdir()
    for folder, poisoned in ((hub, False), (aside, True)):
        store = FileStore(folder)
        assert bool(store.load().state.states[0].anchor[POISON]) == poisoned
        store.close()


@pytest.mark.parametrize("fragments, overlap", [(1, 0), (2, 2)])
def test_gloo_islands_follow_while_one_is_queued(fragments, overlap, tmp_path, pool, lighthouse):
    settings = config("diloco", 3, fragments=fragments, overlap=overlap)
    sites = [Site(tmp_path, i, settings, TransportConfig(), lighthouse) for i in range(3)]
    jobs = [pool.submit(site.job) for site in sites[:2]]
    pool.submit(sites[2].job, lambda: sites[2].step >= 34).result(HANG_S)
    assert rollback(sites[1].folder, "--step", 16) == 0
    wait_until(lambda: all(site.island.method.rollbacks for site in sites[:2]), jobs)
    sites[2].job()
    for job in jobs:
        job.result(HANG_S)
    check(sites, 16)


def test_a_site_that_starts_with_a_request_rolls_back_the_islands_that_train_over_gloo(
    tmp_path, pool, lighthouse
):
    sites = [Site(tmp_path, i, config("diloco"), TransportConfig(), lighthouse) for i in range(2)]
    job = pool.submit(sites[0].job)
    sites[1].job(lambda: sites[1].step >= 30)
    assert rollback(sites[1].folder, "--step", 16) == 0
    sites[1].job()
    job.result(HANG_S)
    check(sites, 16)


def test_over_gloo_the_discarded_history_does_not_start_without_the_rolled_back_island(
    tmp_path, pool, lighthouse
):
    sites = [
        Site(tmp_path, i, config("diloco", found="any"), TransportConfig(), lighthouse) for i in range(2)
    ]
    job = pool.submit(sites[0].job, lambda: sites[0].island.method.rollbacks and sites[0].step >= 25)
    sites[1].job(lambda: sites[1].step >= 34)
    assert rollback(sites[0].folder, "--step", 16) == 0
    job.result(HANG_S)
    with pytest.raises(Resumable, match="for island 0, which has the run's model since the rollback"):
        sites[1].job(patience_s=2.0)
    for job in [pool.submit(site.job) for site in sites]:
        job.result(HANG_S)
    check(sites, 16)


def test_a_finished_island_follows_over_gloo(tmp_path, pool, lighthouse):
    sites = [Site(tmp_path, i, config("diloco"), TransportConfig(), lighthouse) for i in range(2)]
    for job in [pool.submit(site.job) for site in sites]:
        job.result(HANG_S)
    assert rollback(sites[0].folder, "--step", 16) == 0
    for job in [pool.submit(site.job) for site in sites]:
        job.result(HANG_S)
    check(sites, 16)


@pytest.fixture
def stopped_run(tmp_path):
    """A hub's folder with milestones, and the site that has trained up to step 32."""
    with serving(tmp_path / "hub", disk=MILESTONES) as server:
        link = TransportConfig(kind="hub", urls=[server.url])
        site = Site(tmp_path, 0, config("diloco", 1, fragments=1, overlap=0), link)
        site.job(lambda: site.step >= 32)
    return tmp_path / "hub", site, server.port


@pytest.mark.ci
def test_only_the_operator_can_roll_back_and_only_to_a_listed_step(stopped_run, tmp_path, capsys):
    names = ("operator", "reader", "island-0")
    for name in names:
        (tmp_path / name).write_text(name * 8)
        (tmp_path / name).chmod(0o600)
    access = Access({name: digest(name * 8) for name in names})
    with serving(stopped_run[0], disk=MILESTONES, access=access) as server:
        for token in ((), *(("--token-file", tmp_path / name) for name in names[1:])):
            assert rollback(server.url, "--step", 16, *token) == 2
            assert "give a file with the operator token" in capsys.readouterr().err
        operator = partial(rollback, server.url, "--token-file", tmp_path / "operator")
        assert operator("--step", 17) == 2 and "can return to steps 8, 16, 24, 32" in capsys.readouterr().err
        anchor = lambda step: stopped_run[0] / "milestones" / f"step-{step}" / "anchor.0.safetensors"
        anchor(8).write_bytes(bytes(anchor(8).stat().st_size))
        assert operator("--step", 8) == 2 and "cannot be used" in capsys.readouterr().err
        anchor(24).unlink()
        assert operator("--list") == 0
        *targets, last = capsys.readouterr().out.splitlines()[1:]
        assert [line.split()[0] for line in targets] == ["8", "16", "32"]
        assert last == "not usable: the milestone of the hub at step 24: anchor.0.safetensors is missing"
        assert not server._hub.run.state.rollbacks
        assert operator("--step", 16) == operator("--step", 16) == 0
        assert operator("--step", 24) == 2 and "can return to steps 8, 16" in capsys.readouterr().err


@pytest.mark.ci
def test_status_takes_the_totals_from_the_hub_and_marks_a_revoked_island(stopped_run, tmp_path, capsys):
    hub = stopped_run[0]
    for island, steps in enumerate((32, 4)):  # the last reports before both sites left
        counts = {"steps": steps, "trained": steps * TOKENS, "merged": (1 - island) * steps * TOKENS}
        log = (
            EventLog(island, t=time.time() - 100)
            .start(method="diloco")
            .train(steps)
            .event("account", counts=counts)
        )
        log.event("error", kind="config", message="no such token").write(tmp_path / "logs")
        save_report(hub, island, Received(time.time(), RunFolder(tmp_path / "logs").read().islands[island]))
    (token := tmp_path / "operator").touch(0o600)
    token.write_text("operator" * 8)

    def status(*source):
        capsys.readouterr()
        assert dispatch(["status", *map(str, source), "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        failed = [alert["island"] for alert in found["alerts"] if alert["kind"] == "failed"]
        return found["last_slot"], found["tokens_merged"], [row["state"] for row in found["islands"]], failed

    access = Access({name: digest(name * 8) for name in ("operator", "island-0")})
    expected = 1, 16 * TOKENS, ["failed", "retired"], [0]
    with serving(hub, disk=MILESTONES, access=access) as server:
        assert rollback(server.url, "--token-file", token, "--step", 16) == 0
        assert status(server.url, "--token-file", token) == expected
    assert status(hub) == expected


def test_a_hub_that_dies_during_a_rollback_has_either_history_whole(stopped_run, tmp_path, monkeypatch):
    hub, site, port = stopped_run
    copies = []

    # Several threads of the hub write. A crash stops them all, so none may move or delete a file during a copy.
    frozen = threading.Lock()

    def copy_before(call, *arguments, **options):
        with frozen:
            copies.append(shutil.copytree(hub, tmp_path / f"crash-{len(copies)}"))
            return call(*arguments, **options)

    def between_copies(call, *arguments, **options):
        with frozen:
            return call(*arguments, **options)

    with serving(hub, disk=MILESTONES) as server, monkeypatch.context() as patch:
        for name in ("unlink", "remove", "rmdir"):
            patch.setattr(os, name, partial(between_copies, getattr(os, name)))
        for name in ("rename", "replace", "link"):
            patch.setattr(os, name, partial(copy_before, getattr(os, name)))
        assert rollback(server.url, "--step", 16) == 0
    found = set()
    for folder in [*copies, hub]:
        with serving(folder, disk=MILESTONES) as server:
            state = server._hub.run.state
            found.add((state.slot, len(state.rollbacks)))
            assert rollback(server.url, "--step", 16) == 0
        assert sorted(path.name for path in (folder / "milestones").glob("step-*")) == ["step-16", "step-8"]
    assert found == {(4, 0), (2, 1)}
    with serving(hub, port, disk=MILESTONES):  # its journal has the discarded slots
        site.job()
    assert site.island.method.outer.states[0].anchor.tolist() == [STEPS, 0, 0, 0]
