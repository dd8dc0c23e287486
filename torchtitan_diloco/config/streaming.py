"""Choose the fragments and the overlap with which a new run of a large model hides its exchange."""

import math

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.catalog import flavor_shape, unknown_base
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.shape import Shape, configured_shape
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.leases import ELASTIC

LARGE = 100_000_000
"""A model with this many parameters streams. Smaller ones mostly train on a CPU, which has no idle time to hide work in."""
FRAGMENTS = 10
"""With two of them in flight, the host needs about 11 bytes per parameter. More would mostly add round trips."""
STEPS_PER_FRAGMENT = 2
HOST_STEPS = 2
"""The steps that the overlap leaves for the latency, the encoder, the merge and the outer step."""


def should_stream(config: RunConfig) -> bool:
    """Return whether the model is large, and no setting needs slots that block or fragments of its own."""
    sync = config.semi_sync
    # Only a slot that blocks can reassign shards.
    reassigns_shards = config.data.sources and config.data.assignment != ELASTIC and not sync.traits.hub_clock
    has_background = sync.traits.shared_anchor and config.transport.traits.shards_payloads
    if reassigns_shards or config.island.own_sync_every or not (has_background and sync.keeps_overlap):
        return False
    return _shortest_interval(config) >= 2 * STEPS_PER_FRAGMENT and _rough_parameters(config) >= LARGE


def waits_for_spool(config: RunConfig) -> bool:
    """Return whether the file shows a site with a spool, whose mirror delays every slot of all islands.

    That round trip often lasts ten steps or more, whatever the slot's size, so an interval should have only one.
    """
    if config.semi_sync.traits.hub_clock or not config.transport.traits.uses_hub:
        return False
    # A closed site gets its spool only at submission, but every site's file has the folder.
    has_folder = config.transport.dir or any(table.settings.get("transport.dir") for table in config.islands)
    return bool(has_folder or config.hub.mirrors or config.hub.spools)


def fragments(config: RunConfig) -> int:
    if waits_for_spool(config):
        return 1
    return min(FRAGMENTS, _shortest_interval(config) // STEPS_PER_FRAGMENT)


def overlap(config: RunConfig) -> int:
    """Cover the steps between two slots. On a link of twice the needed rate, an upload and a download take that long."""
    longest = _shortest_interval(config) // 2
    if waits_for_spool(config):
        return longest
    between_slots = math.ceil(config.semi_sync.sync_every / config.semi_sync.fragment_count)
    return min(between_slots + HOST_STEPS, longest)


def _shortest_interval(config: RunConfig) -> int:
    of_stages = [stage.sync_every for stage in config.stages if stage.sync_every]
    return min([config.semi_sync.sync_every, *of_stages])


def _rough_parameters(config: RunConfig) -> int:
    """Estimate the size from numbers that every model has. Return 0 for settings that other rules refuse."""
    try:
        shape = _shape(config)
    except (UserError, KeyError, TypeError, ValueError):
        return 0
    return (12 * shape.n_layers * shape.dim + shape.vocab_size) * shape.dim if shape else 0


def _shape(config: RunConfig) -> Shape | None:
    model = config.model
    if model.hf_fields:
        return hf_config.transformers_shape(hf_config.fields_of(model))
    flavor = flavor_shape(model.name, model.flavor)
    if is_user_base(config.job.base) and not unknown_base(config):
        from torchtitan_diloco.titan.generate_catalog import shape_of_base  # slow: imports torch

        flavor = shape_of_base(config) or flavor
    return flavor and configured_shape(flavor, model)
