"""The production outer loop of several islands in one process, over a network without delays or faults."""

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial

from torch import nn

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.exchange.memory import Delivery, MemoryNet, MemoryTransport
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.semi_sync.base import SemiSync, Setup, make_method

TIMEOUT_S = 120.0
_TURN = threading.Lock()
"""Held by the island that is running, because the in-memory network is not thread-safe."""
_PROGRESS = threading.Condition(_TURN)


class IncompleteMerge(Exception):
    """Some training did not reach the model. Without network faults, this means that the guard rejected a delta."""


class BlockingTransport(MemoryTransport):
    """Waits for the other islands' threads without advancing virtual time, so scheduling cannot change a result."""

    def result(self, slot: int, timeout_s: float) -> Outcome:
        self.net.run(0.0)
        if slot in self.outcomes:
            _PROGRESS.notify_all()
        elif not _PROGRESS.wait_for(lambda: slot in self.outcomes, TIMEOUT_S):
            raise TimeoutError(f"slot {slot} has no outcome")
        outcome = self.outcomes.pop(slot)
        if outcome.status != "committed" or len(outcome.participants) != len(self.net.nodes):
            raise IncompleteMerge(f"slot {slot} did not merge all islands: {outcome.status} {outcome.reason}")
        return outcome


@contextmanager
def connected(
    config: SemiSyncConfig, replicas: Sequence[Replica], steps: int, tokens: int, run_id: str
) -> Iterator[tuple[list[SemiSync], Callable[[int], object]]]:
    """Join one island per replica. Yield their methods, and the function to call after each step of ``tokens`` per island."""
    net = MemoryNet(lambda boundary: Delivery(delays=(0.0,)))
    inbox, gossip = Inbox(), config.traits.gossip
    methods = []
    for island, replica in enumerate(replicas):
        group = IslandGroup()
        # Gossip sends messages per top-level module. Nesting the model saves most of them and changes no result.
        parts = [nn.Sequential(*replica.model_parts)] if gossip else replica.model_parts
        setup = Setup(
            config=config,
            steps=steps,
            island=island,
            incarnation="study",
            started=0.0,
            run_id=run_id,
            group=group,
            parameters=IslandParameters(parts, group),
            trace=Trace(None, island, "study"),
            drain=DrainFlag(),
            make_transport=partial(BlockingTransport, net=net),
            make_mailbox=partial(MemoryMailbox, inbox),
            replica=replica,
        )
        methods.append(make_method(setup))

    def after_inner_step(step: int, method: SemiSync) -> None:
        with nullcontext() if gossip else _TURN:
            method.after_inner_step(step, tokens)

    with ThreadPoolExecutor(len(methods)) as pool:

        def on_all(call: Callable[[SemiSync], object], blocks: bool) -> None:
            list((pool.map if blocks else map)(call, methods))

        def sync(step: int) -> None:
            # Threads are slow, so they run only at the steps where an island may wait for the others.
            streams = config.fragments > 1 or config.overlap > 0
            blocks = streams or step % config.sync_every == 0 or step == steps
            on_all(partial(after_inner_step, step), blocks)

        try:
            on_all(lambda method: method.join(0), blocks=gossip)
            net.run(TIMEOUT_S)  # deliver the membership
            yield methods, sync
        finally:
            on_all(lambda method: method.leave("done"), blocks=gossip)
