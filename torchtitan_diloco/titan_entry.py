"""Run an island under TorchTitan's own entry point, ``torchtitan.train``.

That calls a config function, applies its flags to the result, and calls ``build``. It has no hook for errors or for the
exit, so ``build`` hands the process to the `IslandProcess` that also runs ``torchtitan_diloco.train``.
"""

import os
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco.config.defaults import KEYS
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import Resolved, load_again, load_config
from torchtitan_diloco.config.parsing.overrides import parse_overrides
from torchtitan_diloco.config.schema.fields import get, keys, put
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.stored_defaults import at_site
from torchtitan_diloco.config.validation.consistency import agreed_settings, comparable, must_agree
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.errors import EXIT_USAGE, UserError
from torchtitan_diloco.island.lifecycle.drain import listen
from torchtitan_diloco.outer.defaults import RunDefaults, Source
from torchtitan_diloco.store.folder import island_name, island_of
from torchtitan_diloco.titan.api import config_of_command_line, derive
from torchtitan_diloco.titan.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.generate_catalog import base_config
from torchtitan_diloco.titan.own_classes import extended
from torchtitan_diloco.titan.version import V04
from torchtitan_diloco.train import IslandProcess, report, require_torchrun
from torchtitan_diloco.trainer import DiLoCoTrainer

ENTRY_POINT = "torchtitan.train"
_ID = "island.id"
_SECTIONS = {"data": "dataloader", "validation": "validator", "profiling": "profiler"}
_FIELDS = {
    "training.tokens": "token_budget",
    "data.loader_ranks": "loader_ranks",
    "model.hf_assets_path": "hf_assets_path",
}
"""The trainer's names for TOML sections and keys, where they differ."""
_OTHER_TYPES = ("model.", "optimizer.param_groups", "parallelism.context_parallel_load_balancer")
"""Keys whose namesakes in the trainer's configuration hold TorchTitan's objects."""

_OWN_SECTIONS = ("island.", "transport.", "semi_sync.", "milestones.")
"""The sections that the trainer's configuration has as they are in the file."""
_DEFAULTS: ContextVar[RunDefaults | None] = ContextVar("defaults", default=None)
"""The run's defaults, while the config function is called again to take them."""


class Origin:
    """The file and settings that a configuration was made from, and its ``values`` at that time."""

    def __init__(self, file: Path, settings: Mapping[str, Any]) -> None:
        self.file = file
        self.settings = dict(settings)
        self.defaults = _DEFAULTS.get()
        self.values: dict[str, Any] = {}
        self.read_with = RunDefaults()
        """The defaults that went into those values."""
        self.config_class: type = DiLoCoTrainer.Config
        """The class of the configuration, which derives from that of the user's trainer."""

    def load(self, changes: Mapping[str, Any]) -> Resolved:
        """Load and check the file, with the settings and then ``changes`` on top. Raises UserError."""
        return load_config(self.file, {**self.settings, **changes}, defaults=self.defaults).with_model()


@dataclass(kw_only=True, slots=True)
class FlaggedConfig(DiLoCoTrainer.Config):
    """A configuration whose derived parts follow its settings, since flags change those after the TOML was read."""

    _origin: Annotated[Origin | None, tyro.conf.Suppress] = field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        DiLoCoTrainer.Config.__post_init__(self)  # super() does not work in a dataclass with slots
        if isinstance(self.dataloader, CorpusDataLoader.Config):
            self.dataloader.island_id = self.island.id
            self.dataloader.num_islands = self.semi_sync.num_islands
        # The type checker does not follow TorchTitan imports and would treat inherited fields as new.
        folder = Path(getattr(self, "dump_folder"))  # noqa: B009
        if island_of(folder) is not None:
            setattr(self, "dump_folder", str(folder.parent / island_name(self.island.id)))  # noqa: B010
        changed = {
            key: value for key, value in self._changes().items() if key in self.agreement or must_agree(key)
        }
        self.agreement = comparable(self.agreement | changed)

    def build(self, **arguments: Any) -> Any:
        """Return the trainer. If TorchTitan's entry point asks for it in order to train, train and exit instead."""
        if self._origin is None or not _in_entry_point() or not self._trains():
            return DiLoCoTrainer.Config.build(self, **arguments)
        with IslandProcess().running() as process:
            self.__post_init__()  # a config function may have changed settings in place
            changes = self._changes()
            resolved = self._origin.load(changes).one_island()
            if resolved.config.islands and _ID in changes:
                raise UserError(f"{_ID}: it selects an [[islands]] table, so pass it to with_diloco")
            require_torchrun(sys.argv[1:], ENTRY_POINT)
            folder = Path(self.dump_folder)
            # A flag or the config function may have named another folder, with the run's checkpoints.
            if folder != island_folder(resolved.config):
                resolved = load_again(resolved, RunDefaults(at_site(resolved.config, folder), Source.RUN))
            process.run(resolved, folder, self._final)

    def _trains(self) -> bool:
        """Return False for TorchTitan's dry runs on a fake process group."""
        if V04:
            return bool(self.comm.backend != "fake")
        return bool(self.comm.mode != "fake_backend")

    def _changes(self) -> dict[str, Any]:
        """Return the TOML keys that flags or the config function have changed since the file was read."""
        before = self._origin.values if self._origin else {}
        return {
            key: value for key, value in _values(self).items() if key not in before or before[key] != value
        }

    def _final(self, resolved: Resolved) -> Any:
        """Return a configuration that builds the trainer. ``resolved`` includes the changes."""
        assert self._origin is not None
        read, now = self._origin.read_with, resolved.defaults
        is_current = read == now or read.source is now.source is Source.RELEASE
        return (self if is_current else _parsed_again(now))._final_as_read(resolved)

    def _final_as_read(self, resolved: Resolved) -> Any:
        assert self._origin is not None
        config = derive(self, self._origin.config_class)
        config.lighthouse = resolved.config.lighthouse  # it may have moved
        # A flag such as --semi_sync.method also changes the defaults that depend on it.
        for key in KEYS:
            if key.startswith(_OWN_SECTIONS):
                put(config, key, get(resolved.config, key))
        config.agreement |= {
            key: value for key, value in agreed_settings(resolved.config).items() if key in KEYS
        }
        if any(not key.startswith(("island.", "lighthouse.")) for key in self._changes()):
            changed = trainer_config(resolved, quiet=True)
            config.recorded_settings = changed.recorded_settings
            config.inner_settings = changed.inner_settings
        return config


def _parsed_again(defaults: RunDefaults) -> FlaggedConfig:
    """Let TorchTitan call the config function and apply its flags again, with these defaults."""
    token = _DEFAULTS.set(defaults)
    try:
        config: FlaggedConfig = config_of_command_line()
    finally:
        _DEFAULTS.reset(token)
    config.__post_init__()
    return config


def island_config(file: Path, settings: Mapping[str, Any]) -> FlaggedConfig:
    """Return the configuration that ``file`` gives with the dotted keys of ``settings`` on top. Raises UserError."""
    flags = {}
    if _in_entry_point():
        listen()  # preparing the data can take minutes
        flags = {flag.key: flag.text for flag in parse_overrides(sys.argv[1:])}
    origin = Origin(file, settings)
    resolved = origin.load({})
    # TorchTitan applies the flag too late to select a table, or the checkpoint that has the run's first sequence.
    if _ID in flags and (resolved.config.islands or is_user_base(resolved.config.job.base)):
        origin.settings[_ID] = flags[_ID]
        resolved = origin.load({})
    _require_one_dump_folder(resolved.one_island())
    try:
        config = trainer_config(resolved, quiet=_in_entry_point())
    except Exception:
        if not _in_entry_point() or flags.keys() & {"dump_folder", "output_dir"}:
            raise
        # Record the error in the folder that the island would have used.
        if flags.get(_ID, "").isdecimal():
            resolved.config.island.id = int(flags[_ID])
        with IslandProcess().running() as process:
            if "RANK" in os.environ:
                process.claim(resolved, island_folder(resolved.config))
            raise
    origin.values = deepcopy(_values(config))
    origin.read_with = resolved.defaults
    origin.config_class = type(config)
    return derive(config, extended(FlaggedConfig, type(config)), _origin=origin)


@contextmanager
def without_stack_trace() -> Iterator[None]:
    """Print a UserError and exit, since TorchTitan's entry point would print its stack trace."""
    try:
        yield
    except UserError as error:
        report(error, None, "config", str(error))
        raise SystemExit(EXIT_USAGE) from None


def _require_one_dump_folder(resolved: Resolved) -> None:
    """Refuse a dump folder that only the user's function sets. Commands find the run by the one in the file."""
    job = resolved.config.job
    if is_user_base(job.base) and "job.dump_folder" not in resolved.written:
        folder = base_config(job.base).dump_folder
        if Path(folder) != Path(job.dump_folder):
            raise UserError(
                f'job.dump_folder: "{job.base}" sets dump_folder = "{folder}", which islands do not use; '
                f"set job.dump_folder in {resolved.path}"
            )


def _in_entry_point() -> bool:
    """Return whether TorchTitan's entry point is among the callers. Any other program keeps control of its process."""
    modules = (frame.f_globals.get("__spec__") for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(module is not None and module.name == ENTRY_POINT for module in modules)


def _values(config: Any) -> dict[str, Any]:
    """Return the value of each dotted TOML key that the trainer's ``config`` has a field for."""
    values = {key: getattr(config, name) for key, name in _FIELDS.items()}
    if V04:
        values["checkpoint.create_seed_checkpoint"] = config.create_seed_checkpoint
    for key in keys():
        section, _, rest = key.partition(".")
        if not key.startswith(_OTHER_TYPES):
            with suppress(AttributeError):
                values[key] = attrgetter(f"{_SECTIONS.get(section, section)}.{rest}")(config)
    return values
