"""Check the settings that `plan` is about to recommend."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.defaults import KEYS
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.optim.registry import outer_optimizer
from torchtitan_diloco.slurm.sites.requirements import broken_transport, sites_of
from torchtitan_diloco.workflows.check.model import checked_shape
from torchtitan_diloco.workflows.plan.links import merge_rules
from torchtitan_diloco.workflows.plan.model_size import known_shape, tensor_shapes

DECIDING = ("semi_sync.method", "semi_sync.apply", "transport.kind")
"""The keys that `plan` may change, and on which other defaults of its prediction depend."""


class Validator:
    """Says whether `validate` would find a new problem in the run's file after a change of its sync settings."""

    def __init__(self, file: Path, overrides: list[str], config: RunConfig, near: Path | None = None) -> None:
        """Site profiles are searched beside ``near``, or else beside the file."""
        self._file = file
        self._overrides = overrides
        self._sites = sites_of(config, near or file)
        self._known_problems = set(broken_transport(config, self._sites))
        self._config = config
        self._implied: dict[tuple[str, ...], dict[str, Any]] = {(): {}}
        self._can_partition = {config.semi_sync.fragments: True}

    def accepts(self, flags: list[str]) -> bool:
        try:
            config = load_config(self._file, [*self._overrides, *flags]).with_model().config
        except UserError:
            return False
        if set(broken_transport(config, self._sites)) - self._known_problems:
            return False
        count = config.semi_sync.fragments
        if count not in self._can_partition:
            self._can_partition[count] = _can_partition(config)
        return self._can_partition[count]

    def implied(self, settings: Mapping[str, Any], keys: Iterable[str] = DECIDING) -> dict[str, Any]:
        """Return the defaults that change with those settings that ``keys`` names; none if the file rules them out."""
        deciding = [key for key in keys if key in settings]
        flags = tuple(f"--{key}={settings[key]}" for key in deciding)
        if flags not in self._implied:
            try:
                config = load_config(self._file, [*self._overrides, *flags]).config
            except UserError:
                config = self._config
            others = KEYS.difference(deciding)
            self._implied[flags] = {
                key: get(config, key) for key in others if get(config, key) != get(self._config, key)
            }
        return self._implied[flags]


def _can_partition(config: RunConfig) -> bool:
    """Return whether the model has enough layers or tensors for its fragments."""
    sync = config.semi_sync
    shape = known_shape(config)
    if shape and not config.model.freeze:  # building the model takes seconds
        if sync.fragment_by != "tensor":
            return sync.fragments <= shape.n_layers
        if sync.fragments <= len(tensor_shapes(shape)):
            return True
        return merge_rules(sync) == {"mean"} and not outer_optimizer(sync.outer.name).whole_tensors
    try:
        checked_shape(config)
    except UserError:
        return False
    return True
