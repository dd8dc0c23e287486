"""The keys that islands compare beside those of the run's file, and the wording of a difference.

``amendments.differing_values`` makes the comparison. A key that does not apply to a run is absent.
"""

from collections.abc import Mapping
from typing import Any

from torchtitan_diloco.outer import model_outputs
from torchtitan_diloco.outer.buffers import AVERAGED_BUFFERS
from torchtitan_diloco.outer.samples import first_sequence

MANIFEST = "data.manifest"
"""The digests of the sources."""
FINGERPRINT = "model.fingerprint"
"""A digest of the names and shapes of the exchanged tensors, and of their places in the fragments."""
FROZEN = "model.frozen_checksum"
"""A checksum of the frozen parameters that are not exchanged."""
HASH_ROUTING = "model.hash_routing"
"""A checksum of DeepSeek V4's routing tables."""
UNFUSED_RDA = "replay.unfused_rda"
"""True in the replay of a tape whose RDA decoded each delta first, which rounds differently."""
TITAN_SERIES = "torchtitan.series"
"""With the method "sync", because the versions lay out their gradients differently."""

_HINTS = {
    MANIFEST: "list the same [[data.sources]] on all islands",
    FINGERPRINT: "the model's parameters or its fragments differ",
    FROZEN: "start all islands from the same weights, or set island.exchange_frozen on all",
    HASH_ROUTING: "give all islands the same checkpoint.initial_load_path",
    AVERAGED_BUFFERS: 'None means island.buffers = "outer_step", or a model without float buffers',
    UNFUSED_RDA: "replay the same tape on all islands",
    TITAN_SERIES: "install the same TorchTitan on all islands",
}


def describe_differences(values: Mapping[str, tuple[Any, Any]], there: str = "there") -> str:
    """Complete "must agree on ...", given the ``differing_values`` of this island and of the one ``there``."""
    return "; ".join(_describe(key, mine, theirs, there) for key, (mine, theirs) in values.items())


def _describe(key: str, mine: Any, theirs: Any, there: str) -> str:
    if key == first_sequence.SETTING:
        return first_sequence.describe_same_data(mine, theirs)
    if key == model_outputs.SETTING:
        return model_outputs.describe_other_function(mine, theirs, there)
    hint = f" ({_HINTS[key]})" if key in _HINTS else ""
    return f"{key}: {mine!r} here, {theirs!r} {there}{hint}"
