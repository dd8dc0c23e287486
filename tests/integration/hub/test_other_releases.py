"""Real islands and hubs of earlier releases beside those of this checkout."""

import json
import re
import shutil
import signal
from contextlib import ExitStack
from functools import cache
from unittest import mock

import httpx
import pytest

from harness import real_run
from harness.hub_islands import RUN
from harness.real_run import REPO, HandStarted, local_run, write_config
from tests.helpers import hub_process
from tests.helpers.hub_process import HubProcess
from tests.helpers.releases import unpack
from torchtitan_diloco import __version__
from torchtitan_diloco.store.hub_state import stored_manifest
from torchtitan_diloco.store.tape import has_bounded_leases, has_fused_rda

RELEASES = {"0.3.0": "20a7717", "0.7.0": "9ec6c6a7", "0.9.0": "b2b770fb", "1.0.0": "fa2fd69c"}

pytestmark = pytest.mark.titan03  # releases before 0.3.0 do not support TorchTitan 0.4


@pytest.fixture(scope="module")
def package_of(tmp_path_factory):
    """Return a function that unpacks a release's package from the git history, once."""
    return cache(lambda release: unpack(RELEASES[release], tmp_path_factory.mktemp("released")))


class Sites:
    """Starts a hub and islands of any package in one folder. ``stack`` ends them."""

    def __init__(self, folder, corpus, stack):
        self._folder = folder
        self._config = write_config(folder, corpus)
        self._stack = stack
        self.spool = folder / "spool"

    def hub(self, package, method="diloco"):
        flags = f"--semi_sync.method={method}", "--transport.kind=hub"
        spools = [] if method == "gossip" else [str(self.spool)]
        hub = HubProcess(self._folder, *flags, heartbeat_timeout_s=60.0, spools=spools)
        self._stack.callback(hub.kill)
        with mock.patch.object(hub_process, "REPO", package):
            hub.start()
        self._links = {
            "hub": f"--transport.kind=hub --transport.urls={hub.url}",
            "spool": f"--transport.kind=spool --transport.dir={self.spool}",
        }
        return hub

    def island(self, package, number, kind, flags):
        words = f"--island.id {number} --model.n_layers=1 {self._links[kind]} {flags}".split()
        with mock.patch.object(real_run, "REPO", package):
            island = HandStarted(self._folder, self._config, *words, name=RUN)
        self._stack.callback(island.stop)
        return island


@pytest.fixture
def sites(tmp_path, corpus):
    with ExitStack() as stack:
        yield Sites(tmp_path, corpus, stack)


PATHS = [("diloco", "hub"), ("diloco", "spool"), ("gossip", "hub")]


@pytest.mark.timeout(400)
@pytest.mark.parametrize("method, kind", PATHS)
def test_an_island_of_1_0_is_told_to_upgrade_and_keeps_its_chain(method, kind, sites, package_of):
    """Its supervisor requeues a job whose state is "resume", also without a checkpoint."""
    hub = sites.hub(REPO, method)
    old = sites.island(
        package_of("1.0.0"), 0, kind, f"--semi_sync.method={method} --lighthouse.patience_s=10"
    )
    old.end(300)
    state = old.state(0)
    advice = "which cannot share a run; upgrade island 0"
    assert (state["state"], state["phase"]) == ("resume", "membership wait"), old.output
    assert re.search(advice, state["reason"])
    assert re.search(advice, hub.log.read_text())
    assert not old.events(0, "join", "inner")


@pytest.mark.timeout(400)
@pytest.mark.parametrize("method, kind", PATHS)
def test_a_hub_of_0_9_does_not_admit_a_new_island_and_its_run_goes_on(method, kind, sites, package_of):
    hub = sites.hub(package_of("0.9.0"), method)
    flags = f"--semi_sync.method={method} --training.steps=5000 --debug.pace_step_seconds=0.3 "
    flags += "--semi_sync.found=any --lighthouse.patience_s=10"
    old = sites.island(package_of("0.9.0"), 0, "hub", flags)
    old.until(lambda: old.step(0) > 0, 300)
    new = sites.island(REPO, 1, kind, flags)
    new.end(300)
    state = new.state(1)
    advice = rf"island 1 runs torchtitan-diloco {__version__} and the hub runs 0\.9\.0.*; upgrade the hub"
    assert (state["state"], state["phase"]) == ("resume", "membership wait"), new.output
    assert re.search(advice, state["reason"])
    step = old.step(0)
    old.until(lambda: old.step(0) > step + 10)
    members = httpx.get(f"{hub.url}/status", trust_env=False).json()["islands"]
    assert len(members) <= 1
    assert "Traceback" not in hub.log.read_text()


@pytest.mark.timeout(600)
def test_the_last_deltas_that_0_9_has_left_in_a_spool_are_merged_after_the_upgrade(
    sites, package_of, tmp_path
):
    flags = "--semi_sync.method=decoupled --semi_sync.num_islands=1 --training.steps=40 --debug.pace_step_seconds=0.3"
    hub = sites.hub(package_of("0.9.0"))
    old = sites.island(package_of("0.9.0"), 0, "spool", flags)
    old.until(lambda: old.events(0, "round"), 300)
    assert hub.terminate() == 0
    step = old.step(0)
    old.until(lambda: old.step(0) >= step + 2)
    old.trainers(0)[0].send_signal(signal.SIGTERM)
    old.end(300)
    left = {path.name.partition(".")[0].partition("-")[0] for path in (sites.spool / "up" / RUN).iterdir()}
    assert {"slot", "leave"} <= left, old.output

    hub = sites.hub(REPO)
    new = sites.island(REPO, 0, "spool", flags)
    assert new.end(300) == 0, new.output[-4000:] + hub.log.read_text()
    assert hub.terminate() == 0
    (fragment,) = stored_manifest(tmp_path / RUN / "syncer")["state"]["fragments"]
    assert fragment["tokens"] == 64 * len(new.events(0, "inner"))  # every step of both jobs, once
    assert "Traceback" not in hub.log.read_text()


@pytest.mark.timeout(400)
def test_a_tape_of_release_0_3_with_rda_replays(package_of, corpus, tmp_path):
    """The result is sent as float32, so that any other rounding of RDA would change the digests."""
    corpus = shutil.copytree(corpus, tmp_path / "corpus")
    manifest = json.loads((corpus / "manifest.json").read_text())
    del manifest["tokenizer"]["settings_sha256"]  # that release did not write it
    (corpus / "manifest.json").write_text(json.dumps(manifest))
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--semi_sync.fragments=2", "--semi_sync.merge.method=rda",
        "--semi_sync.codec.wire=int4", "--semi_sync.codec.result=fp32", "--model.n_layers=1", "--training.steps=20",
        "--debug.pace_step_seconds=0.4",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("0.3.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    assert any(len(event["participants"]) == 2 for event in old.events(0, "round"))
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests() and not has_fused_rda(str(new.path))


@pytest.mark.timeout(400)
def test_a_tape_of_release_0_7_with_leases_beyond_the_budget_replays(package_of, corpus, tmp_path):
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--data.assignment=elastic", "--model.n_layers=1",
        "--training.tokens=5000", "--debug.pace_step_seconds=0.4",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("0.7.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests() and not has_bounded_leases(str(new.path), 0)


@pytest.mark.timeout(400)
def test_a_tape_of_release_1_0_with_a_budget_replays(package_of, corpus, tmp_path):
    """That release estimated the run's tokens otherwise, which a fine schedule shows in every learning rate."""
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--semi_sync.fragments=2", "--semi_sync.sync_every=4",
        "--model.n_layers=1", "--training.tokens=2500", "--training.steps=1000", "--lr_scheduler.decay_ratio=0.9",
        "--debug.pace_step_seconds=0.2",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("1.0.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    assert len(old.events(0, "round")) > 8
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests()
