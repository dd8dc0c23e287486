"""Each merge group's tensors take the outer step at the group's learning rate."""

import itertools
from dataclasses import replace

import numpy as np
import pytest
import torch

from harness.virtual_run import VirtualRun
from tests.helpers.decoupled import Toy, config_of
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import MergeConfig, MergeGroup, OuterConfig
from torchtitan_diloco.config.validation.consistency import agreement
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer.fragments import TensorSpec, balanced
from torchtitan_diloco.outer.history.amendments import LR, Amendment
from torchtitan_diloco.outer.kernels import tiles
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.sharded import Extent, Handle, ShardedTensor, copy_bytes, unsharded
from torchtitan_diloco.outer.state import FragmentState, StateStorage
from torchtitan_diloco.semi_sync.gateways.storage import ShardedStorage

SHAPES = {"a": (7, 3), "embed": (50, 4), "m": (), "z": (30,)}
FACTORS = {"a": 1.0, "embed": 2.5, "m": 0.3, "z": 1.0}
GROUPS = [
    MergeGroup(match="embed", method="mean", lr_factor=2.5),
    MergeGroup(match="m", method="rda", lr_factor=0.3),
    MergeGroup(match="z", method="rda"),
]
FRAGMENTS = balanced([TensorSpec(name, shape, torch.float32) for name, shape in SHAPES.items()], 2)


def spec_of(groups, **outer):
    """Return the spec as the hub and its workers receive it."""
    run = RunConfig()
    run.model.hf_assets_path, run.training.steps = "bundled:bpe2048", 1000
    run.semi_sync.merge.rules, run.semi_sync.outer = groups, OuterConfig(**outer)
    return RunSpec.from_json(RunSpec.of("run", agreement(run), FRAGMENTS, False).to_json())


def normal(numel, seed):
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("name", ["sgd", "adamw"])
@pytest.mark.parametrize("fragment", FRAGMENTS, ids=["0", "1"])
def test_steps_match_numpy_under_a_schedule_and_an_amendment(name, fragment, monkeypatch):
    monkeypatch.setattr(tiles, "PIECE", 13)  # so that tiles cross the tensors' ends
    spec = spec_of(GROUPS, name=name, lr=0.5, schedule="linear", weight_decay=0.1)
    state, anchor = spec.blank(), normal(fragment.numel, 9)
    held = FragmentState(anchor, None, 0, "", amendments=(Amendment("1", 2, {LR: [0.5, 0.2]}),))
    factors = np.concatenate([np.full(p.numel, FACTORS[p.spec.name]) for p in fragment.pieces])
    x, m, v = anchor.double().numpy(), 0.0, 0.0
    for slot, base in enumerate([0.5, 0.5, 0.2, 0.2]):
        delta, lr = normal(fragment.numel, slot), base * factors * (1 - 0.9 * spec.clock().share(slot))
        g, count = delta.double().numpy(), slot + 1
        if name == "sgd":
            m = 0.9 * m + g
            x = x - lr * (0.9 * m + g)
        else:
            m, v = 0.9 * m + 0.1 * g, 0.95 * v + 0.05 * g * g
            x = x - lr * (0.1 * x + m / (1 - 0.9**count) / (np.sqrt(v / (1 - 0.95**count)) + 1e-8))
        state.states[fragment.index] = held
        new = state.outer_step(fragment.index, slot)(Merged.of(delta))
        held = replace(held, anchor=new.anchor, momentum=new.momentum, extra=new.extra, version=count)
        np.testing.assert_allclose(held.anchor, x, atol=1e-5)


class LocalRanks:
    """Holds every rank's parts in this process."""

    def __init__(self):
        self.keys, self.parts = itertools.count(), {}

    def handle(self):
        return Handle(next(self.keys))

    def run(self, calls):
        return [call(*(self.part(each, rank) for each in args)) for rank, (call, *args) in calls.items()]

    def run_in_turn(self, calls, state=None):
        results = []
        for last_step in self.run(calls):
            state, result = last_step(state)
            results.append(result)
        return results

    def move(self, target, source, moves, phase):
        for move in moves:
            self.part(target, move.receiver)[move.target] = self.part(source, move.sender)[move.source]

    def part(self, value, rank):
        if isinstance(value, dict):
            return {name: self.part(each, rank) for name, each in value.items()}
        if not isinstance(value, ShardedTensor):
            return value
        new = torch.empty(value.part(rank).nbytes, dtype=torch.uint8)
        return self.parts.setdefault((value.handle.key, rank), new).view(value.dtype)


@pytest.mark.parametrize("fragment", FRAGMENTS, ids=["0", "1"])
def test_the_gateways_parts_step_like_the_whole(fragment):
    optimizer, numel = spec_of(GROUPS).optimizer().on(fragment), fragment.numel
    parts = (Extent(0, 0, 10), Extent(2, 10, numel - 20), Extent(4, numel - 20, numel))
    sharded = ShardedStorage(None, LocalRanks(), [parts], None)

    def step(storage, place):
        anchor, delta = (place(normal(numel, seed)) for seed in (0, 1))
        return storage.outer_step(optimizer, FragmentState(anchor, None, 0, ""), Merged.of(delta))

    whole = step(StateStorage(), torch.clone)
    in_parts = step(sharded, lambda values: copy_bytes(sharded.new_values(0), values))
    assert torch.equal(unsharded(in_parts.anchor), whole.anchor) and in_parts.digest == whole.digest


def test_a_decoupled_group_trains_like_a_run_at_its_rate():
    def train(lr, factor):
        merge = MergeConfig(rules=[MergeGroup(match="0", method="mean", lr_factor=factor)])
        toys = [Toy(0), Toy(1)]
        config = config_of(2, outer=OuterConfig(lr=lr), merge=merge)
        replicas = [toy.replica for toy in toys]
        VirtualRun(
            config, 32, replicas, train=lambda i, step: toys[i].train(step), step_s=lambda i: 1.0
        ).run()
        assert torch.equal(toys[0].values(), toys[1].values())
        return toys[0].values()

    grouped, slow, fast = train(0.5, 0.5), train(0.25, 1.0), train(0.5, 1.0)
    assert torch.equal(grouped, torch.stack([slow[0], fast[1]])) and not torch.equal(slow, fast)


def test_islands_compare_the_factor():
    plain, scaled = spec_of(GROUPS[2:]), spec_of([replace(GROUPS[2], lr_factor=2.0)])
    assert plain.settings["semi_sync.merge.rules"] == [{"match": "z", "method": "rda", "lr_factor": 1.0}]
    assert plain.differences(scaled) == ["semi_sync.merge.rules"]


@pytest.mark.parametrize(
    ("method", "factor", "message"),
    [
        ("local_sgd", "2", "cannot set lr_factor"),
        ("gossip", "2", "merge.rules.*gossip"),
        ("sync", "2", "merge.rules.*sync"),
        ("diloco", "0", "lr_factor.*greater than 0"),
        ("diloco", "nan", "lr_factor"),
    ],
)
def test_a_factor_that_cannot_apply_is_refused(tmp_path, method, factor, message):
    rule = f'{{ match = "embed", method = "mean", lr_factor = {factor} }}'
    (file := tmp_path / "run.toml").write_text(f'[semi_sync]\nmethod = "{method}"\nmerge.rules = [{rule}]\n')
    with pytest.raises(UserError, match=message):
        load_config(file, [])
