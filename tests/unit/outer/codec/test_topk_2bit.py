"""The 2-bit top-k codec against its reference, and on payloads that no encoder writes."""

import numpy as np
import pytest
import torch

from tests.golden import sparse_reference as reference
from tests.helpers.codecs import awkward, gaussian, heavy_tailed
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.outer.codec import make_codec
from torchtitan_diloco.workflows.plan.links import codec_bytes

NUMEL = 2 * 4096 + 700


def encoded(values, density=None, tile=None):
    plan = make_codec("topk_2bit", density=density).prepare(len(values), cached_values=tile)
    payload = torch.empty(plan.nbytes + 1, dtype=torch.uint8)[1:]  # unaligned
    plan.encode(values, payload)
    return plan, payload


def decoded(plan, payload):
    out = torch.full((plan.numel,), 7.0)
    plan.decode(payload, out)
    return out


@pytest.mark.parametrize("density", [1e-9, 1 / 64, 0.03, 0.1, 1.0])
@pytest.mark.parametrize("make", [gaussian, heavy_tailed, awkward, torch.zeros, torch.ones])
def test_bytes_and_values_match_the_reference_with_any_tile(make, density):
    values = make(NUMEL)
    data, sent = reference.encode(values.numpy(), density)
    for tile in (4096, None):
        plan, payload = encoded(values, density, tile)
        assert payload.numpy().tobytes() == data
        assert decoded(plan, payload).numpy().tobytes() == sent.tobytes()


@pytest.mark.parametrize("tile", [4096, None])
def test_a_weighted_sum_has_the_bits_of_the_dense_one(tile):
    inputs = [gaussian(NUMEL), -torch.eye(1, NUMEL)[0], heavy_tailed(NUMEL)]
    plans, payloads = zip(*(encoded(values, 0.1, tile) for values in inputs), strict=True)
    shares, out = [0.0, 0.3, 0.7], torch.empty(NUMEL)
    plans[0].weighted_sum(payloads, shares, out)
    expected = sum(share * decoded(plans[0], p) for share, p in zip(shares, payloads, strict=True))
    assert out.numpy().tobytes() == expected.numpy().tobytes()


def test_zeros_stay_zero_and_do_not_take_a_level():
    values = torch.zeros(NUMEL)
    values[[3, 4095, 4096, NUMEL - 2, NUMEL - 1]] = torch.tensor([4095.0, -1.0, 2.0, -4095.0, 8.0])
    assert torch.equal(decoded(*encoded(values)), values.bfloat16().float())


def test_plan_counts_the_bytes_of_every_density():
    for density in (None, 1e-9, *(k / 512 for k in range(1, 513))):
        nbytes = make_codec("topk_2bit", density=density).nbytes(4096)
        assert nbytes == 4096 * codec_bytes(CodecConfig(wire="topk_2bit", density=density))
    assert make_codec("topk_2bit").nbytes(4096) == 84


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_a_non_finite_value_spoils_only_its_chunk(bad):
    values = gaussian(NUMEL)
    values[5000] = bad
    chunks = decoded(*encoded(values)).split(4096)
    assert [bool(chunk.isfinite().all()) for chunk in chunks] == [True, False, True]


LOW_BITS, BITMAP = slice(20, 68), slice(68, 84)


@pytest.mark.parametrize(
    ("where", "data"),
    [
        pytest.param(BITMAP, bytes(16), id="no index"),
        pytest.param(BITMAP, b"\xff" * 16, id="too many indices"),
        pytest.param(LOW_BITS, bytes(48), id="repeated index"),
        pytest.param(BITMAP, b"\xff" * 7 + b"\x7f" + bytes(7) + b"\x80", id="index past the chunk"),
        pytest.param(slice(0, 2), b"\x80\xbf", id="negative level"),
        pytest.param(slice(0, 2), b"\x00\x7f", id="levels out of order"),
        pytest.param(slice(2, 4), b"\x80\x7f", id="infinite level"),
    ],
)
def test_a_malformed_chunk_decodes_as_nan(where, data):
    values = torch.zeros(2 * 4096)
    values[:64] = values[4096 : 4096 + 64] = 1.0
    plan, payload = encoded(values)
    payload[where] = torch.tensor(list(data), dtype=torch.uint8)
    first, second = decoded(plan, payload).split(4096)
    assert first.isnan().any() and torch.equal(second, values[4096:])


def test_random_bytes_are_refused_and_a_wrong_length_raises():
    plan, payload = encoded(gaussian(50 * 4096))
    payload.copy_(torch.from_numpy(np.random.default_rng(0).integers(0, 256, len(payload), np.uint8)))
    assert decoded(plan, payload).view(50, -1).isnan().any(dim=1).all()
    with pytest.raises(ValueError, match="expected a contiguous"):
        decoded(plan, payload[:-1])
