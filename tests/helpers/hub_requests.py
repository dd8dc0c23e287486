"""Island-to-hub messages, for tests that call the hub without HTTP."""

from collections.abc import Callable
from typing import Any

import torch

from harness.hub_islands import RUN, delta_of, fragments_of, settings_of
from torchtitan_diloco.config.schema.diloco import CodecConfig
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.storage.store import Store
from torchtitan_diloco.net.hub_messages import Hello, RunSpec
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.state import OuterState

SIZES = (5, 8)


class Clock:
    def __init__(self) -> None:
        self.t = 1000.0

    def __call__(self) -> float:
        return self.t


def write(upload: Upload, offset: int, chunk: bytes | memoryview) -> None:
    """Deliver a complete, intact chunk. Raise ValueError if it is out of range."""
    if chunk:
        upload.put(offset, chunk)
        upload.add(offset, offset + len(chunk))


def spec_of(islands: int = 2, sizes: tuple[int, ...] = SIZES, **changed: Any) -> RunSpec:
    settings = settings_of(islands, CodecConfig(), 4000) | changed
    return RunSpec(RUN, settings, sizes, False)


def fresh_state(islands: int = 2, sizes: tuple[int, ...] = SIZES) -> OuterState:
    anchors = [torch.zeros(size) for size in sizes]
    return OuterState.found(fragments_of(sizes), OuterSGD(0.7, 0.9, True), anchors, islands, hand_over=False)


class Talker:
    """An island that calls a hub directly. It applies nothing unless instructed to fetch the hub's state."""

    def __init__(self, hub: Hub, island: int, incarnation: str = "a") -> None:
        self.hub, self.member = hub, Member(island, incarnation)
        self.state = fresh_state()

    def hello(
        self, spec: RunSpec | None = None, overdue: bool = False, amend: bool = False
    ) -> dict[str, Any]:
        state = self.state.describe()
        return self.hub.join(Hello(self.member, spec or spec_of(), 0, state, overdue, amend))

    def join(self, amend: bool = False, **changed: Any) -> dict[str, Any]:
        """Join, uploading any requested state, until instructed to wait or fetch. ``changed`` overrides settings."""
        while (reply := self.hello(spec_of(**changed), amend=amend))["status"] == "upload":
            for name, ranges in reply["missing"].items():
                values = self.state.tensors()[name].view(torch.uint8).numpy().data
                for start, stop in ranges:
                    write(self.hub.bring(self.member, name), start, values[start:stop])
        return reply

    def enter(self, amend: bool = False, **changed: Any) -> None:
        reply = self.join(amend, **changed)
        assert reply["status"] == "take", reply
        self.take()
        self.hub.admit(self.member, self.state.slot)

    def take(self) -> None:
        offered = self.hub.offer_state(self.member)
        tensors = {
            name: self.hub.handshake.snapshots.tensor(offered["key"], name) for name in offered["tensors"]
        }
        self.state.restore(offered["state"], tensors)

    def header(self, slot: int, steps: int = 4, tokens: int = 40, finite: bool = True) -> Header:
        held = self.state.states[slot % len(SIZES)]
        return Header(
            self.member.island, slot, slot % len(SIZES), held.version, held.digest, held.lineage, held.tokens,
            steps, tokens, finite, {f"a/{self.member.island}": slot + 1}, {}, {"a": "0-9"}, False,
        )  # fmt: skip

    def say(self, slot: int, **how: Any) -> dict[str, Any]:
        return self.hub.announce(self.member, self.header(slot, **how))

    def send(self, slot: int, part: float = 1.0) -> None:
        fragment = slot % len(SIZES)
        plan = self.hub.run._merger._plans[fragment]
        payload = torch.empty(plan.nbytes, dtype=torch.uint8)
        plan.encode(delta_of(self.member.island, slot, SIZES[fragment]), payload)
        data = payload.numpy().data[: int(part * plan.nbytes)]
        write(self.hub.upload(self.member, slot, plan.nbytes), 0, data)

    def outcome(self, slot: int) -> dict[str, Any]:
        return self.hub.outcome(self.member, slot)

    def beat(self, idle_s: float = 0.0, step: int = 0) -> dict[str, Any]:
        return self.hub.beat(self.member, step, self.state.slot, idle_s)


def a_hub(clock: Callable[[], float] | None = None, store: Store | None = None, **rules: float) -> Hub:
    return Hub(
        Timeouts(**{"lease_s": 5.0, "hang_s": 600.0, "wait_s": 3600.0} | rules), store, clock or Clock()
    )


def a_run(hub: Hub, islands: int = 2, **changed: Any) -> list[Talker]:
    """Bootstrap a run and admit all islands. ``changed`` overrides settings."""
    talkers = [Talker(hub, island) for island in range(islands)]
    for talker in talkers:
        talker.join(**changed)
    for talker in talkers:
        talker.enter(**changed)
    return talkers


def merge(hub: Hub) -> bool:
    """Run the pending merge, if any."""
    job = hub.take_job()
    if job is not None:
        job.run()
        hub.done(job)
    return job is not None


def commit(hub: Hub, talkers: list[Talker], slot: int) -> None:
    """Have all islands contribute to a slot and fetch its result."""
    for talker in talkers:
        talker.say(slot)
    for talker in talkers:
        talker.send(slot)
    assert merge(hub)
    for talker in talkers:
        assert talker.outcome(slot)["status"] == "committed"
        talker.take()
