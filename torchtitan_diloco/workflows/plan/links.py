"""Wide-area links: their notation on the command line, and the bytes per parameter that a run sends over them."""

import re
from dataclasses import dataclass

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import CodecConfig
from torchtitan_diloco.config.state_size import FLOAT32
from torchtitan_diloco.config.validation.outer_step import has_owners
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.sparsity import CHUNK, DEFAULT_DENSITY, kept_per_chunk

_NUMBER = r"(\d{1,13}(?:\.\d{0,9})?|\.\d{1,9})\s*"
_RATE = re.compile(_NUMBER + r"(?i:([kmgt]?))((?i:bits?)|b|B)(?:/s|ps)?")
_DELAY = re.compile(_NUMBER + r"([uµm]?)s", re.IGNORECASE)
_PREFIXES = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}


@dataclass(frozen=True, slots=True)
class Link:
    """A full-duplex link: bytes per second each way, and the one-way delay."""

    rate: float
    delay_s: float = 0.0


def parse_rate(text: str, option: str) -> float:
    """Convert "2Gbit", "100 Mbps" or "250MB/s" to bytes per second. Raises UserError naming ``option``."""
    found = _RATE.fullmatch(text.strip())
    if not found or not float(found[1]):
        raise UserError(
            f'{option}: "{text}" is not a positive rate with a unit; write 2Gbit, 2.5Gbit or 250MB/s'
        )
    return float(found[1]) * _PREFIXES[found[2].lower()] / (1 if found[3] == "B" else 8)


def parse_link(text: str) -> Link:
    """Parse "RATE" or "RATE,DELAY". Raises UserError."""
    rate, comma, delay = text.partition(",")
    bytes_per_s = parse_rate(rate, "--wan")
    if not comma:
        return Link(bytes_per_s)
    found = _DELAY.fullmatch(delay.strip())
    if not found:
        raise UserError(
            f'--wan: "{delay}" is not a delay with a unit; write the one-way delay, as in 2Gbit,25ms'
        )
    return Link(bytes_per_s, float(found[1]) * {"": 1, "m": 1e-3}.get(found[2].lower(), 1e-6))


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes per parameter and sync interval of one island. ``background`` is the part of both that is gossip's Mix1."""

    sent: float
    received: float
    background: float = 0.0


def codec_bytes(codec: CodecConfig) -> float:
    """Return the encoded bytes per value. A third-party codec counts as float32."""
    density = codec.density or DEFAULT_DENSITY
    return {
        "bf16": 2,
        "int8": 1 + 2 / (codec.block or 64),
        "int4": 0.5 + 2 / (codec.block or 64),
        "fp4_e3m0": 0.5 + 1 / (codec.block or 32),
        "topk": (2 + 2.5 * kept_per_chunk("topk", density)) / CHUNK,
        "topk_2bit": _two_bit_chunk(kept_per_chunk("topk_2bit", density)) / CHUNK,
    }.get(codec.wire, FLOAT32)


def _two_bit_chunk(k: int) -> float:
    low_bits = (CHUNK // k).bit_length() - 1
    return 4 + (k * (3 + low_bits) + (CHUNK >> low_bits)) / 8


def _result_bytes(sync: SemiSyncConfig) -> float:
    """Return the bytes per value of the merged delta. An exact one grows with the number of islands that contribute."""
    codec = sync.codec
    if codec.result == "exact":
        return sync.num_islands * codec_bytes(codec)
    return codec_bytes(codec if codec.result == "wire" else CodecConfig(wire=codec.result))


def merge_rules(sync: SemiSyncConfig) -> set[str]:
    return {sync.merge.method, *(group.method for group in sync.merge.rules)}


def payload_bytes(sync: SemiSyncConfig, largest: bool = False) -> tuple[float, float]:
    """Return the bytes per parameter of an upload and of a result, on average or in the ``largest`` slot."""
    averaged = {name: 1 if largest else 1 / period for name, period in sync.optimizer_state.periods.items()}
    uploaded = averaged | ({"exp_avg_sq": 1} if "fisher" in merge_rules(sync) else {})
    delta = codec_bytes(sync.codec)
    moment = codec_bytes(CodecConfig(wire=sync.optimizer_state.wire))
    return delta + moment * sum(uploaded.values()), _result_bytes(sync) + moment * sum(averaged.values())


def traffic(config: RunConfig) -> Traffic:
    sync = config.semi_sync
    remote = 1 - 1 / sync.num_islands  # the share of a tensor that other islands reduce
    if sync.traits.standalone:
        return Traffic(0, 0)
    if sync.traits.per_step:
        gradients = 2 * remote * FLOAT32 * sync.sync_every
        return Traffic(gradients, gradients)
    if sync.traits.gossip:
        return _gossip(sync, remote)
    up, down = payload_bytes(sync)
    if config.transport.traits.uses_hub:
        return Traffic(up, down)
    each_way = remote * (up + down) if has_owners(sync) else (sync.num_islands - 1) * up
    return Traffic(each_way, each_way)


def _gossip(sync: SemiSyncConfig, remote: float) -> Traffic:
    gossip = sync.gossip
    encoded = codec_bytes(sync.codec)
    pair = min(1, sync.num_islands - 1)
    payloads = {"global": 2 * remote, "pair": pair, "adaptive": pair, "none": 0}
    mix1 = payloads[gossip.mix1] * (encoded if gossip.mix1 == "global" else FLOAT32)
    mix2 = payloads[gossip.mix2] * encoded * (1 if gossip.mix2_subset == "all" else gossip.mix2_fraction)
    return Traffic(mix1 + mix2, mix1 + mix2, mix1)
