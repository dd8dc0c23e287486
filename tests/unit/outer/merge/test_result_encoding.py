"""The encoding of the merged delta, and SparseLoCo's rounds against their reference."""

import struct

import numpy as np
import pytest
import torch

from harness.hub_islands import fragments_of, settings_of
from tests.golden import sparse_reference
from tests.helpers.codecs import gaussian
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer.codec import make_codec
from torchtitan_diloco.outer.kernels.tiles import Flat
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.semi_sync.compression import Compressor

NUMEL = 4096 + 900
FRAGMENTS = fragments_of((NUMEL,))
SPARSE = CodecConfig(wire="topk_2bit", error_feedback=True, error_decay=0.95, result="exact")


def compressor(codec, island=-1, islands=5, merge=None):
    return Compressor(codec, merge or MergeConfig(), FRAGMENTS, "run", island, islands)


def send(wire, island, slot, delta):
    return Contribution(island, 4, 40, wire.encode(0, slot, Flat(delta.clone())))


def merge_on(hub, slot, contributions):
    result, _ = hub.own(0, slot, range(len(hub.sizes(0))), contributions)
    hub.settle(0, slot, committed=True)
    return result


def test_sparseloco_matches_the_reference_through_absences_rejections_and_a_restart():
    """Island 1 is not counted in slot 1, and slot 2 fails. Neither may change a residual, or decay it."""
    hub, wires = compressor(SPARSE).merge, [compressor(SPARSE, i) for i in range(5)]
    rounds, found = [], []
    for slot, counted in enumerate([range(5), (0, 2, 3, 4), (), range(5), (1,)]):
        if slot == 3:
            saved, wires = wires, [compressor(SPARSE, i) for i in range(5)]
            for before, after in zip(saved, wires, strict=True):
                after.restore(before.residuals())
        deltas = [gaussian(NUMEL, 10 * slot + i) for i in range(5)]
        sent = [send(wire, i, slot, deltas[i]) for i, wire in enumerate(wires)]
        if counted:
            contributions = [sent[i] for i in reversed(counted)]
            result = merge_on(hub, slot, contributions)
            assert result.nbytes == len(counted) * (2 * 84 + 8)
            found.append(wires[0].merge.decode(0, result).whole())
            assert torch.equal(found[-1], wires[1].merge(0, contributions)[0].whole()), "as without a hub"
            rounds.append({i: deltas[i].numpy() for i in counted})
        for i, wire in enumerate(wires):
            wire.settle(0, slot, bool(counted), i in counted)
    expected = sparse_reference.merged_deltas(rounds, 1 / 64, 0.95)
    assert [each.numpy().tobytes() for each in found] == [each.tobytes() for each in expected]
    assert found[0][:4096].count_nonzero() > 4 * 64 and not hub.residuals()


@pytest.mark.parametrize("wire", ["fp32", "fp4_e3m0"])
@pytest.mark.parametrize("result", ["fp32", "bf16", "int8", "int4"])
@pytest.mark.parametrize("rule", ["mean", "rda"])
def test_the_result_is_the_merged_delta_rounded_once_by_its_own_codec(wire, result, rule):
    def merged(result):
        codec, merge = CodecConfig(wire=wire, result=result), MergeConfig(method=rule)
        hub, island = (compressor(codec, i, merge=merge) for i in (-1, 0))
        payload = merge_on(hub.merge, 0, [send(island, i, 0, gaussian(NUMEL, i)) for i in range(3)])
        assert payload.nbytes == sum(island.merge.result_sizes(0, 0))
        return island.merge.decode(0, payload).whole()

    plan = make_codec(result).prepare(NUMEL)
    payload, expected = torch.empty(plan.nbytes, dtype=torch.uint8), merged("fp32")
    plan.encode(expected, payload)
    plan.decode(payload, expected)
    assert torch.equal(merged(result), expected)


@pytest.mark.parametrize(("islands", "hub"), [(False, True), (True, False), (True, None), (False, None)])
def test_error_feedback_of_deltas_and_results_are_independent(islands, hub):
    wire = compressor(CodecConfig(wire="fp4_e3m0", error_feedback=islands, result_feedback=hub))
    merge_on(wire.merge, 0, [send(wire, 0, 0, gaussian(NUMEL))])
    assert ("residual.0" in wire.residuals()) == islands
    assert bool(wire.merge.residuals()) == (islands if hub is None else hub)


def test_error_feedback_may_begin_after_a_run_with_only_result_feedback():
    before = compressor(CodecConfig(wire="int4", result_feedback=True))
    merge_on(before.merge, 0, [send(before, 0, 0, gaussian(NUMEL))])
    after = compressor(CodecConfig(wire="int4", error_feedback=True))
    after.restore(saved := before.residuals())
    assert saved and after.merge.residuals().keys() == saved.keys()
    assert not after.residuals()["residual.0"].any()


def test_a_malformed_exact_result_is_refused():
    wire = compressor(SPARSE)
    result = merge_on(wire.merge, 0, [send(wire, 0, 0, gaussian(NUMEL))])
    for damaged in (result[:0], result[:-1], torch.cat([result, result[:8]])):
        with pytest.raises(ValueError, match="does not consist of contributions"):
            wire.merge.decode(0, damaged)
    for weight in (-0.5, 2.0, np.inf):
        result[-8:] = torch.tensor(list(struct.pack("<d", weight)), dtype=torch.uint8)
        assert wire.merge.decode(0, result).whole().isnan().any()


@pytest.mark.parametrize(
    "settings",
    [
        {"semi_sync.codec.result": "int3"},
        {"semi_sync.codec.result_feedback": "no"},
        {"semi_sync.merge.method": "rda"},
    ],
)
def test_a_hub_refuses_result_settings_that_it_cannot_apply(settings):
    spec = RunSpec.of("run", settings_of(2, SPARSE, 40) | settings, FRAGMENTS, False)
    with pytest.raises(ValueError, match=r"semi_sync\.codec\.result"):
        RunSpec.from_json(spec.to_json())
