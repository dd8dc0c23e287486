"""Load a TOML file and command-line overrides into a `RunConfig`, reporting all errors at once."""

import os
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import tomli

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.folders import follow_pin
from torchtitan_diloco.config.parsing.default_layer import EDITION, DefaultLayer
from torchtitan_diloco.config.parsing.expansion import expand_paths
from torchtitan_diloco.config.parsing.layers import Layer, Where, combine, origin, place
from torchtitan_diloco.config.parsing.overrides import as_arguments, parse_overrides, take_config_file
from torchtitan_diloco.config.parsing.reader import (
    FAULT_TOLERANCE,
    ISLANDS,
    Island,
    OptionText,
    Reader,
    broken_options,
    convert_options,
    declared_options,
    default_options,
    read_fault_tolerance,
    read_islands,
    suggest_options,
)
from torchtitan_diloco.config.parsing.titan_02 import Deferred
from torchtitan_diloco.config.parsing.toml_text import MAX_DEPTH, MAX_FILE_BYTES, key_lines, too_deep
from torchtitan_diloco.config.parsing.toml_text import Path as KeyPath
from torchtitan_diloco.config.parsing.values import WrongValue, parse_text
from torchtitan_diloco.config.resolved import Resolved, base_origin, to_toml
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.catalog import base_values, unknown_base, unknown_model
from torchtitan_diloco.config.schema.fields import get, items, keys
from torchtitan_diloco.config.schema.run import BaseCalls, RunConfig
from torchtitan_diloco.config.schema.titan_names import TRANSFORMERS
from torchtitan_diloco.config.tokenizer import rename_corpora
from torchtitan_diloco.config.validation.consistency import OWN_KEY, agreement, lockstep_differences
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, DEFAULTS, ConfigError, Problems
from torchtitan_diloco.config.validation.ranges import broken_ranges
from torchtitan_diloco.config.validation.rules import WORLD, broken_relations
from torchtitan_diloco.config.validation.timeouts import initial_member_notes
from torchtitan_diloco.config.validation.warnings import notes
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.registry import OPTION_TABLES, OUTER, is_known, is_option, options_in

__all__ = ["ConfigError", "Resolved", "agreement", "load_config", "take_config_file", "to_toml"]

_ID, _COUNT = "island.id", "semi_sync.num_islands"
_ADDING = ("slurm.directives", "slurm.publish_directives", "slurm.prepare_directives", "slurm.setup")
"""Lists that repeated command-line options append to; for other keys the last value wins."""
_SOURCES, _SHARED = "data.sources", "data.shared"

Overrides = Mapping[str, Any] | Sequence[str]


def load_config(
    path: str | Path,
    overrides: Overrides = (),
    *,
    needs_plugins: bool = True,
    defaults: RunDefaults | None = None,
) -> Resolved:
    """Load and check one file, with command-line settings on top.

    Of a file with [[islands]], ``--island.id N`` among the overrides picks the settings of island N. Values come from the
    command line, the island's table, the rest of the file, the function that job.base names and the defaults, in
    this order. All islands of the file are checked.

    Args:
        path: TOML file. In its paths ``~`` and variables are expanded; relative paths stay
            relative to the working directory.
        overrides: Settings that win over the file, as ``{"training.steps": 10}`` or ``["--training.steps", "10"]``.
        needs_plugins: False accepts an outer optimizer or a transport that is not installed, without its options.
        defaults: Those of the run; empty for a new run. Without the argument, they come from what the run has stored on
            this machine, or else from this release.

    Raises:
        ConfigError: with all problems at once, one line each.
    """
    loader = _Loader(str(path))
    loader.read_file()
    return _resolve(loader, overrides, needs_plugins, defaults)


def load_again(
    resolved: Resolved, defaults: RunDefaults | None, overrides: Overrides | None = None
) -> Resolved:
    """Like `load_config` with other defaults or overrides, from what the file and the user's function gave before."""
    loader = _Loader(str(resolved.path))
    loader.base_calls = resolved.config.base_calls
    loader.read_text(resolved.text)
    overrides = resolved.overrides if overrides is None else overrides
    return _resolve(loader, overrides, needs_plugins=True, defaults=defaults)


def _resolve(
    loader: "_Loader", overrides: Overrides, needs_plugins: bool, defaults: RunDefaults | None
) -> Resolved:
    words = tuple(as_arguments(overrides))
    loader.read_command_line(words)
    loader.settle_islands()
    loader.settle_options(needs_plugins)
    loader.start_from_base()
    kept = loader.apply_defaults(defaults)
    loader.check_count()
    loader.check_rules()
    loader.problems.raise_if_any()
    layers = loader.layers(loader.picked)
    config = loader.config(layers)
    expansion = expand_paths(config)
    rename_corpora(config, expansion.written)
    follow_pin(config)
    origins = {key: origin(key, layers, loader.file) for key in (*keys(), *(key for key, _ in items(config)))}
    weights_at = loader.weights_at(config)
    remarks = [
        *loader.notes,
        *expansion.notes,
        *notes(config, origins),
        *initial_member_notes(config, weights_at),
    ]
    changed = frozenset(expansion.changed)
    path = Path(loader.file)
    unread = tuple(loader.unread_sources())
    return Resolved(
        config,
        origins,
        path,
        remarks,
        changed,
        expansion.written,
        weights_at,
        kept,
        words,
        loader.text,
        unread,
        loader.missing_weights,
    )


def load_legible(path: str | Path, overrides: Sequence[str] = ()) -> RunConfig:
    """Return one island's settings as far as they can be read, so that a job can tell its hub about the others.

    Raises:
        UserError: The file is unreadable or not TOML, or the island's id is unknown.
    """
    loader = _Loader(str(path))
    loader.read_file()
    loader.read_command_line(overrides)
    loader.settle_islands()
    layers = loader.layers(loader.picked)
    lacks_id = any(_ID in layer.bad for layer in layers) or (loader.islands and loader.picked is None)
    if lacks_id or not loader.read:
        raise UserError(f"{path} does not give the settings of one island")
    config = loader.config(layers)
    expand_paths(config)
    return config


class _Loader:
    def __init__(self, file: str) -> None:
        self.file = file
        self.problems = Problems(file)
        self.base, self.written, self.command = Layer(), Layer(), Layer()
        self.base_calls = BaseCalls()
        self.text = ""
        self.read = False
        self.has_count = False
        """Whether the user has set the number of islands beside [[islands]] tables."""
        self.has_fault_tolerance = False
        self.islands: list[Island] = []
        self.picked: Island | None = None
        """The island that the command line names."""
        self.deferred: list[Deferred] = []
        self.renamed: dict[str, str] = {}
        self.notes: list[str] = []
        self.missing_weights: tuple[Finding, ...] = ()

    def layers(self, island: Island | None) -> list[Layer]:
        return [self.base, self.written, *([island.layer] if island else []), self.command]

    def given_layers(self) -> list[Layer]:
        """Return the layers that the user wrote: the file, the command line and every island's table."""
        return [self.written, self.command, *(island.layer for island in self.islands)]

    def stacks(self) -> list[list[Layer]]:
        """Return the layers of each island, or those of the run if it has no [[islands]]."""
        return [self.layers(island) for island in self.islands] or [self.layers(None)]

    def config(self, layers: Sequence[Layer]) -> RunConfig:
        config = combine(layers)
        config.data.apply_share()
        config.base_calls = self.base_calls
        config.job.name = config.job.name or Path(self.file).stem
        config.islands = [deepcopy(island.table) for island in self.islands]
        return config

    def weights_at(self, run: RunConfig) -> tuple[int, ...]:
        """Return the islands that load pretrained weights. Without [[islands]] tables, either all do or none."""

        def loads(config: RunConfig) -> bool:
            return bool(config.checkpoint.initial_load_path or config.checkpoint.initial_load_in_hf)

        if not self.islands:
            return tuple(sorted({*run.island_ids, run.island.id})) if loads(run) else ()
        return tuple(sorted(each.table.id for each in self.islands if loads(combine(self.layers(each)))))

    def read_file(self) -> None:
        try:
            with open(self.file, "rb") as file:
                content = file.read(MAX_FILE_BYTES + 1)
            if len(content) > MAX_FILE_BYTES:
                self.problems.add(
                    None, "", f"is larger than {MAX_FILE_BYTES >> 10} KiB, the limit for a configuration"
                )
                return
            text = content.decode("utf-8-sig").replace("\r\n", "\n")
        except UnicodeDecodeError:
            self.problems.add(None, "", "is not UTF-8 text")
            return
        except (OSError, ValueError) as e:
            reason = os.strerror(e.errno).lower() if isinstance(e, OSError) and e.errno else str(e)
            self.problems.add(None, "", f"cannot be read: {reason}")
            return
        self.read_text(text)

    def read_text(self, text: str) -> None:
        self.text = text
        try:
            document = tomli.loads(text)
            if too_deep(document):
                self.problems.add(None, "", f"nests tables or arrays more than {MAX_DEPTH} levels deep")
                return
            lines = key_lines(text)
        except (ValueError, RecursionError) as e:
            self.problems.add_syntax_error(text, e)
            return
        self.read = True
        reader = Reader(self.problems, self.written, lines)
        reader.read(
            {name: value for name, value in document.items() if name not in (ISLANDS, FAULT_TOLERANCE)}
        )
        if FAULT_TOLERANCE in document:
            read_fault_tolerance(reader, document[FAULT_TOLERANCE])
            self.has_fault_tolerance = True
        self.deferred, self.renamed, self.notes = reader.deferred, reader.renamed, reader.notes
        if ISLANDS in document:
            self.add_islands(document[ISLANDS], lines)

    def add_islands(self, written: Any, lines: dict[KeyPath, int], otherwise: str | None = None) -> None:
        self.islands = read_islands(self.problems, written, lines, otherwise)
        layer = self.command if otherwise else self.written
        for i, island in enumerate(self.islands):
            layer.where |= {f"{ISLANDS}[{i}].{key}": where for key, where in island.layer.where.items()}
            if island.where is not None:
                layer.where[f"{ISLANDS}[{i}]"] = island.where
            self.notes += island.notes
        if self.islands and self.islands[0].where is not None:
            layer.where[ISLANDS] = self.islands[0].where

    def note(self, message: str, remedy: str) -> None:
        self.notes.append(Finding(message, remedy, severity="note"))

    def read_command_line(self, argv: Sequence[str]) -> None:
        reader = Reader(self.problems, self.command, {}, otherwise=COMMAND_LINE)
        for override in parse_overrides(argv):
            name = override.key
            path = tuple(name.split("."))
            if override.mistake:
                reader.problem(path, override.mistake)
                continue
            if is_option(override.key):
                reader.option(override.key, path, OptionText(override.text))
                continue
            try:
                value = parse_text(keys()[override.key], override.text)
            except WrongValue as e:
                self.command.where[override.key] = COMMAND_LINE
                reader.problem(path, str(e))
                continue
            if override.key in _ADDING:
                value = [*self.command.values.get(override.key, ()), *value]
            elif isinstance(value, list) and self.command.values.get(override.key, value) != value:
                self.note(f"--{name} is repeated; only the last list is used", "give all items in one list")
            if override.key == ISLANDS:
                self.command.where[ISLANDS] = COMMAND_LINE
                self.add_islands(value, {}, COMMAND_LINE)
            else:
                # Parsed values are checked again, and the check expects "none" instead of None.
                reader.value(override.key, path, "none" if value is None else value)
        self.notes += reader.notes

    def settle_islands(self) -> None:
        """Pick the island; give the run its number of islands; let the command line win over the tables."""
        if not self.islands:
            return
        if _ID in self.written.values:
            self.problems.add(
                self.written.where.get(_ID),
                _ID,
                "with [[islands]] the command line selects the island (--island.id N); remove it",
            )
        wanted = self.command.values.get(_ID)
        self.picked = next((island for island in self.islands if island.table.id == wanted), None)
        if wanted is not None and self.picked is None:
            there = ", ".join(str(island.table.id) for island in self.islands)
            self.problems.add(
                COMMAND_LINE, _ID, f"no [[islands]] table has the id {wanted}; there are {there}"
            )
        if _COUNT not in self.written.values | self.command.values:
            self.written.put(_COUNT, len(self.islands), self.islands[0].where)
        else:
            self.has_count = True
        in_tables = {own: key for key, own in OWN_KEY.items()}
        for key in (in_tables.get(key, key) for key in self.command.values):
            beaten = [island for island in self.islands if key in island.layer.values]
            for island in beaten:
                del island.layer.values[key]
            if beaten:
                ids = ", ".join(str(island.table.id) for island in beaten)
                self.note(
                    f"{key}: the command line wins over the [[islands]] tables of island {ids}",
                    "leave out the flag to use their values",
                )
        self.settle_shared_data()
        self.settle_sizes()
        for island in self.islands:
            island.table.settings = dict(island.layer.values)
            for key in OWN_KEY.keys() & island.layer.values.keys():
                island.layer.put(OWN_KEY[key], island.layer.values.pop(key), island.layer.where.get(key))
            island.layer.put(_ID, island.table.id, island.where)
            if island.table.name:
                island.layer.put("island.name", island.table.name, island.layer.where.get("name"))

    def settle_options(self, needs_plugins: bool) -> None:
        """Import the plug-ins that the settings name, check their options, and put their defaults in the lowest layer."""
        shared = (self.written, self.command)
        layers = self.given_layers()
        for table, setting in OPTION_TABLES.items():
            name = get(combine(shared), setting)
            given = [(each, f"{table}.{key}") for each in layers for key in options_in(each.values, table)]
            is_usable, options = is_known(setting, name) and setting not in self.bad(shared), None
            try:
                options = declared_options(setting, name) if is_usable else None
            except ValueError as error:
                is_usable = False
                if needs_plugins and (given or setting == OUTER):
                    self.problems.add(place(setting, shared), setting, str(error))
                else:  # a plug-in's transport may work only on the compute nodes
                    self.note(f"{setting}: {error}", "check that the compute nodes can load the plug-in")
                self.written.bad.add(setting)
            if not is_usable:
                self.written.bad |= set() if needs_plugins else {setting}  # the rules skip it then
                for layer, key in given:
                    del layer.values[key]
            else:
                self.check_options(table, options, f'{setting} = "{name}"')
        for island in self.islands:
            own = {key: value for key, value in island.table.settings.items() if not is_option(key)}
            island.table.settings = own | {k: v for k, v in island.layer.values.items() if is_option(k)}

    def check_options(self, table: str, options: type | None, owner: str) -> None:
        layers = self.given_layers()
        found = [problem for layer in layers for problem in convert_options(table, options, owner, layer)]
        self.base.values |= default_options(table, options)
        if options:
            suggest_options(table, options, layers, self.problems)
            for stack in self.stacks():
                found += broken_options(table, options, owner, stack)
        for problem in dict.fromkeys(found):
            self.problems.add(*problem)

    def check_count(self) -> None:
        """The initial members have the ids from 0. With elastic data, further tables describe sites that join later."""
        if not self.islands:
            return
        count, ids = len(self.islands), [island.table.id for island in self.islands]
        values = self.written.values | self.command.values
        is_elastic = (self.base.values | values).get("data.assignment") == "elastic"
        if is_elastic and self.has_count:
            if missing := next((str(i) for i in range(min(values[_COUNT], count + 1)) if i not in ids), None):
                message = (
                    f"({values[_COUNT]}) includes island {missing}, which has no [[islands]] table; add one"
                )
                self.problems.add(place(_COUNT, (self.written, self.command)), _COUNT, message)
            return
        hint = f"; to add a site to a run, set {_COUNT} to the number that it began with" * is_elastic
        for i, island in enumerate(self.islands):
            if ids[i] >= count and ids[i] not in ids[:i]:
                message = (
                    f"({ids[i]}) must be below the number of [[islands]] tables ({count}): ids count from 0"
                )
                self.problems.add(island.layer.where.get("id"), f"{ISLANDS}[{i}].id", message + hint)
        for layer in (self.written, self.command):
            if layer.values.get(_COUNT, count) != count:
                message = f"({layer.values[_COUNT]}) is not the number of [[islands]] tables ({count}); leave it out"
                self.problems.add(layer.where.get(_COUNT), _COUNT, message)

    def settle_sizes(self) -> None:
        """Apply [slurm] sizes as island defaults, or as overrides if given on the command line."""
        for name in ("nodes", "ranks"):
            for island in self.islands:
                layers = [self.command] if name in island.layer.where else [self.written, self.command]
                for value in (layer.values.get(f"slurm.{name}") for layer in layers):
                    if value is not None:
                        setattr(island.table, name, value)

    def settle_shared_data(self) -> None:
        """Default data.shared to false if islands name different corpora."""
        if any(_SHARED in layer.values or _SHARED in layer.bad for layer in self.layers(None)):
            return
        first, *others = (self.paths(island) for island in self.islands)
        for island, paths in zip(self.islands[1:], others, strict=True):
            if paths != first:
                self.written.put(_SHARED, False, island.layer.where.get(_SOURCES, island.where))
                self.note(
                    f"{_SHARED} is false, since the [[islands]] name different {_SOURCES}: each island reads its own",
                    f"if the paths hold copies of the same corpora, set {_SHARED} = true to have that checked",
                )
                return

    def paths(self, island: Island) -> list[str]:
        """Return the sorted paths of an island's corpora."""
        sources = [layer.values[_SOURCES] for layer in self.layers(island) if _SOURCES in layer.values]
        return sorted(source.path for source in sources[-1]) if sources else []

    def unread_sources(self) -> Iterator[Finding]:
        """Yield a finding for each source under [data] that no island reads, or none with its written weight."""
        if not self.islands or not all(_SOURCES in island.layer.values for island in self.islands):
            return
        read = [source for island in self.islands for source in island.layer.values[_SOURCES]]
        remedy = "remove data.sources from the [[islands]] tables, which need only data.share, or else remove this table"
        for i, source in enumerate(self.written.values.get(_SOURCES, [])):
            key = f"{_SOURCES}[{i}]"
            weights = [
                one.weight for one in read if os.path.normpath(one.path) == os.path.normpath(source.path)
            ]
            is_weighted = isinstance(self.written.where.get(f"{key}.weight"), int)  # a line of the file
            if source.weight and not weights:
                yield Finding(
                    f"{key}: no island reads {source.path}, because each lists its own sources", remedy
                )
            elif weights and is_weighted and source.weight not in weights:
                message = f"{key}.weight: no island gives {source.path} this weight, because each lists its own sources"
                yield Finding(message, remedy)

    def start_from_base(self) -> None:
        """Fill the lowest layer, and refuse a base or a model that TorchTitan does not have."""
        layers = (self.written, self.command)
        run = self.config(layers)
        if run.job.base:
            wrong = unknown_base(run)
            if wrong:
                self.problems.add(place("job.base", layers), "job.base", wrong)
            else:
                for key, value in base_values(run).items():
                    self.base.put(key, value, base_origin(run))
        model_of_base = (self.base.values.get("model.name"), self.base.values.get("model.flavor"))
        self.read_hf_config(run)
        run = combine((self.base, *layers))
        if (run.model.name, run.model.flavor) == model_of_base or run.model.name == TRANSFORMERS:
            return  # neither a user's own model nor one of transformers is in the catalog
        for key, message in unknown_model(run.model.name, run.model.flavor):
            if not self.bad(layers).intersection(("model.name", "model.flavor")):
                self.problems.add(place(key, layers), key, message)

    def read_hf_config(self, run: RunConfig) -> None:
        """Add the shape from model.hf_config. A saved configuration lists every key, so it does not need the file."""
        if not run.model.hf_config:
            return
        if all(f"model.{key}" in self.written.values for key in hf_config.KEYS):
            self.note("model.hf_config: is not read, because [model] sets the whole shape", "remove it")
            return
        expand_paths(run)
        try:
            for key, value in hf_config.model_settings(Path(run.model.hf_config)).items():
                self.base.put(key, value, "model.hf_config")
        except UserError as e:
            self.problems.add(place("model.hf_config", self.layers(None)), "model.hf_config", str(e))

    def apply_defaults(self, known: RunDefaults | None) -> RunDefaults:
        """Complete the lowest layer and the sources' tables, and return the defaults that the run keeps."""
        if self.has_fault_tolerance and EDITION not in self.written.values:
            self.written.put(EDITION, 1, None)  # those values are closest to TorchFT's
        # The island that the command line names is the first to be looked for.
        islands = sorted(self.islands, key=lambda island: island is not self.picked)
        stacks = [self.layers(island) for island in islands] or [self.layers(None)]
        layer = DefaultLayer(self.base, stacks, self.config)
        kept = layer.apply(known)
        self.notes += layer.notes
        self.missing_weights = tuple(dict.fromkeys(layer.missing_weights))
        for i, island in enumerate(self.islands):
            supplied = {key: where for key, where in island.layer.where.items() if where in DEFAULTS}
            self.written.where |= {f"{ISLANDS}[{i}].{key}": where for key, where in supplied.items()}
        return kept

    def check_rules(self) -> None:
        """Validate each island's configuration, naming the islands if an error affects only some."""
        found: dict[tuple[str, int | str | None, str], list[int]] = {}
        views: list[Island | None] = [*self.islands] or [None]
        for island in views:
            for problem in self.broken(island):
                found.setdefault(problem, []).append(island.table.id if island else 0)
        for (key, where, message), ids in found.items():
            some = f" (island {', '.join(map(str, ids))})" if len(ids) < len(self.islands) else ""
            self.problems.add(where, key, message + some)
        reported = {(key, where) for key, where, _ in found}
        for old in (*self.deferred, *(old for island in self.islands for old in island.deferred)):
            if (old.key, old.where) not in reported and old.note():
                self.note(old.note(), "remove it")
        self.check_lockstep()

    def check_lockstep(self) -> None:
        """Check the additional settings that must match across islands with method "sync"."""
        if not self.islands or not self.config(self.layers(None)).semi_sync.traits.per_step:
            return
        first, *others = self.islands
        base = self.config(self.layers(first))
        for island in others:
            layers = self.layers(island)
            differing = [*lockstep_differences(self.config(layers), base)]
            if island.world() != first.world():
                differing.append((WORLD, island.world(), first.world()))
            for key, here, there in differing:
                self.problems.add(
                    island.where if key == WORLD else place(key, layers[1:]),
                    key,
                    f"({here} on island {island.table.id}, {there} on island {first.table.id}) must be the same on all "
                    'islands with semi_sync.method = "sync"',
                )

    def broken(self, island: Island | None) -> Iterator[tuple[str, int | str | None, str]]:
        layers = self.layers(island)
        config, bad = self.config(layers), self.bad(layers)
        expand_paths(config)
        for key, message in broken_ranges(config):
            if key not in bad:
                where = place(key, layers[1:])
                yield self.named(key, where, island), where, message
        if not self.read:
            return
        for i, source in enumerate(combine(layers).data.sources):
            if source.divided and source.share:  # `config` has data.share in its place
                key = f"{_SOURCES}[{i}].share"
                yield (
                    key,
                    place(key, layers[1:]),
                    "excludes divided, which uses data.share; remove one of the two",
                )
        for involved, message in broken_relations(config, island.world() if island else None):
            if not bad.intersection(involved):
                places = (
                    island.where if key == WORLD and island else place(key, layers[1:]) for key in involved
                )
                where = next((p for p in places if p is not None), None)
                yield self.named(involved[0], where, island), where, message
        for old in (*self.deferred, *(island.deferred if island else ())):
            message = old.problem(config, bad)
            if message:
                yield old.key, old.where, message

    def named(self, key: str, where: Where | None, island: Island | None) -> str:
        """Return the key as the user wrote it: in an island table, or under its old name."""
        for written, own in OWN_KEY.items():
            if island and key == own and key in island.layer.values:
                return f"{ISLANDS}[{self.islands.index(island)}].{written}"
        old = self.renamed.get(key) if where == self.written.where.get(key) else None
        return f"{key}, written as {old}" if old else key

    def bad(self, layers: Sequence[Layer]) -> set[str]:
        return {key for layer in layers for key in layer.bad}
