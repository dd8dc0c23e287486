"""The chunk size shrinks after failures and recovers after successes."""

from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

from torchtitan_diloco.net import chunks as module
from torchtitan_diloco.net.chunks import Chunks, Unreachable
from torchtitan_diloco.outer.sharded import Span

KIB, MIB = 1 << 10, 1 << 20


@pytest.fixture
def chunks() -> Iterator[Chunks]:
    """One stream, after four failures."""

    def fail(start: int, stop: int) -> None:
        raise Unreachable("connection reset")

    with closing(Chunks(1, "test")) as chunks:
        for _ in range(4):
            with pytest.raises(Unreachable):
                chunks.each(fail, [(0, MIB)])
        assert chunks.size == 256 * KIB
        yield chunks


def test_the_size_recovers_within_one_transfer(chunks: Chunks) -> None:
    sizes: list[int] = []
    chunks.each(lambda start, stop: sizes.append(stop - start), [(0, 188 * MIB)])
    assert sizes == [256 * KIB] * 16 + [512 * KIB] * 16 + [MIB] * 16 + [2 * MIB] * 16 + [4 * MIB] * 32


def test_a_fixed_body_limit_is_probed_rarely(chunks: Chunks) -> None:
    sent: list[int] = []
    refused: list[int] = []

    def send(start: int, stop: int) -> None:
        if stop - start > 256 * KIB:
            refused.append(len(sent))
            raise Unreachable("413")
        sent.append(start)

    chunks.each(send, [(0, 128 * MIB)])
    assert sent == list(range(0, 128 * MIB, 256 * KIB))
    assert refused == [16, 48, 112, 240, 496]


@pytest.mark.parametrize(
    ("gateways", "expected"), [(1, [4, 4, 4]), (2, [2] * 6), (16, [0.25, 4, *[1] * 7, 0.75])]
)
def test_on_a_slow_link_a_chunk_shrinks_at_most_to_a_gateways_share(gateways, expected, monkeypatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: sum(sizes) / (512 * KIB)))
    part = torch.empty(12 * MIB, dtype=torch.uint8)
    request = lambda start, memory: sizes.append(len(memory))
    with closing(Chunks(1, "test")) as chunks:
        chunks._transfer_part(part, [Span(0, len(part), 0, 0)], request, gateways, lambda start, stop: None)
    assert sizes == [size * MIB for size in expected]
