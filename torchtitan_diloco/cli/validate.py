"""``validate FILE... [--section.key value ...]``: check configurations and print them with the origin of each value."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Annotated

import tyro
from rich.console import Console
from rich.text import Text

from torchtitan_diloco.cli import arguments
from torchtitan_diloco.config.dump import shown
from torchtitan_diloco.config.load import ConfigError, Resolved, load_config
from torchtitan_diloco.config.parsing.expansion import HUB_PATHS, SLURM_PATHS, island_paths, unexpanded
from torchtitan_diloco.config.parsing.islands import for_island
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.fields import items, leaves
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import Shape, configured_shape
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, DEFAULT
from torchtitan_diloco.config.validation.merging import merging_warnings
from torchtitan_diloco.config.validation.model import shape_problems
from torchtitan_diloco.config.validation.paths import absent_paths
from torchtitan_diloco.config.validation.titan_version import require_supported
from torchtitan_diloco.data.reading.checks import corpus_problems, document_warnings, initial_load_warnings
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reachability import NO_SPOOL_FOLDER, no_spool_folder
from torchtitan_diloco.planning.batches import adaptive_step_notes, estimated_shares, share_warnings
from torchtitan_diloco.planning.display import share_lines
from torchtitan_diloco.planning.epochs import (
    epoch_warnings,
    estimated_island_tokens,
    source_lines,
    source_uses,
)
from torchtitan_diloco.planning.length import estimated_clock_warnings
from torchtitan_diloco.preflight.disk_space import parameters
from torchtitan_diloco.sites.load import site_names
from torchtitan_diloco.sites.network import broken_transport, sites_of

USAGE = "usage: torchtitan-diloco validate FILE... [--island N] [--section.key value ...]"


@dataclass(kw_only=True, slots=True)
class ValidateOptions:
    """Check configuration files, and print every key with its value and the origin of that value.

    Any setting can be overridden with --section.key value, after the files. All errors in all files are reported at once,
    with exit code 2. Prepared corpora that exist on this machine must match training.seq_len and the tokenizer.
    Each source is shown with its share of the tokens and its epochs.

    A path that does not exist on this machine is only a warning, because the run may start elsewhere. An unset variable
    in a path is an error, except in a file with [[islands]], where it is a warning unless --island selects that island.
    """

    files: Annotated[tuple[str, ...], tyro.conf.Positional, arguments.shown("FILE...")]
    """The TOML files to check."""
    island: Annotated[int | None, arguments.shown("N", "all islands"), arguments.ISLAND_ID] = None
    """Show the configuration as this island sees it, and check that island's paths."""


def _split(argv: Sequence[str], flags: Sequence[str]) -> tuple[list[str], list[str]]:
    """Everything after the files is a setting, so that mistakes are reported together with those in the files."""
    own = list(takewhile(lambda word: not word.startswith("--"), argv))
    words, overrides = list(argv[len(own) :]), []
    while words:
        word = words.pop(0)
        if word == "--help" or (word.startswith("--") and word.partition("=")[0] in flags):
            own += [word, words.pop(0)] if words and word in flags else [word]
        else:
            overrides.append(word)
    return own, overrides


PARSER = arguments.Parser[ValidateOptions]("validate", ValidateOptions, ValidateOptions, _split)


def main(argv: list[str]) -> int:
    """Returns 0; raises UserError with every problem of every file."""
    if not argv or (argv[0].startswith("--") and "--help" not in argv):
        raise UserError(f"validate: a configuration file is missing; {USAGE}")
    options, overrides = PARSER.parse(argv)
    if options.island is not None:
        overrides = [f"--island.id={options.island}", *overrides]
    loaded, problems = [], []
    for file in options.files:
        try:
            loaded.append(load_config(file, overrides).with_model())
            problems += [f"{file}: {problem}" for problem in problems_of(loaded[-1])]
        except ConfigError as e:
            problems += e.problems
    if problems:
        raise ConfigError(list(dict.fromkeys(problems)))
    console = Console(file=sys.stdout, highlight=False, soft_wrap=True)
    for resolved in loaded:
        for line in (*render(resolved), *render_islands(resolved), *remarks(resolved)):
            console.print(line)
    return 0


def problems_of(resolved: Resolved) -> list[str]:
    """Return the problems that loading does not find: those of the sites, the model, the corpora and the paths."""
    config, problems = resolved.config, []
    if no_spool_folder(config):  # the hub reads the same file, and needs none
        problems.append(f"{NO_SPOOL_FOLDER}; set it, here or with --transport.dir")
    problems += broken_transport(config, sites_of(config, resolved.path))
    problems += _model_problems(resolved)
    problems += [problem for view in _views(resolved) for problem in corpus_problems(view)]
    if not config.islands or resolved.origins["island.id"] == COMMAND_LINE:
        problems += unexpanded(config, island_paths(config))
    return problems


def _views(resolved: Resolved) -> list[RunConfig]:
    """Return the configuration of each island, or of the selected one."""
    config = resolved.config
    if config.islands and resolved.origins["island.id"] != COMMAND_LINE:
        return [for_island(config, table.id) for table in config.islands]
    return [config]


def _model_problems(resolved: Resolved) -> list[str]:
    try:
        elsewhere = {table.id for table in resolved.config.islands if table.site}
        for view in _views(resolved):
            # An island with its own environment may have another TorchTitan, and checks at startup.
            if not (view.slurm.python or view.slurm.image or view.island.id in elsewhere):
                require_supported(view)
        shape = checked_shape(resolved.config)
    except UserError as e:
        return [str(e)]
    return [problem for view in _views(resolved) for problem in shape_problems(view, shape)]


def checked_shape(config: RunConfig) -> Shape:
    """Check the shape and the fragments. Building the model takes seconds, so use the catalog where it suffices."""
    sync, flavor = config.semi_sync, flavor_shape(config.model.name, config.model.flavor)
    partitioned = not (sync.traits.standalone or sync.traits.per_step)
    if flavor and not (is_user_base(config.job.base) or config.model.freeze):
        shape = configured_shape(flavor, config.model)
        needs_tensors = sync.module_fqns_per_fragment or sync.merge.rules or sync.fragments > shape.n_layers
        if not ((partitioned and needs_tensors) or config.optimizer.param_groups):
            return shape
    from torchtitan_diloco.titan import cpu

    cpu.install()
    from torchtitan_diloco.export.model import BlankModel
    from torchtitan_diloco.semi_sync.partition import partition
    from torchtitan_diloco.titan.generate_catalog import without_hardware
    from torchtitan_diloco.titan.shape import shape_of

    with without_hardware():
        model = BlankModel(config)
    model.check_groups(config.optimizer.param_groups)
    if partitioned:
        omitted = () if config.island.exchange_frozen else model.frozen
        partition(sync, [spec for spec in model.specs if spec.name not in omitted])
    return shape_of(model.spec.model)


def render(resolved: Resolved) -> Iterator[Text]:
    """The resolved configuration, one line per key: ``key = value   origin``; defaults are dimmed."""
    yield Text(f"{resolved.path}: valid", style="bold")
    rows = [(key, shown(value), resolved.origins[key]) for key, value in items(resolved.config)]
    name_width = max(len(key) for key, _, _ in rows)
    value_width = max(len(value) for _, value, _ in rows if len(value) <= 40)
    for key, value, origin in rows:
        style = "dim" if origin == DEFAULT else ""
        yield Text(f"  {key:<{name_width}} = {value:<{value_width}}  {origin}", style=style)


def render_islands(resolved: Resolved) -> Iterator[Text]:
    """Yield one line per island override, with the run's value for comparison."""
    shared = dict(items(resolved.config))
    for i, table in enumerate(resolved.config.islands):
        who = f"island {table.id}" + (f" ({table.name})" if table.name else "")
        if not table.settings:
            yield Text(f"  {who}: no overrides")
        for leaf, value in (pair for key, own in table.settings.items() for pair in leaves(key, own)):
            instead = f" instead of {shown(shared[leaf])}" if shared.get(leaf, value) != value else ""
            yield Text(
                f"  {who}: {leaf} = {shown(value)}{instead}  {resolved.origins[f'islands[{i}].{leaf}']}"
            )


def remarks(resolved: Resolved) -> Iterator[Text]:
    """The islands' and sources' shares, the warnings about paths and sites, each once for all islands, and then the notes."""
    config, views = resolved.config, _views(resolved)
    warnings = (
        s
        for view in views
        for s in (*absent_paths(view), *unexpanded(view, HUB_PATHS + SLURM_PATHS), *document_warnings(view))
    )
    clock = estimated_clock_warnings(config, resolved.path)
    merging = merging_warnings(config, parameters(config))
    shares = estimated_shares(config, resolved.path)
    if shares:
        yield Text("  Estimated shares while all islands train; `plan --step-s` takes measured step times:")
    yield from (Text(f"    {line}") for line in share_lines(shares))
    uses = source_uses(config, estimated_island_tokens(config, resolved.path))
    if uses:
        yield Text(
            "  Sources at the run's length; an island whose size the file leaves open counts as one rank:"
        )
    yield from (Text(f"    {line}") for line in source_lines(uses))
    others = *merging, *clock, *share_warnings(shares), *epoch_warnings(uses), *initial_load_warnings(config)
    for warning in (*dict.fromkeys(warnings), *others):
        yield Text(f"warning: {warning}", style="bold yellow")
    known = site_names(resolved.path)
    for table in config.islands:
        if table.site and table.site not in known:
            yield Text(
                f'warning: site "{table.site}" of island {table.id} has no profile here, so validate cannot check whether '
                f"it can exchange with the others; there are {', '.join(known)}",
                style="bold yellow",
            )
    for note in (*resolved.notes, *adaptive_step_notes(config, shares)):
        yield Text(f"note: {note}", style="yellow")
