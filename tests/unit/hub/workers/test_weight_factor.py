"""A contribution's weight factor reaches the worker that merges it."""

import asyncio

import torch

from tests.helpers.hub_requests import fresh_state, spec_of
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.remote_tensor import remote_tensor
from torchtitan_diloco.hub.workers.pool import Worker, WorkerPool
from torchtitan_diloco.hub.workers.service import Arrival, WorkerService, WorkerState
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import FragmentState


def test_a_worker_applies_the_weight_factor(tmp_path):
    service, held = (
        WorkerService("run", tmp_path, "secret", Access()),
        WorkerState("", {"anchor": torch.zeros(5)}),
    )
    worker, state, contributions = Worker("", "", "run", "secret", trusted=False), fresh_state(), []
    worker.do = lambda op, **request: asyncio.run(service._merge(held, request))
    remote = lambda key: remote_tensor(worker.handle(key), 5, torch.float32)
    state.states[0] = FragmentState(remote("anchor"), None, 0, "")
    for island, factor in enumerate((1.0, 1 / 3)):
        arrival = held.arrivals[str(island)] = Arrival(Upload(20), "payload", Member(island, "a"))
        arrival.upload.data.view(torch.float32).fill_(island)
        contributions.append(Contribution(island, 3, 3, remote(str(island)), factor=factor))
    pool = WorkerPool([worker])
    job = pool.job(0, 0, contributions, pool.merger(spec_of()), state)
    job.run()
    pool.close()
    assert job.weights == (0.75, 0.25)
    assert held.tensors[job.payload.handle.key].view(torch.float32).tolist() == [0.25] * 5
