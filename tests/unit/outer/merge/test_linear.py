"""The mean and RDA, merged straight from the encoded deltas on any number of threads."""

import os
import subprocess
import sys
from ast import literal_eval

import pytest
import torch

from harness.releases import REPO
from tests.helpers.codec_forms import by_loops, by_torch
from tests.helpers.merged_slots import (
    CODECS,
    FRAGMENTS,
    contributions_of,
    digest_of_slots,
    digests_of,
    merger_of,
    values_of,
)
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.outer.merge.registry import merge_rule, merge_tensor
from torchtitan_diloco.outer.merge.rules import MergeContext

DIGESTS = {
    "int4": ["f3af786484255072", "fa08601f88c3315a", "098f612414e28edf"],
    "int4 with feedback": ["b96b79466c729c65", "080a2b88cf023e67", "8261b860de0bf3da"],
    "int4 in short blocks": ["409743b93ef0e4ae", "166252225370ab30", "89e19f6d904913db"],
    "int8": ["a111de015566e8a1", "7c6ccb16bc87c563", "e0c8b14db65a0522"],
    "fp4 with feedback": ["5e7a10c02a4d7eec", "63df2d18345e3c30", "78263d7560d98713"],
    "fp32": ["6712107ca329f118", "6712107ca329f118", "70a9d72384d3fbeb"],
    "topk_2bit": ["3cc11d56b572a34b", "56d767faf504e88a", "a1ccb2bbc13f06a5"],
}
"""From tests/helpers/merged_slots.py: the means with release 0.3.0, and RDA with 0.4.0, whose tapes need these bits."""


@pytest.fixture(autouse=True)
def restore_threads():
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


@pytest.mark.sample(4)
@pytest.mark.ci
@pytest.mark.parametrize(
    ("form", "threads"),
    [
        (by_loops, 3),
        (by_torch, 1),
        *(
            pytest.param(*each, marks=pytest.mark.slow)
            for each in [(by_loops, 1), (by_loops, 12), (by_torch, 2)]
        ),
    ],
)
@pytest.mark.parametrize("codec", CODECS)
def test_slots_have_the_released_bits_on_any_threads_with_and_without_numba(
    codec, form, threads, monkeypatch
):
    form(monkeypatch)
    torch.set_num_threads(threads)
    assert digests_of(CODECS[codec]) == DIGESTS[codec]


@pytest.mark.slow
@pytest.mark.real_processes
def test_a_cpu_without_vector_extensions_gives_the_same_bits(tmp_path):
    oldest = {"NUMBA_CPU_NAME": "generic", "ATEN_CPU_CAPABILITY": "default", "NUMBA_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, "-m", "tests.helpers.merged_slots"]
    lines = subprocess.check_output(command, cwd=REPO, env=os.environ | oldest, text=True).splitlines()
    assert dict(literal_eval(line.replace("' [", "', [")) for line in lines) == DIGESTS
    assert any(tmp_path.rglob("numba_sums.*"))


def test_the_consensus_metrics_do_not_change_the_result():
    assert digest_of_slots(merger_of(CODECS["int4"], "rda", consensus=True)) == DIGESTS["int4"][2]


def merged_and_expected(deltas, steps=(1, 2, 4), wire="int4", block=None, dtype=torch.float64, **options):
    """Return RDA's exact result, and that of the rule's own function on the decoded deltas.

    The default ``dtype`` is float64, because the error of a float32 norm depends on the BLAS kernel and can reach 6e-5.
    """
    merger = merger_of(CodecConfig(wire=wire, block=block, result="fp32"), "rda", **options)
    contributions, decoded = (
        contributions_of(merger, deltas, steps),
        [torch.empty_like(delta) for delta in deltas],
    )
    for contribution, out in zip(contributions, decoded, strict=True):
        merger.make_plans()[0].decode(contribution.payload, out)
    merged, weights = merger(0, contributions, 0)
    tensors = [
        [delta[piece.slice].to(dtype, copy=True).view(piece.shape) for delta in decoded]
        for piece in FRAGMENTS[0].pieces
    ]
    expected = [merge_tensor(merge_rule("rda"), each, weights, MergeContext()).view(-1) for each in tensors]
    return merged.whole(), torch.cat(expected).float()


@pytest.mark.sample(10)
@pytest.mark.parametrize("wire", ["int4", "bf16", "topk"])
@pytest.mark.parametrize(
    ("scales", "steps"),
    [
        ((1, 3, 0.01), (1, 2, 4)),
        ((1, 0, 2), (1, 2, 4)),
        ((0, 0, 0), (1, 2, 4)),
        ((1e-12, 1, 1e12), (1, 0, 0)),
    ],
    ids=["unequal", "one zero delta", "only zero deltas", "one contributor"],
)
def test_rda_equals_the_rule_up_to_rounding(scales, steps, wire):
    deltas = [values_of(i) * scale for i, scale in enumerate(scales)]
    deltas[0][-8192:] *= 5  # each expert has its own norm
    merged, expected = merged_and_expected(deltas, steps, wire)
    torch.testing.assert_close(merged, expected, rtol=0, atol=2e-5 * expected.abs().max().item())


def test_rda_equals_the_rule_up_to_rounding_where_blocks_straddle_experts():
    merged, expected = merged_and_expected([values_of(i) * (i + 1) for i in range(3)], block=10)
    torch.testing.assert_close(merged, expected, rtol=0, atol=2e-5 * expected.abs().max().item())


def test_opposite_directions_give_the_mean():
    delta = values_of(0)
    merged, expected = merged_and_expected([delta, -4 * delta, delta], (1, 1, 0))
    assert merged.any()
    torch.testing.assert_close(merged, expected)


@pytest.mark.parametrize("value", [torch.nan, torch.inf, 1e30])
def test_a_delta_without_a_finite_norm_fails_the_slot(value):
    deltas = [values_of(i) for i in range(3)]
    deltas[1][5] = value
    assert not merged_and_expected(deltas)[0].isfinite().all()


def test_older_tapes_get_the_bits_of_the_rule_itself():
    deltas = [values_of(i) for i in range(3)]
    assert torch.equal(*merged_and_expected(deltas, dtype=torch.float32, decodes_for_rda=True))
    assert not torch.equal(*merged_and_expected(deltas))
