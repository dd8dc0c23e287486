"""Measure the hub's CPU time and control bytes per slot.

The hub's routes and core run in this process, without sockets or a disk, and merge fragments of 16 values. Scripted islands
make the requests of the real client: a heartbeat per step, a header and a payload per slot, and its long polls. They share a
corpus of 64 shards, with either data assignment. Time is virtual, with one second per step and ten steps per slot.

CPU time is that of the process, so it includes the scripts. Bytes are those of the paths, headers and JSON bodies in both
directions.
"""

import asyncio
import json
import random
import statistics
import time
from collections import Counter
from typing import Any

import torch
import xxhash

from harness.hub_islands import RUN, fragments_of, settings_of
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, DecoupledConfig
from torchtitan_diloco.exchange.hub_client.slots import POLL_S
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.routes import Service
from torchtitan_diloco.net.http.client import CHECKSUM, INCARNATION, ISLAND
from torchtitan_diloco.net.http.client import RUN as RUN_HEADER
from torchtitan_diloco.net.hub_messages import RunSpec, state_key
from torchtitan_diloco.net.hub_protocol import Admit, Heartbeat, Join, PollLog, PollRounds
from torchtitan_diloco.outer.outliers import DeltaReport
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.samples.assignment import lasting_share
from torchtitan_diloco.outer.samples.leases import ELASTIC, SETTING, Lease, Leases, Request, parse_name
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.data.leased import BARRIER_TERM, STALE_MARGIN
from torchtitan_diloco.semi_sync.guard.deltas import HISTORY

FRAGMENTS, STEPS_PER_SLOT, VALUES, SHARDS = 4, 10, 16, 64
SAMPLES_PER_SLOT = 5000
SOURCE = "0123456789abcdef"
HOLDS = {SOURCE: f"0-{SHARDS - 1}"}
PAYLOAD = torch.full((VALUES,), 1e-3).numpy().tobytes()
POLL, RESULT = f"wait={int(POLL_S)}", f"offset=0&size={len(PAYLOAD)}"


class Shards:
    """Each island reads its own shards, all of them in every slot."""

    def __init__(self, islands: int) -> None:
        self._positions = [dict.fromkeys(lasting_share(i, HOLDS, islands).streams, 0) for i in range(islands)]

    def read(self, island: int, samples: int) -> dict[str, Any]:
        """Return the fields of the island's header."""
        positions = self._positions[island]
        self._positions[island] = {name: at + samples // len(positions) for name, at in positions.items()}
        return {"positions": self._positions[island]}


class LeasedSamples:
    """Each island reads its leases in order and asks for more, as with ``data.assignment = "elastic"``."""

    def __init__(self, hub: Hub) -> None:
        self._hub, self._table = hub, Leases()
        self._unread: dict[int, dict[str, Lease]] = {}

    def read(self, island: int, samples: int) -> dict[str, Any]:
        if (table := self._hub.run.state.leases or self._table) is not self._table:
            self._table, self._unread = table, {}
            for name, lease in table.pools[SOURCE].leases.items():
                if lease.done < lease.size:
                    self._unread.setdefault(parse_name(name).island, {})[name] = lease
        unread, positions = self._unread.get(island, {}), {}
        if unread:
            name = min(unread, key=lambda name: parse_name(name).turn)
            positions[name] = min(unread[name].size, unread[name].done + samples)
        intervals = (
            DecoupledConfig().max_staleness + STALE_MARGIN if self._hub.policy.schedules else BARRIER_TERM
        )
        term = intervals * FRAGMENTS
        sources = {SOURCE: [10**9, SHARDS, term * samples]}
        return {
            "positions": positions,
            "lease": Request(term=term, turn=table.turn, keep=list(unread), sources=sources),
        }


class Island:
    """Calls the service as an ASGI server would. It parses no record, so that its own cost is constant."""

    def __init__(
        self, number: int, data: Shards | LeasedSamples, service: Service, traffic: Counter[str]
    ) -> None:
        self.number, self._service, self._hub, self._traffic = number, service, service.hub, traffic
        self._who = {RUN_HEADER: RUN, ISLAND: str(number), INCARNATION: "first"}
        self._data, self._random = data, random.Random(number)

    async def call(self, method: str, path: str, body: Any = None, query: str = "") -> bytes:
        is_chunk, received = isinstance(body, bytes), []
        content = body if is_chunk else b"" if body is None else json.dumps(body).encode()
        headers = self._who | {"accept-encoding": "gzip", "content-length": str(len(content))}
        if is_chunk:
            headers[CHECKSUM] = xxhash.xxh3_64_hexdigest(content)
        messages = [{"type": "http.request", "body": content}]

        async def receive() -> dict[str, Any]:
            return messages.pop() if messages else await asyncio.Future()

        async def send(message: dict[str, Any]) -> None:
            assert message.get("status", 200) == 200, (path, message)
            received.append(message.get("body", b""))
            self._traffic["bytes"] += sum(
                len(name) + len(value) + 4 for name, value in message.get("headers", ())
            )

        scope = {
            "type": "http",
            "method": method,
            "path": path,
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "client": ("127.0.0.1", 0),
        }
        await self._service.app(scope, receive, send)
        response = b"".join(received)
        self._traffic["requests"] += 1
        self._traffic["bytes"] += (
            len(path) + len(query) + sum(len(name) + len(value) + 4 for name, value in headers.items())
        )
        if "offset" not in query:
            self._traffic["bytes"] += len(content) + len(response)
        return response

    async def join(self, spec: RunSpec, state: OuterState) -> None:
        request = Join(spec.to_json(), 0, state.describe(), overdue=True).to_json()
        while missing := json.loads(await self.call("POST", "/join", request)).get("missing"):
            for name in missing:
                await self.call("PUT", f"/state/{name}", bytes(4 * VALUES), "offset=0")
        await self.call("POST", "/admit", Admit(0).to_json())

    async def beat(self, step: int, slot: int) -> None:
        await self.call(
            "POST", "/beat", Heartbeat(step, slot, 0.0, float(self._hub.policy.schedules)).to_json()
        )

    async def send(self, slot: int) -> None:
        held, steps = self._hub.run.state.states[slot % FRAGMENTS], FRAGMENTS * STEPS_PER_SLOT
        base = held.version, held.digest, held.lineage, held.tokens
        norms = [(round(self._random.uniform(1, 2), 3), steps) for _ in range(HISTORY + 1)]
        guard = DeltaReport("reject", 5.0, *norms.pop(), 100.0, tuple(norms))
        samples = self._random.randrange(SAMPLES_PER_SLOT // 2, SAMPLES_PER_SLOT)
        header = Header(
            self.number, slot, slot % FRAGMENTS, *base, steps, 4096 * FRAGMENTS * samples, True,
            skipped={}, holds=HOLDS, guest=False, guard=guard, **self._data.read(self.number, samples),
        )  # fmt: skip
        await self.call("POST", f"/slots/{slot}/header", header.to_json())
        await self.call("PUT", f"/slots/{slot}/payload", PAYLOAD, f"offset=0&of={len(PAYLOAD)}")

    async def await_outcome(self, slot: int) -> None:
        while b'"status":"open"' in await self.call("GET", f"/slots/{slot}/outcome", query=POLL):
            pass
        if not self._hub.policy.schedules:
            await self.call("GET", f"/slots/{slot}/result", query=RESULT)

    async def await_logged(self, start: str) -> None:
        while await self.call("POST", "/log", PollLog(start).to_json(), POLL) == b'{"entries":[]}':
            pass
        await self.call("GET", f"/log/{start}", query=RESULT)

    async def follow_rounds(self) -> None:
        known: list[int] = []
        while not self._service.ending():
            known = json.loads(await self.call("POST", "/rounds", PollRounds(known).to_json(), POLL))["open"]


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose time passes only when it is told to."""

    now = 0.0

    def time(self) -> float:
        return self.now

    async def advance(self, seconds: float) -> None:
        """Let the due timers and the woken long polls run, as they do between two requests."""
        self.now += seconds
        for _ in range(8):
            await asyncio.sleep(0)


async def run_slot(loop: VirtualLoop, hub: Hub, islands: list[Island], slot: int) -> None:
    """Make a slot's steps. The islands' step boundaries are evenly staggered."""
    start, last = state_key(hub.run.state.describe()), (slot + 1) * STEPS_PER_SLOT
    polls = [loop.create_task(island.await_logged(start)) for island in islands if hub.policy.schedules]
    for step in range(last - STEPS_PER_SLOT + 1, last + 1):
        for island in islands:
            await loop.advance(1 / len(islands))
            await island.beat(step, slot)
            if step == last:
                await island.send(slot)
                polls.append(loop.create_task(island.await_outcome(slot)))
    await asyncio.gather(*polls)
    assert len(hub.run.records[slot].participants) == len(islands)


async def run(
    loop: VirtualLoop, method: str, assignment: str, count: int, slots: int
) -> list[tuple[float, float, int]]:
    """Return each slot's CPU time in ms, its kilobytes and its requests."""
    settings = settings_of(count, CodecConfig(), 100_000) | {
        "semi_sync.method": method,
        "semi_sync.sync_every": FRAGMENTS * STEPS_PER_SLOT,
        "semi_sync.found": "any",
        "semi_sync.overlap": 4,
        SETTING: assignment,
    }
    fragments, traffic, faults, costs = fragments_of((VALUES,) * FRAGMENTS), Counter[str](), [], []
    spec, hub = RunSpec.of(RUN, settings, fragments, False), Hub(Timeouts(), now=loop.time)
    service = Service(hub, RUN, faults.append)
    state = OuterState.found(fragments, spec.optimizer(), [torch.zeros(VALUES)] * FRAGMENTS, count, False)
    data = LeasedSamples(hub) if assignment == ELASTIC else Shards(count)
    islands = [Island(number, data, service, traffic) for number in range(count)]
    async with service.app.router.lifespan_context(service.app):
        for island in islands:
            await island.join(spec, state)
        following = [loop.create_task(island.follow_rounds()) for island in islands if hub.policy.schedules]
        for slot in range(slots):
            traffic.clear()
            began = time.process_time()
            await run_slot(loop, hub, islands, slot)
            costs.append((1e3 * (time.process_time() - began), traffic["bytes"] / 1e3, traffic["requests"]))
        service.ending = lambda: True
        await loop.advance(POLL_S)
        await asyncio.gather(*following)
    assert not faults
    return costs


def measure(method: str, count: int, slots: int, assignment: str) -> dict[str, Any]:
    """Return the median cost of a slot, after every fragment's first."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        costs = runner.run(run(runner.get_loop(), method, assignment, count, FRAGMENTS + slots))[FRAGMENTS:]
    medians = (round(statistics.median(column), 1) for column in zip(*costs, strict=True))
    return {"method": method, "assignment": assignment, "islands": count} | dict(
        zip(("cpu_ms", "kb", "requests"), medians, strict=True)
    )
