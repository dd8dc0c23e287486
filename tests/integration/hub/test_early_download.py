"""A job downloads the hub's state while it loads its checkpoint, and its join continues that download."""

import socket
from contextlib import ExitStack

import pytest
import torch

from harness.hub_islands import RUN, HubIsland
from harness.threaded_run import serving
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.exchange.hub_client.state_transfer import EarlyDownload
from torchtitan_diloco.hub.workers.process import PoolConfig
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import StateStorage
from torchtitan_diloco.util.runtime import failures

pytestmark = pytest.mark.ci

SIZES = (8192,) * 4
TENSORS = 2 * len(SIZES)


class Run:
    """Island 0 has trained on, and the hub's log no longer reaches back to the state of island 1, which is ``late``."""

    def __init__(self, hub, stack, monkeypatch):
        self.hub, self._stack = hub._hub, stack
        self.url = hub.url
        self.old, self.late = self.island(0), self.island(1)
        self.old.join()
        self.old.run(4)
        self.late.state = self.old.state.copy()
        self.old.run(8)
        self.hub.run.log.clear()
        self.tensors = []  # the paths of the downloads from snapshots
        self.cut_after = None
        get = HubLink.get

        def listed_get(link, path, into, moved):
            if into.nbytes == 4 * SIZES[0]:  # results are smaller
                if self.cut_after == len(self.tensors):
                    self.cut_after = None
                    raise Resumable("the checkpoint is loaded")
                self.tensors.append(path)
            get(link, path, into, moved)

        monkeypatch.setattr(HubLink, "get", listed_get)

    def island(self, number):
        island = HubIsland(number, [self.url], 1, SIZES, CodecConfig(wire="fp4_e3m0"))
        self._stack.callback(island.transport.leave, "done")
        return island

    def download(self, island=1, storage=None, url=None, sizes=SIZES):
        config = TransportConfig(kind="hub", urls=[url or self.url])
        return EarlyDownload(config, RUN, Member(island, "a"), sizes, storage or StateStorage())

    def load(self, early=None):
        """Load the checkpoint so slowly that the download ends first."""
        early = early or self.download()
        early.start(self.late.state.describe())
        early._thread.join(HANG_S)
        assert "early-download" not in failures
        return early

    def join(self, early):
        self.late.transport.early_download = early
        self.late.join()
        assert self.late.state.describe() == self.old.state.describe()
        torch.testing.assert_close(self.late.state.tensors(), self.old.state.tensors(), rtol=0, atol=0)


@pytest.fixture
def run(tmp_path, monkeypatch):
    with serving(tmp_path) as hub, ExitStack() as stack:
        yield Run(hub, stack, monkeypatch)


@pytest.mark.sample(1)
@pytest.mark.parametrize("arrived", [0, 3, TENSORS])
def test_the_join_finishes_the_same_snapshot_although_the_run_has_moved_on(run, arrived):
    run.cut_after = arrived
    early = run.load()
    assert len(run.tensors) == arrived
    assert run.hub.membership.holder(1) is None
    run.old.run(13)
    continue_download = run.late.transport._states.continue_download

    def after_a_tick(*arguments):
        run.hub.handshake.snapshots.tidy()
        continue_download(*arguments)

    run.late.transport._states.continue_download = after_a_tick
    run.join(early)
    assert len(run.tensors) == len(set(run.tensors)) == TENSORS


@pytest.mark.slow
def test_a_hub_with_workers_serves_the_early_download_too(tmp_path, monkeypatch):
    with serving(tmp_path, pool=PoolConfig(1)) as hub, ExitStack() as stack:
        run = Run(hub, stack, monkeypatch)
        run.cut_after = 3
        early = run.load()
        assert len(run.tensors) == 3
        run.old.run(13)
        run.join(early)
    assert len(run.tensors) == len(set(run.tensors)) == TENSORS


def test_a_snapshot_from_which_the_log_does_not_lead_on_is_dropped(run):
    run.cut_after = 3
    early = run.load()
    run.old.run(12)
    run.hub.run.log.clear()
    run.join(early)
    assert len(run.tensors) == 3 + TENSORS


def test_nothing_is_downloaded_if_the_log_will_do(run):
    run.late.state = run.old.state.copy()
    run.old.run(11)
    run.join(run.load())
    assert not run.tensors


def test_nothing_is_downloaded_from_a_hub_that_is_behind_the_checkpoint(run):
    run.late.state.slot = 100
    assert run.load().hand_over(pytest.fail) is None
    assert not run.tensors


def test_no_other_download_loses_its_snapshot(run):
    for island in (2, 3):
        run.cut_after = 0
        run.load(run.download(island))
        run.old.run(run.old.state.slot + 1)
    assert run.load().hand_over(pytest.fail) is None


def test_a_joiner_that_moves_on_from_its_early_snapshot_costs_no_other_reader_its_own(run):
    snapshots = run.hub.handshake.snapshots
    run.load(run.download(2))
    theirs = snapshots._readers[Member(2, "a")]
    run.old.run(9)
    early = run.load()
    run.old.run(10)
    run.join(early)
    assert snapshots.tensor(theirs, "anchor.0").numel() == SIZES[0]


def test_the_hub_of_another_model_is_left_for_the_join_to_refuse(run):
    run.load(run.download(sizes=SIZES[:3]))
    assert run.hub.membership.holder(1) is None


def test_a_hub_that_does_not_answer_does_not_delay_the_join(run):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        early = run.download(url=f"http://127.0.0.1:{silent.getsockname()[1]}")
        early.start(run.late.state.describe())
        assert early.hand_over(pytest.fail) is None and early._thread.is_alive()
    until(lambda: not early._thread.is_alive())


def test_the_checkpoints_state_leaves_the_memory_only_if_another_arrives(run, tmp_path, monkeypatch):
    monkeypatch.setattr(buffer_pool, "SMALL", 64)
    tensors = {name: torch.ones(8192) for name in ("anchor.0", "residual.0", "momentum.0")}
    is_mapped = lambda: [name for name, tensor in tensors.items() if vars(tensor).get("offloaded")]
    early = run.download(storage=StateStorage(tmp_path))
    early.loaded("anchor.0", tensors["anchor.0"])
    early.loaded("residual.0", tensors["residual.0"])
    assert is_mapped() == []
    run.load(early)
    assert is_mapped() == ["anchor.0"]
    early.loaded("momentum.0", tensors["momentum.0"])
    assert is_mapped() == ["anchor.0", "momentum.0"]
