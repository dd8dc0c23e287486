"""Run an island under TorchTitan's own entry point, ``torchrun ... -m torchtitan.train --module MODULE --config FUNCTION``.

`with_diloco` is for the user's module. This module also has one function per recipe without [[islands]] tables.

The entry point calls a config function, applies its flags to the result, and calls ``build``. It has no hook for errors or
for the exit, so ``build`` hands the process to the `IslandProcess` that also runs ``torchtitan_diloco.train``.
"""

import argparse
import os
import pkgutil
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco import assets
from torchtitan_diloco.config.defaults import KEYS
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.island_variable import ISLAND, island_setting, require_same_island
from torchtitan_diloco.config.load import Resolved, load_again, load_config
from torchtitan_diloco.config.parsing.overrides import as_arguments, parse_overrides
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.fields import get, keys, put
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.stored_defaults import at_site
from torchtitan_diloco.config.validation.consistency import agreed_settings, comparable, must_agree
from torchtitan_diloco.configure import record_changes, trainer_config
from torchtitan_diloco.errors import EXIT_USAGE, UserError
from torchtitan_diloco.island.lifecycle.drain import listen
from torchtitan_diloco.store.folder import island_name, island_of
from torchtitan_diloco.titan.api import config_of_command_line, derive
from torchtitan_diloco.titan.generate_catalog import inspected_base
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.own_code.classes import extended
from torchtitan_diloco.train import IslandProcess, report, require_torchrun
from torchtitan_diloco.trainer import DiLoCoTrainer
from torchtitan_diloco.util.versions import TITAN_03

CONFIGS = Path(assets.__file__).parent / "configs"
"""Links to the files in train_configs/, so that an installed package includes them."""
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
_EARLIER: ContextVar[Resolved | None] = ContextVar("earlier", default=None)
"""The file with the run's defaults, while TorchTitan calls the config function again to take them."""


class Origin:
    """What a configuration was made from.

    Attributes:
        resolved: The file with the ``settings`` on top.
        defaults: Those that the file must be loaded with, or None to look for the run's.
        values: The values that the configuration had before any flag, by TOML key.
        config_class: The class of the configuration, which derives from that of the user's trainer.
    """

    def __init__(self, file: Path, settings: Mapping[str, Any]) -> None:
        self.settings = dict(settings)
        self.defaults: RunDefaults | None = None
        self.values: dict[str, Any] = {}
        self.config_class: type = DiLoCoTrainer.Config
        earlier = _EARLIER.get()
        if earlier is not None and earlier.path == file:
            self.defaults = earlier.defaults
            self.resolved = load_again(earlier, self.defaults, settings).with_model()
        else:
            self.resolved = load_config(file, settings).with_model()

    def with_changes(self, changes: Mapping[str, Any]) -> Resolved:
        """Check the file with the settings and then ``changes`` on top. Raises UserError."""
        return load_again(self.resolved, self.defaults, {**self.settings, **changes})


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
            require_same_island(self.island.id)
            changes = self._changes()
            resolved = self._origin.with_changes(changes).one_island()
            if resolved.config.islands and _ID in changes:
                raise UserError(
                    f"{_ID}: it selects an [[islands]] table, so pass it to with_diloco, or set {ISLAND}"
                )
            require_torchrun(sys.argv[1:], ENTRY_POINT)
            folder = Path(self.dump_folder)
            process.run(_in_folder(resolved, folder), folder, self._final)

    def _trains(self) -> bool:
        """Return False for TorchTitan's dry runs on a fake process group."""
        if TITAN_03:
            return bool(self.comm.mode != "fake_backend")
        return bool(self.comm.backend != "fake")

    def _changes(self) -> dict[str, Any]:
        """Return the TOML keys that flags or the config function have changed since the file was read."""
        before = self._origin.values if self._origin else {}
        return {
            key: value for key, value in _values(self).items() if key not in before or before[key] != value
        }

    def _final(self, resolved: Resolved) -> Any:
        """Return a configuration that builds the trainer. ``resolved`` includes the changes."""
        assert self._origin is not None
        before = self._origin.resolved.defaults
        now = resolved.defaults
        is_current = before == now or before.source is now.source is DefaultsSource.RELEASE
        return (self if is_current else _parsed_again(resolved))._final_as_read(resolved)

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
            record_changes(config, resolved)
        return config


def _in_folder(resolved: Resolved, folder: Path) -> Resolved:
    """Take the defaults of the run in ``folder``, if a flag or the config function has chosen it for the island."""
    if folder == island_folder(resolved.config):
        return resolved
    return load_again(resolved, RunDefaults(at_site(resolved.config, folder), DefaultsSource.RUN))


def _parsed_again(resolved: Resolved) -> FlaggedConfig:
    """Let TorchTitan call the config function and apply its flags again, with the defaults of ``resolved``."""
    token = _EARLIER.set(resolved)
    try:
        config: FlaggedConfig = config_of_command_line()
    finally:
        _EARLIER.reset(token)
    config.__post_init__()
    return config


def with_diloco(
    base: Callable[[], Any] | None, file: str | Path, settings: Mapping[str, Any] | None = None
) -> FlaggedConfig:
    """Return the configuration of one island, for a config function to return to TorchTitan.

    The environment variable ``DILOCO_ISLAND`` gives the island's id.

    Args:
        base: A TorchTitan config function, which becomes job.base. None if ``file`` describes the model.
        file: The run's TOML file. Its values override those of ``base``.
        settings: Dotted TOML keys that override the file, such as ``{"training.steps": 10}``. A string is read as on
            the command line, so it can come from an environment variable.

    Raises:
        SystemExit: With code 2, after printing what is wrong with the arguments.
    """
    try:
        named = {} if base is None else {"job.base": _import_name(base)}
        return _island_config(Path(file), {**named, **(settings or {})})
    except UserError as error:  # TorchTitan's entry point would print its stack trace
        report(error, None, "config", str(error))
        raise SystemExit(EXIT_USAGE) from None


def _import_name(function: Callable[[], Any]) -> str:
    """Return "module:function", by which checkpoints name their model for `export`. Raises UserError."""
    with suppress(AttributeError, ImportError, ValueError):
        name = f"{function.__module__}:{function.__qualname__}"
        if pkgutil.resolve_name(name) is function:
            return name
    raise UserError(
        "with_diloco: the first argument must be a config function that is defined at the top level of a module; "
        'pass it without calling it, as in with_diloco(my_model, "run.toml")'
    )


def _island_config(file: Path, settings: Mapping[str, Any]) -> FlaggedConfig:
    """Return the configuration that ``file`` gives with the dotted keys of ``settings`` on top. Raises UserError."""
    arguments = []
    folder = None
    if _in_entry_point():
        listen()  # preparing the data can take minutes
        arguments = sys.argv[1:]
        folder = _folder_flag()
    flags = {flag.key: flag.text for flag in parse_overrides(arguments)}
    origin = Origin(file, {**settings, **island_setting([*as_arguments(settings), *arguments])})
    resolved = origin.resolved
    # TorchTitan applies the flag too late to select a table, or the checkpoint that has the run's first sequence.
    if _ID in flags and (resolved.config.islands or is_user_base(resolved.config.job.base)):
        origin.settings[_ID] = flags[_ID]
        resolved = origin.with_changes({})
    if folder and origin.defaults is None:
        resolved = _in_folder(resolved, folder)
    origin.resolved = resolved
    _require_one_dump_folder(resolved.one_island())
    try:
        config = trainer_config(resolved, quiet=_in_entry_point())
    except Exception:
        if folder or not _in_entry_point():
            raise
        # Record the error in the folder that the island would have used.
        if flags.get(_ID, "").isdecimal():
            resolved.config.island.id = int(flags[_ID])
        with IslandProcess().running() as process:
            if "RANK" in os.environ:
                process.claim(resolved, island_folder(resolved.config))
            raise
    origin.values = deepcopy(_values(config))
    origin.config_class = type(config)
    return derive(config, extended(FlaggedConfig, type(config)), _origin=origin)


def _folder_flag() -> Path | None:
    """Return the folder that TorchTitan's own flag names. Its name depends on the version."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(
        "--dump_folder", "--dump-folder", "--output_dir", "--output-dir", nargs="?", type=Path
    )
    folder: Path | None = parser.parse_known_args()[0].dump_folder
    return folder


def _require_one_dump_folder(resolved: Resolved) -> None:
    """Refuse a dump folder that only the user's function sets. Commands find the run by the one in the file."""
    job = resolved.config.job
    if is_user_base(job.base) and "job.dump_folder" not in resolved.written:
        folder = inspected_base(resolved.config).dump_folder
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
    if not TITAN_03:
        values["checkpoint.create_seed_checkpoint"] = config.create_seed_checkpoint
    for key in keys():
        section, _, rest = key.partition(".")
        if not key.startswith(_OTHER_TYPES):
            with suppress(AttributeError):
                values[key] = attrgetter(f"{_SECTIONS.get(section, section)}.{rest}")(config)
    return values


def _shipped(name: str) -> FlaggedConfig:
    return with_diloco(None, CONFIGS / f"{name}.toml")


def quickstart() -> FlaggedConfig:
    """A small Llama 3 on the bundled text."""
    return _shipped("quickstart")


def llama3_8b() -> FlaggedConfig:
    """Llama 3 8B across several GPU clusters."""
    return _shipped("llama3_8b")


def __getattr__(name: str) -> Callable[[], FlaggedConfig]:
    """Provide the config function of any other recipe."""
    recipe = CONFIGS / f"{name}.toml"
    if not recipe.exists() or load_config(recipe).config.islands:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return partial(_shipped, name)
