"""Partition the model into fragments."""

from collections.abc import Sequence

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.outer_factory import build_rules
from torchtitan_diloco.outer.fragments import (
    Fragment,
    TensorSpec,
    balanced,
    by_layer,
    by_modules,
    whole_model,
)
from torchtitan_diloco.outer.optim.registry import outer_optimizer


def partition(
    config: SemiSyncConfig, specs: Sequence[TensorSpec], whole_tensors: bool | None = None
) -> tuple[Fragment, ...]:
    """Build the configured fragments. Raises UserError if the model cannot be partitioned that way.

    ``whole_tensors`` replaces that property of the outer optimizer, for readers of checkpoints, which may lack its plug-in.
    """
    try:
        if whole_tensors is None:
            whole_tensors = outer_optimizer(config.outer.name).whole_tensors
        rules = build_rules(config.merge, specs)
    except ValueError as error:
        raise UserError(str(error)) from error
    explicit = config.module_fqns_per_fragment
    try:
        if explicit:
            return by_modules(specs, explicit)
        if config.fragments == 1:
            return whole_model(specs)
        if config.fragment_by == "tensor":
            whole = {name for name in rules if whole_tensors or not rules[name].elementwise}
            return balanced(specs, config.fragments, whole)
        return by_layer(specs, config.fragments, strided=config.fragment_by == "layer")
    except ValueError as error:
        setting = "module_fqns_per_fragment" if explicit else f"fragments = {config.fragments}"
        raise UserError(f"semi_sync.{setting}: {error}") from error
