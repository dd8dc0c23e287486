"""A third-party transport. It implements only the abstract methods, by delegating to a hub."""

import torch

from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import (
    Hello,
    Joined,
    Merge,
    Outcome,
    Transport,
    Waiting,
    register_transport,
)
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState, OuterStep

SENT: list[int] = []
"""Bytes of each payload."""


@register_transport("acme")
class Metered(Transport):
    def __init__(
        self, island: IslandConfig, lighthouse: LighthouseConfig, transport: TransportConfig, merge: Merge
    ) -> None:
        self.inner = HubTransport(island, lighthouse, transport, merge)

    def join(self, hello: Hello, state: OuterState) -> Joined:
        return self.inner.join(hello, state)

    def publish(self, state: OuterState) -> None:
        self.inner.publish(state)

    def progress(self, step: int) -> None:
        self.inner.progress(step)

    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        SENT.append(payload.numel())
        self.inner.offer(header, payload, outer_step)

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        return self.inner.result(slot, timeout_s)

    def withdraw(self) -> None:
        self.inner.withdraw()

    def heal(self, state: OuterState) -> Joined:
        return self.inner.heal(state)

    def waiting(self) -> Waiting | None:
        return self.inner.waiting()

    def stop(self) -> None:
        self.inner.stop()

    def leave(self, reason: str) -> str:
        return self.inner.leave(reason)
