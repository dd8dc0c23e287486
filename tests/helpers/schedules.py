"""Islands that read samples and exchange slots in memory, with an independent record of sample ids.

The islands use the real method, outer state, data assignment, sample order and ledger. The oracle (``Truth``) is unaware
of streams and positions: it applies set arithmetic to the ids used by inner steps and the offers included in each
committed slot. An offer's token count encodes its serial number.
"""

import hashlib
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from torchtitan_diloco.config.schema.diloco import MergeConfig, SemiSyncConfig
from torchtitan_diloco.data.auditing.audit import IslandLedger, Report, audit
from torchtitan_diloco.data.auditing.ledger import Ledger, read_ledger, read_reading
from torchtitan_diloco.data.reading.streams import Picks, Source, ids_of
from torchtitan_diloco.data.reading.walk import LeaseWalk, Walk
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.memory import MemoryNet, MemoryTransport
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.outer.fragments import Fragment, TensorSpec
from torchtitan_diloco.outer.history.lineage import have_diverged, tokens_of
from torchtitan_diloco.outer.kernels.tiles import Concatenated, Flat, whole
from torchtitan_diloco.outer.samples.assignment import split
from torchtitan_diloco.semi_sync import Setup
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import IslandPaths

SERIAL_BITS = 24
WINDOW_S = 1.0
Sample = tuple[str, int, int]
"""(source, epoch, id)"""


def source(name: str, samples: int, shards: int, weight: float = 1.0, present: str = "") -> Source:
    digest = hashlib.sha256(name.encode()).hexdigest()
    return Source.cut(digest, samples, shards=shards, seed=3, weight=weight, present=present)


class Weights:
    """Two numbers in place of a model."""

    specs = {"w": TensorSpec("w", (2,), torch.float32)}

    def __init__(self) -> None:
        self.local = torch.zeros(2)

    def present(self, fragment: Fragment) -> Concatenated:
        (piece,) = fragment.pieces
        return Flat(self.local[piece.start : piece.stop].clone())

    def scatter(self, fragment: Fragment, flat: torch.Tensor | None, alpha: float = 0.0) -> None:
        assert flat is not None and alpha == 0.0
        (piece,) = fragment.pieces
        self.local = self.local.clone()
        self.local[piece.start : piece.stop] = flat


@dataclass
class Feed:
    """A loader without tensors."""

    sources: list[Source]
    batch: int
    island: int
    walk: Walk = field(init=False)
    placed = True
    batches_per_step = 1

    def __post_init__(self) -> None:
        self.walk = Walk(self.sources, self.batch, phase=self.island)
        self.holds, self.positions, self.assign = self.walk.holds, self.walk.positions, self.walk.assign
        self.weigh = self.walk.weigh
        self.leases = LeaseWalk(self.sources, self.batch, phase=self.island)

    def describe(self) -> dict[str, Any]:
        about = {s.name: {"path": s.name, "samples": s.samples, "shards": s.shards} for s in self.sources}
        return {"seed": 0, "sources": about}

    def next_batch(self) -> list[Sample]:
        source, ids, epochs = (self.leases or self.walk).next_batch(0, self.batch)
        rows = zip(source.tolist(), epochs.tolist(), ids.tolist(), strict=True)
        return [(self.sources[s].name, epoch, number) for s, epoch, number in rows]


@dataclass
class Truth:
    """An oracle that tracks every sample by id."""

    read: set[Sample] = field(default_factory=set)
    offers: dict[int, list[Sample]] = field(default_factory=dict)
    """Samples that an island had read since any of its fragments committed, by offer serial."""
    learnt: dict[int, list[Sample]] = field(default_factory=dict)
    """Samples that the offered fragment had been trained on since it was last applied."""
    slots: dict[str, tuple[str, tuple[int, ...]]] = field(default_factory=dict)
    """Lineage -> (parent lineage, serials of the merged offers)."""

    fragment_of: dict[int, int] = field(default_factory=dict)
    """By offer serial."""
    came_from: dict[int, str] = field(default_factory=dict)
    """The history that the island held, by offer."""

    def committed(self, island: int, parent: str, lineage: str, outcome: Outcome) -> None:
        mask = (1 << SERIAL_BITS) - 1
        serials = tuple(outcome.tokens >> (SERIAL_BITS * i) & mask for i in outcome.participants)
        assert self.slots.setdefault(lineage, (parent, serials)) == (parent, serials)
        if island in outcome.participants:
            self.came_from[serials[outcome.participants.index(island)]] = parent

    def consumed(self, lineage: str) -> Counter[Sample]:
        """How often each sample entered the history that ends in ``lineage``.

        When histories diverge in one fragment, islands on both sides still exchange the other. Samples from the other
        side enter through that fragment, but may have been read only because that side's history lacks them. Such samples
        count once.
        """
        counts: Counter[Sample] = Counter()
        others: set[Sample] = set()
        for before, held, serial in self._history(lineage):
            if held == before:
                counts.update(self.offers[serial])
            else:
                others.update(self.offers[serial])
                assert self.consumed(held).keys().isdisjoint(self.offers[serial]), "read twice"
        counts.update(others - counts.keys())
        return counts

    def merged(self, lineage: str, fragments: int) -> list[Counter[Sample]]:
        """How often each sample entered each fragment in the history that ends in ``lineage``."""
        counts: list[Counter[Sample]] = [Counter() for _ in range(fragments)]
        for _, _, serial in self._history(lineage):
            counts[self.fragment_of[serial]].update(self.learnt[serial])
        return counts

    def half(self, lineage: str) -> set[Sample]:
        """Return samples that diverged islands read for slots missing from this history, but merged with another fragment.

        Whether they are reread depends on which other samples those islands had read by then.
        """
        theirs = (serial for before, held, serial in self._history(lineage) if held != before)
        return {sample for serial in theirs for sample in self.learnt[serial]} - self.consumed(lineage).keys()

    def _history(self, lineage: str) -> Iterator[tuple[str, str, int]]:
        """For every merged offer, give the lineage it was added to, its island's lineage, and its serial."""
        while lineage:
            lineage, serials = self.slots[lineage]
            for serial in serials:
                yield lineage, self.came_from.get(serial, lineage), serial


@dataclass
class Actor:
    """One incarnation of an island."""

    sim: "Schedule"
    island: int
    incarnation: str
    feed: Feed
    weights: Weights
    method: DiLoCo
    transport: MemoryTransport
    ledger: Ledger
    pending: list[Sample] = field(default_factory=list)
    since: list[list[Sample]] = field(default_factory=list)  # since each fragment was last applied
    outcome: Outcome | None = None
    met: set[int] = field(default_factory=set)
    """Fragments for which this incarnation has committed a slot."""
    healing: bool = False

    @property
    def alive(self) -> bool:
        return self.sim.net.nodes.get(self.island) is self.transport

    def history(self) -> list[tuple[str, str]]:
        assert self.method.outer is not None
        return [(state.digest, state.lineage) for state in self.method.outer.states]

    def still_pending(self, outer: Any, entries: int) -> list[Sample]:
        """Return the samples read and not discarded at the end of a slot. ``outer`` and ``entries`` predate any heal."""
        method = self.method
        assert method.outer is not None
        now = method.outer.describe()
        if (
            method.loop.data.reassigns
        ):  # unless the missed slots failed, in which case it keeps its own weights
            return self.pending if now["fragments"] == outer["fragments"] else []
        if method.loop.session.rejoins != entries or have_diverged(outer, now):
            return []
        if now["fragments"] != outer["fragments"]:
            # Samples that an earlier incarnation read beyond this point belong to that incarnation.
            settled = self.sim.truth.consumed(method.outer.lineage)
            return [sample for sample in self.pending if sample not in settled]
        return self.pending

    def enter(self, checkpoint: "tuple[Any, ...] | None") -> None:
        sim, method = self.sim, self.method
        method.loop.session.outer = method.run_entry.gateway.initial_state(
            [whole(self.weights.present(f)) for f in method.loop.fragments]
        )
        self.since = [[] for _ in method.loop.fragments]
        if checkpoint is not None:
            (description, tensors), positions, self.weights.local, self.pending, since = checkpoint
            self.pending, self.since = list(self.pending), list(map(list, since))
            method.restore(description, tensors)
            self.feed.assign(positions)
        before = self.history(), self.feed.positions()
        method.run_entry.load(method.run_entry._connect, 0)
        if (self.history(), self.feed.positions()) != before:
            self.pending = []
        self.forget()
        sim.net.at(sim.pause(), self.window)

    def forget(self) -> None:
        """Clear the sample records of fragments that were applied or copied from peers."""
        self.since = [
            ids if steps else []
            for ids, steps in zip(self.since, self.method.loop.counters.steps, strict=True)
        ]

    def offer(self, fragment: int) -> int:
        """Record the next offer's samples and return its serial."""
        truth = self.sim.truth
        serial = len(truth.offers)
        truth.offers[serial], truth.learnt[serial] = list(self.pending), list(self.since[fragment])
        truth.fragment_of[serial] = fragment
        return serial

    def window(self) -> None:
        """Some inner steps, then the slot."""
        sim, method = self.sim, self.method
        if not self.alive or method.outer is None or method.outer.slot >= sim.slots:
            return
        for _ in range(0 if method.loop.data.idle else sim.random.randrange(1, sim.steps + 1)):
            samples = self.feed.next_batch()
            self.pending += samples
            self.since = [ids + samples for ids in self.since]
            sim.truth.read.update(samples)
            self.weights.local -= sim.random.random()
            method.count(0, 1)
            if sim.random.random() < sim.save:
                self.save()
            if sim.random.random() < sim.kill:
                return sim.net.crash(self.island)
        if sim.random.random() < sim.poison and self.pending:
            self.weights.local[0] = float("nan")
        serial = self.offer(method.loop.clock.fragment_of(method.outer.slot))
        method.loop.counters.tokens = [serial << (SERIAL_BITS * self.island)] * len(method.loop.fragments)
        method.send(method.outer.slot)

    def poll(self) -> None:
        method = self.method
        if not self.alive or method.outer is None or self.healing:
            return None
        if not method.loop.flights:
            return self.make_way()
        parent, flight = method.outer.lineage, method.loop.flights[0]
        outcome = method.syncs.gateway.poll(flight, 0, patient=False)
        if outcome is None:
            return None
        if outcome.status == "failed" and not flight.finite:
            self.pending = []
        if outcome.status == "committed":
            self.met.add(flight.fragment)
            self.sim.truth.committed(self.island, parent, method.outer.lineage, outcome)
            if method.loop.data.reassigns or self.island in outcome.positions:
                self.pending = []
        self.outcome = outcome
        return self.settle()

    def make_way(self) -> None:
        """When finished, leave the run if this island would block peers that continue from a different history."""
        assert self.method.outer is not None
        if self.method.outer.slot >= self.sim.slots:
            self.transport._look_around()
            if self.transport.outranked:
                self.transport.leave("done")

    def settle(self) -> None:
        assert self.outcome is not None
        if not self.alive:
            return
        sim = self.sim
        assert self.method.outer is not None
        flight, before = (
            self.method.loop.flights[0],
            (self.method.outer.describe(), self.method.loop.session.rejoins),
        )
        try:
            self.method.settle(self.outcome, 0, 0.0)
        except Resumable:  # no donor is available yet
            self.method.loop.flights.insert(0, flight)
            self.healing = True
            sim.net.at(WINDOW_S, self.settle)
            return
        self.pending = self.still_pending(*before)
        self.forget()
        self.healing = False
        self.transport.publish(self.method.outer)
        if self.method.loop.flights:  # the island is behind and no peer published the slot, so it was resent
            return
        if sim.random.random() < sim.save:
            self.save()
        if sim.random.random() < sim.leaving:
            self.transport.leave("test")
            sim.gone(self.island)
            return
        sim.net.at(sim.pause(), self.window)

    def save(self) -> None:
        weights, since = self.weights.local.clone(), list(map(list, self.since))
        kept = (self.method.state(), self.feed.positions(), weights, list(self.pending), since)
        self.sim.checkpoints[self.island] = kept


class Schedule:
    """A run under a fault script.

    ``holdings`` lists each island's sources, and ``before`` is a stopped run to resume. With two ``fragments``, shards
    stay with the initial members.
    """

    def __init__(
        self,
        folder: Path,
        holdings: list[list[Source]],
        seed: int,
        script: Any = None,
        *,
        slots: int = 6,
        calm: bool = False,
        before: "Schedule | None" = None,
        fragments: int = 1,
        elastic: bool = False,
    ) -> None:
        self.settings = {"data.assignment": "elastic"} if elastic else {}
        self.random = random.Random(seed)
        self.folder, self.holdings, self.slots = folder, holdings, slots
        self.batch, self.steps = self.random.randrange(1, 4), self.random.randrange(1, 4)
        self.save = self.random.choice([0.0, 0.2, 0.6])
        self.kill = self.random.choice([0.0, 0.0, 0.02, 0.05])
        self.poison = self.random.choice([0.0, 0.0, 0.1])
        self.leaving = self.random.choice([0.0, 0.0, 0.05])
        self.revivals = self.random.choice([0, 1])
        late = self.random.randrange(len(holdings)) if self.random.random() < 0.3 else 0
        if calm:
            self.batch, self.steps, self.save = 2, 3, 1.0
            self.kill = self.poison = self.leaving = 0.0
            self.revivals = late = 0
        if fragments > 1:
            # Samples that caused non-finite values are skipped for one fragment but count for the other. After a rollback
            # past the first slots, fragments may also resume from different histories. The oracle models only one history.
            self.poison, self.save = 0.0, 1.0
            late = 0 if before else late
        self.fragments = fragments
        self.net = MemoryNet(script)
        self.truth = before.truth if before else Truth()
        self.actors: dict[int, Actor] = {}
        self.every: list[Actor] = []
        self.checkpoints: dict[int, Any] = before.checkpoints if before else {}
        self.ticks = before.ticks if before else 0
        self.net.now = before.net.now if before else 0.0
        self.founders = len(holdings) - late
        self.sources = {s.name: s for holding in holdings for s in holding} | (
            before.sources if before else {}
        )
        # All islands resume from the most advanced one, as after a rendezvous.
        furthest = sorted(range(len(holdings)), key=lambda i: (-self._saved_tokens(i), i))
        for island in furthest:
            if island < self.founders:
                self.start(island)
            else:
                self.net.at(self.random.uniform(1.0, 6.0), partial(self.start, island))
        self.net.on_crash = self.gone

    def _saved_tokens(self, island: int) -> int:
        return tokens_of(self.checkpoints[island][0][0]["outer"]) if island in self.checkpoints else 0

    def pause(self) -> float:
        return WINDOW_S * self.random.uniform(0.5, 1.5)

    def start(self, island: int) -> None:
        if island in self.net.nodes or (not self.net.nodes and self.every and not self.revivals):
            return
        incarnation = f"{len(self.every):05d}"
        feed, weights = Feed(self.holdings[island], self.batch, island), Weights()
        ledger = Ledger(self.folder / f"island-{island}", island, clock=self.tick)
        transport: list[MemoryTransport] = []

        def make(merge: Any) -> MemoryTransport:
            if not transport:
                transport.append(MemoryTransport(merge, self.net))
            return transport[0]

        config = SemiSyncConfig(
            num_islands=self.founders,
            sync_every=self.fragments,
            fragments=self.fragments,
            merge=MergeConfig(weight="equal"),
        )
        setup = Setup(
            config=config, steps=10**6, island=island, incarnation=incarnation, started=0.0, run_id="run",
            group=IslandGroup(), parameters=weights, trace=Trace(None, island, incarnation), drain=DrainFlag(),
            make_transport=make, feed=feed, ledger=ledger, settings=self.settings,
        )  # fmt: skip
        method = DiLoCo(setup)
        method.syncs.retry_s = 0.0
        make(method.loop.session.wire.merge)
        actor = Actor(self, island, incarnation, feed, weights, method, transport[0], ledger)
        self.actors[island] = actor
        self.every.append(actor)
        actor.enter(self.checkpoints.get(island))

    def tick(self) -> float:
        """Return strictly increasing virtual time for the ledgers."""
        self.ticks += 1
        return self.net.now + self.ticks * 1e-9

    def gone(self, island: int) -> None:
        """Schedule a restart of the island. A run that has lost all its islands is restarted at most once."""
        if island in self.actors:
            self.actors[island].ledger.close()
        if not self.net.nodes and self.revivals:
            self.revivals -= 1
            self.net.at(self.random.uniform(1.0, 6.0), partial(self._revive, island))
        elif self.net.nodes:
            self.net.at(self.random.uniform(1.0, 6.0), lambda: self.start(island) if self.net.nodes else None)

    def _revive(self, island: int) -> None:
        self.revivals += 1
        self.start(island)
        self.revivals -= 1

    @mock.patch(
        "torchtitan_diloco.outer.history.rollback._BITS", 1024
    )  # these token counts hold serial numbers
    def run(self, limit: int = 200_000) -> None:
        for _ in range(limit):
            if not self.net.step():
                return
            for actor in list(self.actors.values()):
                actor.poll()
        raise AssertionError("the run does not come to an end")

    # ---- comparison ------------------------------------------------------------------------------------------------

    def accounts(self) -> list[IslandLedger]:
        found = []
        for folder in sorted(self.folder.glob("island-*")):
            entries, broken = read_ledger(folder / IslandPaths.ledger)
            assert broken == 0
            found.append(
                IslandLedger(int(folder.name[7:]), entries, read_reading(folder / IslandPaths.reading))
            )
        return found

    def check(self) -> Report:
        """Compare the audit with the oracle and return the audit."""
        report = audit(self.accounts())
        assert report.problems == []
        consumed = self.truth.consumed(report.lineage)
        assert max(consumed.values(), default=0) <= 1, "a sample entered the anchor twice"
        live = {a.method.outer.lineage for a in self.actors.values() if a.alive and a.method.outer}
        if self.finished():
            # Islands adopt the longer of a fragment's two histories at its next slot, which recent joiners have not
            # reached.
            unmet = any(len(a.met) < self.fragments for a in self.actors.values() if a.alive)
            assert report.lineage in live and (len(live) == 1 or unmet)
        half = self.truth.half(report.lineage)
        for row in report.epochs:
            told = self.lost_ids(row.source, report, row.epoch)
            entered = consumed.keys() | (half - told)
            ids = {s for s in entered if s[:2] == (row.source, row.epoch)}
            assert row.consumed == len(ids), row
            assert row.repeated == row.in_flight == 0
            lost = {s for s in self.truth.read - entered if s[:2] == (row.source, row.epoch)}
            assert told == lost, row
            total = row.consumed + row.lost + row.deferred + row.unread
            assert total == row.samples and row.lost == len(lost), row
        seen = {(row.source, row.epoch) for row in report.epochs}
        assert {s[:2] for s in self.truth.read} <= seen
        return report

    def lost_ids(self, source: str, report: Report, epoch: int) -> set[Sample]:
        found: set[Sample] = set()
        for row in report.epochs:
            if (row.source, row.epoch) != (source, epoch):
                continue
            for lost in row.ranges:
                shard = split(lost.stream)[1]
                count = lost.end - lost.begin
                numbers = torch.arange(lost.begin, lost.end).numpy()
                picks = Picks(numbers * 0, numbers * 0 + shard, numbers)
                ids, epochs = ids_of(picks, [self.sources[source]])
                assert set(epochs.tolist()) <= {epoch} and count > 0
                found |= {(source, epoch, number) for number in ids.tolist()}
        return found

    def finished(self) -> bool:
        alive = [a for a in self.actors.values() if a.alive]
        return bool(alive) and all(a.method.outer.slot >= self.slots for a in alive)

    def close(self) -> None:
        for actor in self.every:
            actor.ledger.close()
