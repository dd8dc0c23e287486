"""The gateways' parts add up to the bytes, values and hashes of a single gateway."""

import itertools

import pytest
import torch

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig, OptimizerStateConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.sharding import boxes_of_range
from torchtitan_diloco.outer.codec import noise_seed, registered
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels.tiles import Flat
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.semi_sync.compression import Compressor
from torchtitan_diloco.semi_sync.gateways.build import gateway_ranks
from torchtitan_diloco.semi_sync.gateways.storage import decode_part, divide, encode_part, encoded_extents

SHAPES = {"a": (301, 77), "b": (), "c": (5, 41, 53), "d": (7,)}
FRAGMENTS = whole_model([TensorSpec(name, shape, torch.float32) for name, shape in SHAPES.items()])
WITH_BUFFERS = whole_model([TensorSpec(n, shape, torch.float32, n in "bd") for n, shape in SHAPES.items()])
both_models = pytest.mark.parametrize("fragments", [FRAGMENTS, WITH_BUFFERS], ids=["parameters", "buffers"])
CODECS = [CodecConfig(wire=wire) for wire in registered()] + [
    CodecConfig(wire="fp4_e3m0", rounding="stochastic"),
    CodecConfig(wire="fp4_e3m0", result="int8"),
]


def bytes_of(encoded, segments, parts, part):
    extents = encoded_extents(segments, parts, encoded.nbytes)
    edges = sorted((e.start, e.stop) for e in extents)
    assert [start for start, _ in edges] + [encoded.nbytes] == [0] + [stop for _, stop in edges]
    return torch.cat([encoded[e.start : e.stop] for e in extents if e.rank == part.rank])


@pytest.mark.sample(40)
@pytest.mark.parametrize("codec", CODECS, ids=lambda codec: codec.wire)
@pytest.mark.parametrize(
    ("islands", "moment"), [(2, 0), (5, 0), (3, 1)], ids=["whole", "sliced", "per-tensor"]
)
@both_models
def test_parts_encode_and_decode_like_the_whole(codec, islands, moment, fragments):
    wire = Compressor(
        codec, MergeConfig(), fragments, "run", 0, islands, OptimizerStateConfig(exp_avg=moment)
    )
    delta, exp_avg = torch.randn(2, FRAGMENTS[0].numel, generator=torch.Generator().manual_seed(0))
    payload = wire.encode(0, 0, Flat(delta.clone()), exp_avg=exp_avg)
    result, _ = wire.merge.own(0, 0, range(len(wire.merge.sizes(0))), [Contribution(0, 1, 1, payload)])
    merged, parts = wire.merge.decode(0, result), divide(wire.merge, 0, [0, 2, 4])
    sent, received = wire.merge.segments(0, 0), wire.merge.segments(0, 0, result=True)
    assert all(abs(part.stop - part.start - len(delta) / 3) <= wire.merge.unit for part in parts)
    for part in parts:
        here, expected = slice(part.start, part.stop), bytes_of(payload, sent, parts, part)
        values, encoded = {"delta": delta[here], "exp_avg": exp_avg[here]}, torch.empty_like(expected)
        encode_part(sent, part, values, encoded, noise_seed("run", 0, 0, 0), keep_error=False)
        assert torch.equal(encoded, expected)
        decode_part(received, part, values, [bytes_of(result, received, parts, part)], None).whole()
        for name, whole in {"delta": merged.delta, **merged.moments}.items():
            assert torch.equal(values[name], whole[here])


@pytest.mark.parametrize("wire", ["fp32", "topk_2bit"])
@both_models
def test_parts_decode_an_exact_result_like_the_whole(wire, fragments):
    island = Compressor(CodecConfig(wire=wire, result="exact"), MergeConfig(), fragments, "run", 0, 5)
    deltas = torch.randn(3, FRAGMENTS[0].numel, generator=torch.Generator().manual_seed(0))
    sent = [Contribution(i, 1, i + 1, island.encode(0, 0, Flat(delta))) for i, delta in enumerate(deltas)]
    merger, parts = island.merge, divide(island.merge, 0, [0, 2, 4])
    result, weights = merger.own(0, 0, [0], sent)
    assert merger.weights_in(0, result) == weights
    for part in parts:
        mine = bytes_of(result, merger.segments_of_size(0, 0, True, result.nbytes), parts, part)
        values = {"delta": torch.empty(part.stop - part.start)}
        decode_part(merger.segments(0, 0, result=True), part, values, [mine], weights).whole()
        assert torch.equal(values["delta"], merger.decode(0, result).whole()[part.start : part.stop])


@pytest.mark.parametrize("shape", [(), (4,), (3, 4), (2, 3, 2)])
def test_boxes_cover_every_flat_range_in_order(shape):
    tensor = torch.arange(torch.Size(shape).numel()).view(shape)
    for start, stop in itertools.product(range(tensor.numel() + 1), repeat=2):
        found = [v for box in boxes_of_range(shape, start, stop) for v in box.of(tensor).flatten().tolist()]
        assert found == list(range(start, stop))


def test_gateways_are_spread_over_the_nodes():
    assert gateway_ranks("per_node", "aaabbcc") == [0, 3, 5]
    assert gateway_ranks(4, "aaaabbbb") == [0, 2, 4, 6]
    with pytest.raises(UserError, match=r"island.gateways \(3\) must be at most"):
        gateway_ranks(3, "aa")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("0", "at least 1"),
        ("node", 'an integer or "per_node"'),
        ("2 --semi_sync.method gossip", 'not supported with semi_sync.method = "gossip"'),
        ("per_node --semi_sync.method sync", 'not supported with semi_sync.method = "sync"'),
    ],
)
def test_unsupported_gateways_are_refused_by_name(tmp_path, flags, message):
    (file := tmp_path / "run.toml").write_text(
        '[island]\ngateways = "per_node"\n[semi_sync]\nnum_islands = 2\n'
    )
    assert load_config(file, []).config.island.gateways == "per_node"
    with pytest.raises(UserError, match=f"island.gateways.*{message}"):
        load_config(file, f"--island.gateways {flags}".split())


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("run --ranks 2", "must be at most"),
        ("slurm submit --dry-run --site cloud --island 0", "must be at most"),
        ("slurm submit --dry-run --site marenostrum --island 0 --slurm.account a", "must be at most"),
    ],
)
def test_gateways_are_checked_before_a_job_starts(tmp_path, monkeypatch, capsys, command, message):
    monkeypatch.chdir(tmp_path)
    dispatch(["init"])
    flags = (
        "--island.gateways 9 --transport.kind hub --transport.urls http://127.0.0.1:1 --transport.dir spool"
    )
    assert dispatch(f"{command} quickstart.toml {flags}".split()) == 2
    assert f"island.gateways: (9) {message}" in capsys.readouterr().err
