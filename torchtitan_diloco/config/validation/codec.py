"""Errors and notes for the codec, error feedback and the encoding of the merged delta."""

from collections.abc import Iterator

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import is_plain_mean
from torchtitan_diloco.errors import Finding
from torchtitan_diloco.outer.registry import WIRE_SETTINGS
from torchtitan_diloco.outer.sparsity import CHUNK, MULTIPLE, kept_per_chunk

SPARSE = tuple(MULTIPLE)

ALL_GATHER_ISLANDS = 4
"""Most islands that send each other whole payloads over gloo, as in `outer.merge.slices`."""


def merges_by_tensor(sync: SemiSyncConfig) -> bool:
    return not is_plain_mean(sync.merge, sync.optimizer_state)


def has_owners(sync: SemiSyncConfig) -> bool:
    """Return whether, over gloo, each island merges one slice for all."""
    return merges_by_tensor(sync) or (sync.num_islands > ALL_GATHER_ISLANDS and sync.codec.result != "exact")


def broken_codec(config: RunConfig) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (keys, message) for each setting that cannot be applied."""
    sync = config.semi_sync
    if sync.traits.shared_anchor and sync.codec.result == "exact" and merges_by_tensor(sync):
        yield (
            ("semi_sync.codec.result",),
            '("exact") supports only the plain mean, without semi_sync.merge.rules, consensus or moment averaging; '
            'remove those, or use "int4", "int8" or "fp32", with which islands download a dense merged delta in that '
            "codec",
        )


def codec_notes(config: RunConfig) -> Iterator[Finding]:
    """Yield notes on settings that have no effect, or that lose most of a sparse delta."""
    sync, codec = config.semi_sync, config.semi_sync.codec
    if not sync.traits.has_slots:
        return
    wire = f'semi_sync.codec.wire = "{codec.wire}"'
    has_result = (
        config.transport.traits.uses_hub or merges_by_tensor(sync) or sync.num_islands > ALL_GATHER_ISLANDS
    )
    result = codec.result_wire if has_result else "exact"
    if codec.error_feedback and codec.wire == "fp32" and result in ("exact", "fp32"):
        yield Finding(
            f"semi_sync.codec.error_feedback: has no effect with {wire}, which loses nothing", "remove it"
        )
    rounds = any(
        "stochastic" in WIRE_SETTINGS.get(name, ("stochastic",)) for name in {codec.wire, result} - {"exact"}
    )
    if codec.rounding == "stochastic" and not rounds:
        why = "does not round" if codec.wire == "fp32" else "always takes the nearest level"
        yield Finding(f"semi_sync.codec.rounding: has no effect with {wire}, which {why}", "remove it")
    if codec.density and codec.wire in SPARSE:
        sent, steps = kept_per_chunk(codec.wire, codec.density) / CHUNK, CHUNK // MULTIPLE[codec.wire]
        if abs(sent / codec.density - 1) > 0.1:
            yield Finding(
                f"semi_sync.codec.density: {wire} rounds {codec.density:g} to {sent:.3g}, a multiple of 1/{steps}",
                "write such a multiple",
            )
    if codec.error_decay != 1 and not codec.error_feedback:
        yield Finding(
            "semi_sync.codec.error_decay: has no effect without semi_sync.codec.error_feedback = true",
            "remove it",
        )
    if not has_result and codec.result not in ("wire", "exact"):
        yield (
            Finding(
                f"semi_sync.codec.result: has no effect with up to {ALL_GATHER_ISLANDS} islands and no hub, where each "
                "computes the exact mean",
                "remove it",
            )
        )
    if codec.result_feedback and result in ("exact", "fp32"):
        yield Finding(
            "semi_sync.codec.result_feedback: has no effect, because the merged delta is exact", "remove it"
        )
    if result in SPARSE and sync.num_islands > 1:
        remedy = "int8" if merges_by_tensor(sync) else "exact"
        yield (
            Finding(
                f"{wire} cuts the merged delta to the density of one island's delta",
                f'semi_sync.codec.result = "{remedy}" keeps the entries of all islands',
            )
        )
