"""Registry of codecs by configuration name."""

from collections.abc import Callable
from typing import Any, Literal, get_args

from torchtitan_diloco.outer.codec.codec import Codec
from torchtitan_diloco.outer.codec.fp4 import Fp4E3M0
from torchtitan_diloco.outer.codec.integer import Int4, Int8
from torchtitan_diloco.outer.codec.plain import BFloat16, Float32
from torchtitan_diloco.outer.codec.topk import TopK, TopK2Bit
from torchtitan_diloco.outer.registry import WIRE, WIRE_SETTINGS, Registry

Rounding = Literal["nearest", "stochastic"]

_CODECS: Registry[tuple[Callable[..., Codec], frozenset[str]]] = Registry(WIRE, "codec")


def register_codec(wire: str, maker: Callable[..., Codec], settings: tuple[str, ...] = ()) -> None:
    """Register ``maker`` as ``wire``. ``settings`` lists its keywords, out of block, density and stochastic."""
    _CODECS.register(wire, (maker, frozenset(settings)))


def registered() -> tuple[str, ...]:
    return tuple(_CODECS.entries)


def make_codec(
    wire: str,
    *,
    block: int | None = None,
    density: float | None = None,
    rounding: Rounding = "nearest",
) -> Codec:
    """Build a codec by name. None selects the codec's default for a setting.

    Raises ValueError for an unknown name, an out-of-range value or an unsupported setting.

    Args:
        block: Values per scale (int8, int4, fp4_e3m0).
        density: Fraction of the values sent (topk, topk_2bit).
        rounding: "nearest" or "stochastic". A codec without stochastic rounding, such as fp32, accepts both.
    """
    maker, takes = _CODECS.find(wire)
    if rounding not in get_args(Rounding):
        raise ValueError(f'rounding: "{rounding}" is neither "nearest" nor "stochastic"')
    given: dict[str, Any] = {"block": block, "density": density}
    for name, value in given.items():
        if value is not None and name not in takes:
            raise ValueError(f'{name}: the codec "{wire}" has no such setting; leave it out')
    settings = {name: value for name, value in given.items() if value is not None}
    if "stochastic" in takes:
        settings["stochastic"] = rounding == "stochastic"
    return maker(**settings)


_SHIPPED: dict[str, Callable[..., Codec]] = {
    "fp32": Float32,
    "bf16": BFloat16,
    "int8": Int8,
    "fp4_e3m0": Fp4E3M0,
    "int4": Int4,
    "topk": TopK,
    "topk_2bit": TopK2Bit,
}
for _wire, _maker in _SHIPPED.items():
    register_codec(_wire, _maker, WIRE_SETTINGS[_wire])
