"""Decoupled DiLoCo's production islands and hub on a virtual clock."""

import itertools
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from harness.virtual_run import ScriptedClient, VirtualRun
from tests.helpers.decoupled import WIDTH, Toy, config_of
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig, OuterConfig
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.outer import registry
from torchtitan_diloco.store.tape import read_tape


def simulate(
    config: SemiSyncConfig,
    steps: int,
    step_s: Sequence[float] | Callable[[int], float],
    folder: Path | None = None,
    toy: type[Toy] = Toy,
    **network: Any,
) -> tuple[VirtualRun, list[Toy]]:
    """Run to the end, and check that every island then holds the hub's model."""
    toys = [toy(i, config.fragments) for i in range(config.num_islands)]
    data = lambda i: {"feed": toys[i], "ledger": Ledger(folder / f"island-{i}", i)} if folder else {}
    replicas, train = [each.replica for each in toys], lambda i, step: toys[i].train(step)
    seconds = step_s if callable(step_s) else step_s.__getitem__
    run = VirtualRun(config, steps, replicas, train, seconds, folder=folder, more=data, **network).run()
    for island, each in zip(run.islands, toys, strict=True):
        assert island.outer.lineage == run.hub.run.state.lineage
        assert torch.equal(each.values(), toys[0].values()) and each.values().isfinite().all()
        if island.setup.ledger:
            island.setup.ledger.close()
    return run, toys


def reference(config: SemiSyncConfig, steps: int, tapes: list[list[dict[str, Any]]]) -> np.ndarray:
    """The paper's learner and syncer in float64. The tapes supply only the order of events."""
    options, outer, count = config.decoupled, config.outer, config.fragments
    theta, velocity, versions = np.zeros((count, WIDTH)), np.zeros((count, WIDTH)), [0] * count
    inbox, pushed = {}, {}

    def syncer(slot: int, islands: list[int]) -> None:
        p = slot % count
        weights, deltas = [], []
        for delta, c_steps, c_tokens, base in (inbox.pop((m, p)) for m in islands):
            if c_steps and versions[p] - base <= options.max_staleness:
                weights.append(
                    c_tokens**2 / c_steps / (1 + options.staleness_discount * (versions[p] - base))
                )
                deltas.append(delta)
        pushed[slot] = None
        if deltas:
            merged = np.average(deltas, 0, weights)
            if config.merge.method == "rda":
                norms = np.linalg.norm(deltas, axis=1)
                direction = np.average(deltas / norms[:, None], 0, weights)
                merged = np.average(norms, 0, weights) * direction / np.linalg.norm(direction)
            velocity[p] = outer.momentum * velocity[p] + merged
            theta[p] -= outer.lr * (merged + outer.momentum * velocity[p])
            versions[p] += 1
            pushed[slot] = theta[p].copy()

    def learner(m: int):
        local, start, anchors = np.zeros((3, count, WIDTH))
        c_steps, held, base, step = np.zeros(count), [0] * count, [0] * count, 0
        for line in tapes[m]:
            while step < line["step"]:
                step += 1
                local += 0.1 * (np.sin(np.arange(WIDTH) * (m + 1.0) + step) - local)
                c_steps += 1
            if line["kind"] == "jump":
                step = line["to"]
            elif line["kind"] == "discard":
                local, start, c_steps, base = anchors.copy(), anchors.copy(), np.zeros(count), list(held)
            elif line["kind"] == "send":
                p = line["fragment"]
                inbox[m, p] = (
                    start[p] - local[p],
                    c_steps[p],
                    c_steps[p] * 10 * (m + 1),
                    min(base[p], held[p]),
                )
                start[p], c_steps[p], base[p] = local[p], 0, held[p] + 1
            elif line["kind"] == "apply":
                slot, p = line["slot"], line["slot"] % count
                while slot not in pushed:
                    if all((other, p) in inbox for other in line["takers"]):
                        syncer(slot, line["takers"])
                    yield
                if pushed[slot] is not None:
                    held[p], anchors[p] = held[p] + 1, pushed[slot]
                    if options.apply == "overwrite":
                        start[p], c_steps[p], base[p] = local[p], 0, held[p]
                    local[p], start[p] = pushed[slot] + local[p] - start[p], pushed[slot]

    learners = [learner(m) for m in range(len(tapes))]
    for _ in range(10 * steps):
        learners = [each for each in learners if next(each, "done") != "done"]
    assert not learners
    return theta


PAPER = {"apply": "overwrite", "staleness_discount": 0.0}
UPLOADS = {
    "in order": (0.1, 0.2, 0.3),
    "reversed": (0.9, 0.5, 0.1),
    "late": (0.1, 0.1, 6),
    "stale": (0.1, 7, 21),
}


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("uploads", UPLOADS)
@pytest.mark.parametrize(
    ("options", "rule"),
    [(PAPER, "mean"), (PAPER, "rda"), ({}, "mean"), ({"grace": 0, "max_staleness": 1}, "rda")],
)
def test_scripted_arrivals_match_the_numpy_model(
    tmp_path: Path, options: dict, rule: str, uploads: str
) -> None:
    config = config_of(3, options, merge=MergeConfig(method=rule))
    _, toys = simulate(config, 50, [1, 1.13, 1.71], tmp_path, upload_s=lambda h: UPLOADS[uploads][h.island])
    expected = reference(config, 50, [read_tape(str(tmp_path), i) for i in range(3)])
    np.testing.assert_allclose(toys[0].values(), expected, atol=1e-5)
    assert audit_run([tmp_path]).ok


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "least", "most"), [({}, 7.5, 8), ({"grace": 0}, 1, 7.4), ({"quorum": 8}, 7.9, 8)]
)
def test_grace_gathers_eight_islands_of_unequal_speed(options: dict, least: float, most: float) -> None:
    noise = random.Random(0)
    step_s = lambda i: (1.18 if i % 2 else 1.0) * noise.uniform(0.9, 1.1)
    run, _ = simulate(config_of(8, options, sync_every=24, fragments=24), 96, step_s)
    regular = [len(record.participants) for record in run.records[2:-24]]
    assert least <= np.mean(regular) <= most


@pytest.mark.ci
def test_an_island_half_as_fast_joins_every_merge_and_loses_no_step(tmp_path: Path) -> None:
    run, toys = simulate(config_of(3, sync_every=24, fragments=4, overlap=4), 120, [1, 1, 2], tmp_path)
    assert run.participants == 3 and run.goodput > 0.95
    assert toys[0].trained == 120 and toys[2].trained <= 62
    tokens = sum(10 * (toy.island + 1) * toy.trained for toy in toys)
    assert [state.tokens for state in run.hub.run.state.states] == [tokens] * 4
    (epoch,) = audit_run([tmp_path]).epochs
    assert (epoch.consumed, epoch.lost) == (sum(toy.trained for toy in toys), 0)


@pytest.mark.ci
def test_a_slow_link_skips_slots_instead_of_blocking() -> None:
    run, toys = simulate(config_of(2), 100, [1, 1], upload_s=lambda header: 19)
    assert len(run.records) < run.hub.run.clock.slots / 2 + 2
    assert [state.tokens for state in run.hub.run.state.states] == [30 * toys[0].trained] * 2


def test_a_delta_that_missed_its_merge_does_not_wait_for_an_island_that_hangs() -> None:
    hangs_once = itertools.chain([1] * 10, [60], itertools.repeat(1))
    step_s = lambda island: next(hangs_once) if island else 1
    late_once = lambda header: 6 if (header.island, header.slot) == (0, 1) else 0.1
    run, _ = simulate(config_of(2), 90, step_s, upload_s=late_once)
    assert [record.participants for record in run.records[:8]] == [(0, 1), (1,), *[(0,)] * 6]


def test_a_delta_that_is_too_stale_is_dropped_without_waiting_for_an_island_that_hangs() -> None:
    hangs_once = itertools.chain([1] * 45, [100], itertools.repeat(1))
    step_s = lambda island: next(hangs_once) if island else 1
    stuck_once = lambda header: 50 if (header.island, header.slot) == (0, 1) else 0.1
    run, _ = simulate(config_of(2, {"max_staleness": 1}, fragments=1), 90, step_s, upload_s=stuck_once)
    assert [record.participants for record in run.records[:8]] == [(0, 1), *[(1,)] * 4, (), (0,), (0,)]


@pytest.mark.ci
def test_a_dropped_delta_is_lost_and_its_samples_are_read_again(tmp_path: Path) -> None:
    stuck_once = lambda header: 50 if (header.island, header.slot) == (2, 1) else 0.1
    config = config_of(3, {"max_staleness": 2}, fragments=1)
    run, toys = simulate(config, 130, [1, 1, 1], tmp_path, upload_s=stuck_once)
    report = audit_run([tmp_path])
    (epoch,) = report.epochs
    lost_steps = run.islands[2].loop.token_account.counts().lost["stale"] // 30
    assert report.ok and lost_steps >= 8 and epoch.lost == 0
    assert epoch.consumed == sum(toy.trained for toy in toys) - lost_steps


@pytest.mark.ci
@pytest.mark.parametrize(
    "delayed, is_cut_off, is_averaged",
    [({0, 1}, True, True), ({0, 1}, False, False), ({1}, True, False)],
    ids=["the hub's outage", "slow links", "one island's outage"],
)
def test_only_the_long_deltas_of_the_hub_s_outage_are_averaged(monkeypatch, delayed, is_cut_off, is_averaged):
    def upload_s(header):
        return 40 if header.island in delayed and header.slot == 1 else 0.1

    def is_silent(client):
        is_delayed = 40 in client._uploads_s.values()
        return is_cut_off and is_delayed and 20 < client.network.clock.now < 50

    monkeypatch.setattr(ScriptedClient, "is_cut_off", property(is_silent))
    run, _ = simulate(config_of(2, fragments=1), 90, [1, 1], upload_s=upload_s)
    longest = max(run.records, key=lambda record: record.tokens)
    assert longest.tokens > 2 * run.records[0].tokens
    assert [record for record in run.records if record.is_carried] == [longest] * is_averaged


def test_an_island_recovers_from_non_finite_weights(tmp_path: Path) -> None:
    class Diverging(Toy):
        def train(self, step: int) -> int:
            if (self.island, self.trained) == (1, 10):
                self.model[0].data[0] = float("nan")
            return super().train(step)

    run, _ = simulate(config_of(3), 40, [1, 1, 1], tmp_path, Diverging)
    assert [r.participants for r in run.records if len(r.participants) < 3] == [(0, 2)]
    report = audit_run([tmp_path])
    assert report.ok and report.epochs[0].lost > 0


class WithAdam(Toy):
    def __init__(self, island: int, fragments: int) -> None:
        super().__init__(island, fragments)
        self.replica.optimizers = [torch.optim.AdamW(self.model.parameters())]
        sum(weight.sum() for weight in self.model).backward()
        self.replica.optimizers[0].step()


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        *({"merge": MergeConfig(method=name)} for name in registry.SHIPPED[registry.MERGE]),
        *({"codec": CodecConfig(wire=name, error_feedback=True)} for name in registry.SHIPPED[registry.WIRE]),
        {"outer": OuterConfig(name="adamw", lr=0.01)},
        {"mix_alpha": 0.5},
    ],
)
def test_every_rule_and_codec_merges_stale_deltas(settings: dict[str, Any]) -> None:
    run, _ = simulate(
        config_of(2, **settings), 30, [1, 1], toy=WithAdam, upload_s=lambda h: 0.1 + 6 * h.island
    )
    assert {record.participants for record in run.records} == {(0,), (0, 1)}
