"""An averaged buffer gets the weighted mean of the islands' values, whatever happens to the parameters around it."""

from dataclasses import replace

import pytest
import torch

from harness.settings import run_config
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig, MergeGroup, OuterConfig
from torchtitan_diloco.config.validation.consistency import agreed_settings
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.outer_factory import build_optimizer, with_lr_factors
from torchtitan_diloco.outer import buffers
from torchtitan_diloco.outer.codec import registered
from torchtitan_diloco.outer.delta import PseudoGradient, square_norm_of_delta
from torchtitan_diloco.outer.fragments import TensorSpec, fingerprint, whole_model
from torchtitan_diloco.outer.kernels.tiles import Flat
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.optim.registry import _OPTIMIZERS, register_outer_optimizer
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.compression import Compressor

SHAPES = {"a_stat": (3,), "b": (70, 77), "c_stat": (9, 31), "d_stat": (), "e": (41, 53), "f_stat": (5,)}
STEPPED = whole_model([TensorSpec(name, shape, torch.float32) for name, shape in SHAPES.items()])
AVERAGED = whole_model([TensorSpec(n, shape, torch.float32, "stat" in n) for n, shape in SHAPES.items()])
IS_BUFFER = torch.cat([torch.full((p.numel,), p.spec.is_averaged) for p in AVERAGED[0].pieces])


class Run:
    """Islands that send from one outer state. The last of them merges, and encodes the result as a hub does."""

    def __init__(self, islands=2, codec=None, merge=None, outer=None, fragments=AVERAGED, anchor=None):
        merge = merge or MergeConfig()
        outer = outer or OuterConfig()
        self.wires = [
            Compressor(codec or CodecConfig(), merge, fragments, "run", i, islands, outer=outer)
            for i in range(islands)
        ]
        optimizer = with_lr_factors(build_optimizer(outer, SlotClock(1, 100, 1)), merge, fragments)
        anchor = torch.ones(len(IS_BUFFER)) if anchor is None else anchor
        self.state = OuterState.found(fragments, optimizer, [anchor])

    @property
    def anchor(self):
        return self.state.states[0].anchor

    def sync(self, values):
        """Commit a slot in which each island has its row of ``values``. Return their weighted mean in float64."""
        slot = self.state.slot
        sent = []
        for i, wire in enumerate(self.wires):
            delta = PseudoGradient(self.state.fragments[0], self.anchor, Flat(values[i].clone()))
            sent.append(Contribution(i, 1, 10 + (i + slot) % 7, wire.encode(0, slot, delta)))
        merger = self.wires[-1].merge
        result, weights = merger.own(0, slot, range(len(merger.sizes(0))), sent)
        assert result.nbytes == sum(merger.result_sizes(0, slot)) or merger.weights_in(0, result)
        step = self.state.outer_step(0, slot)(merger.decode(0, result).weighted(weights))
        assert step.finite
        self.state.commit(slot, 0, step, [], 1, {}, {})
        for wire in self.wires:
            wire.settle(0, slot, committed=True, counted=True)
        return torch.tensor(weights, dtype=torch.float64) @ values.double()

    def decay(self):
        """Let every value fall by orders of magnitude, and yield the islands' mean after each slot."""
        generator = torch.Generator().manual_seed(0)
        for slot in range(1, 5):
            yield self.sync(
                (torch.rand(len(self.wires), len(IS_BUFFER), generator=generator) + 0.1) * 1e-3**slot
            )

    def assert_averages(self):
        lowest = []
        for mean in self.decay():
            lowest.append(self.anchor[~IS_BUFFER].min())
            torch.testing.assert_close(self.anchor[IS_BUFFER].double(), mean[IS_BUFFER], rtol=1e-6, atol=0)
        assert not any(state[IS_BUFFER].any() for state in self.state.states[0].buffers().values())
        assert min(lowest) < 0, "the parameters have not overshot, so the case shows nothing"


@pytest.mark.parametrize("islands", [2, 5], ids=["whole", "sliced"])
@pytest.mark.parametrize("wire", registered())
def test_no_codec_or_error_feedback_reaches_a_buffer(wire, islands):
    Run(islands, CodecConfig(wire=wire, error_feedback=True)).assert_averages()


@pytest.mark.parametrize(
    "settings",
    [
        {"codec": CodecConfig(wire="topk_2bit", error_feedback=True, result="exact")},
        {"codec": CodecConfig(result="int4", result_feedback=True, rounding="stochastic")},
        {"merge": MergeConfig(method="rda"), "codec": CodecConfig(wire="int4")},
        {"merge": MergeConfig(method="ties", consensus=True), "codec": CodecConfig(wire="int8")},
        {"merge": MergeConfig(rules=[MergeGroup(match="stat", method="dare", lr_factor=3)])},
        {"outer": OuterConfig(adaptive=True)},
        {"outer": OuterConfig(lr=1.5, momentum=0, nesterov=False)},
        {"outer": OuterConfig(name="adamw", weight_decay=0.1)},
    ],
    ids=["exact", "result", "rda", "ties", "match", "adaptive", "lr", "adamw"],
)
def test_no_merge_rule_or_outer_optimizer_reaches_a_buffer(settings):
    Run(3, **settings).assert_averages()


def test_a_plug_in_gets_only_the_parameters(monkeypatch):
    monkeypatch.setattr(_OPTIMIZERS, "entries", dict(_OPTIMIZERS.entries))
    seen = set()

    @register_outer_optimizer("twice", state=["total"], whole_tensors=True)
    def step(weights, delta, state, context):
        seen.add(context.name)
        state["total"] += delta
        weights -= 2 * state["total"]

    Run(outer=OuterConfig(name="twice")).assert_averages()
    assert seen == {"b", "e"}


def test_the_parameters_take_the_same_steps_under_both_rules():
    averaged = Run()
    stepped = Run(fragments=STEPPED)
    for _ in zip(averaged.decay(), stepped.decay(), strict=True):
        assert torch.equal(averaged.anchor[~IS_BUFFER], stepped.anchor[~IS_BUFFER])
    assert not torch.equal(averaged.anchor, stepped.anchor)
    assert fingerprint(AVERAGED) == fingerprint(STEPPED)


@pytest.mark.parametrize("islands", [3, 7, 30])
def test_a_constant_table_keeps_its_bits(islands):
    table = torch.randn(len(IS_BUFFER), generator=torch.Generator().manual_seed(0))
    table[:3] = torch.tensor([torch.finfo(torch.float32).min, 0.0, 3.0])
    run = Run(islands, anchor=table.clone())
    for _ in range(7):
        run.sync(table.expand(islands, -1))
    assert torch.equal(run.anchor, table)


def test_the_norm_of_a_delta_does_not_count_the_values_of_buffers():
    delta = torch.where(IS_BUFFER, 1000.0, 2.0)
    parts = [(delta[:5400], 0), (delta[5400:], 5400)]  # they meet within a buffer
    squares = [square_norm_of_delta(part, first, AVERAGED[0].buffer_edges) for part, first in parts]
    assert sum(squares) == 4 * (~IS_BUFFER).sum()


def spec_of(fragments):
    names = [piece.name for piece in fragments[0].pieces if piece.spec.is_averaged]
    settings = agreed_settings(run_config({"semi_sync.method": "diloco"})) | buffers.as_settings(names)
    return RunSpec.of("run", settings, fragments, hand_over=True)


def test_a_hub_finds_the_buffers_in_the_spec():
    assert RunSpec.from_json(spec_of(AVERAGED).to_json()).fragments() == AVERAGED


def test_not_even_an_amendment_changes_the_rule_of_a_run():
    run = spec_of(STEPPED)
    island = spec_of(AVERAGED)
    with pytest.raises(RequestError, match=r'island\.buffers = "outer_step".* cannot be changed in a run'):
        island.require_change_of(run, run.disagreement(island), amend=True)


def test_islands_must_average_the_same_tensors():
    specs = [piece.spec for piece in AVERAGED[0].pieces]
    other = whole_model(
        [replace(spec, is_averaged=spec.name != "e") for spec in specs if spec.name != "f_stat"]
    )
    assert spec_of(AVERAGED).differences(spec_of(other)) == [buffers.AVERAGED_BUFFERS]


def test_a_method_that_cannot_average_refuses_only_the_explicit_value():
    settings = {"semi_sync.method": "sync", "semi_sync.num_islands": 2}
    assert run_config(settings).island.buffers == "outer_step"
    with pytest.raises(UserError, match=r'island\.buffers.*"average" is not supported with .*"sync"'):
        run_config(settings | {"island.buffers": "average"})
