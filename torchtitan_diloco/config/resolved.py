"""The result of loading a configuration."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_diloco.config.parsing.expansion import require_expanded
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, DEFAULTS, ConfigError
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.defaults import RunDefaults


def base_origin(config: RunConfig) -> str:
    """Return the origin of the values that job.base gives."""
    return f"base {config.job.base}"


def written_keys(config: RunConfig, origins: Mapping[str, str]) -> frozenset[str]:
    """Return the keys whose origin is the file or the command line."""
    unwritten = {*DEFAULTS, base_origin(config)}
    return frozenset(key for key, origin in origins.items() if origin not in unwritten)


@dataclass(slots=True)
class Resolved:
    """A configuration with where each value comes from."""

    config: RunConfig
    """The selected island's configuration, or the run's if none of the [[islands]] is selected."""
    origins: dict[str, str]
    """Dotted key -> one of `DEFAULTS`, "base NAME", "FILE:LINE" or "command line"; for every key."""
    path: Path
    """The file as given."""
    notes: list[str]
    """Non-fatal notes for the user."""
    expanded: frozenset[str] = frozenset()
    """Path settings in which ``~`` or a variable was expanded."""
    written_paths: dict[str, str] = field(default_factory=dict)
    """Each path that was expanded -> its written form."""
    weights_at: tuple[int, ...] = ()
    """The islands that begin with pretrained weights, which the selected island's configuration alone does not show."""
    defaults: RunDefaults = field(default_factory=RunDefaults)
    """The defaults that the run keeps, whether or not the file overrides them."""
    overrides: tuple[str, ...] = ()
    """The command line's words."""
    text: str = field(default="", repr=False)
    """The file's content. With ``overrides``, it can be loaded again."""

    @property
    def written(self) -> frozenset[str]:
        """The keys that the user set, as opposed to defaults and values from job.base."""
        return written_keys(self.config, self.origins)

    def with_model(self) -> "Resolved":
        """Return self. Raises ConfigError if no model was chosen explicitly."""
        named = (self.origins[key] not in DEFAULTS for key in ("model.name", "model.flavor"))
        if not self.config.job.base and not any(named):
            raise ConfigError(
                [
                    f"{self.path}: model.name, model.flavor: neither is given, and job.base is not set; choose which "
                    f'model to train, for instance [model] name = "{self.config.model.name}", flavor = '
                    f'"{self.config.model.flavor}", or name your own config function with job.base = "module:function"'
                ]
            )
        return self

    def one_island(self) -> "Resolved":
        """Return self, checked for use by one island on this machine.

        Raises UserError if none of the [[islands]] is selected, or a path of the island needs an unset variable.
        """
        if self.config.islands and self.origins["island.id"] != COMMAND_LINE:
            ids = ", ".join(str(table.id) for table in self.config.islands)
            raise UserError(
                f"island.id: {self.path} has [[islands]]; select one: --island.id N (there are {ids})"
            )
        require_expanded(self.config)
        return self
