"""``validate FILE... [--section.key value ...]``: check configurations, and print the findings and a verdict."""

import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Annotated

import tyro
from rich.console import Console
from rich.text import Text

from torchtitan_diloco.cli import arguments
from torchtitan_diloco.config.folders import hub_folder, run_folder
from torchtitan_diloco.config.load import ConfigError, Resolved, load_config
from torchtitan_diloco.config.parsing.overrides import is_bare_setting
from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.config.schema.fields import items, leaves
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.errors import DEFAULTS
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.hub_defaults import with_defaults_of_hub
from torchtitan_diloco.workflows.plan.branches import as_branch
from torchtitan_diloco.workflows.plan.display import share_lines
from torchtitan_diloco.workflows.plan.model_size import known_shape, parameter_count
from torchtitan_diloco.workflows.plan.shares import (
    estimated_island_tokens,
    estimated_shares,
    source_lines,
    source_uses,
)

USAGE = "usage: torchtitan-diloco validate FILE... [--island N] [--all] [--section.key value ...]"


@dataclass(kw_only=True, slots=True)
class ValidateOptions:
    """Check configuration files, and print a summary, the warnings and a verdict.

    Any setting can be overridden with --section.key value, after the files. All errors in all files are reported at once,
    with exit code 2. Prepared corpora that exist on this machine must match training.seq_len and the tokenizer.
    The file of a run that has begun must also fit its checkpoints and its hub's state, which --island asks the hub for.
    Each source is shown with its share of the tokens and its epochs.

    A path that does not exist on this machine is only a warning, because the run may start elsewhere. An unset variable
    in a path is an error, except in a file with [[islands]], where it is a warning unless --island selects that island.
    """

    files: Annotated[tuple[str, ...], tyro.conf.Positional, arguments.shown("FILE...")]
    """The TOML files to check."""
    island: Annotated[int | None, arguments.shown("N", "all islands"), arguments.ISLAND_ID] = None
    """Show the configuration as this island sees it, and check that island's paths."""
    all: tyro.conf.FlagCreatePairsOff[bool] = False
    """Also print every key with its value and the origin of that value."""


def _split(argv: Sequence[str], flags: Sequence[str]) -> tuple[list[str], list[str]]:
    """Everything after the files is a setting, so that mistakes are reported together with those in the files."""
    own = list(
        takewhile(lambda word: word == "--all" or not (word.startswith("--") or is_bare_setting(word)), argv)
    )
    words, overrides = list(argv[len(own) :]), []
    while words:
        word = words.pop(0)
        if word == "--help" or (word.startswith("--") and word.partition("=")[0] in flags):
            own += [word, words.pop(0)] if words and word in flags and word != "--all" else [word]
        else:
            overrides.append(word)
    return own, overrides


PARSER = arguments.Parser[ValidateOptions]("validate", ValidateOptions, ValidateOptions, _split)


def main(argv: list[str]) -> int:
    first = next((word for word in argv if word != "--all"), "--")
    if first.startswith("--") and "--help" not in argv:
        raise UserError(f"validate: a configuration file is missing; {USAGE}")
    options, overrides = PARSER.parse(argv)
    if options.island is not None:
        overrides = [f"--island.id={options.island}", *overrides]
    checked = []
    problems = []
    for file in options.files:
        try:
            resolved = with_defaults_of_hub(load_config(file, overrides)).with_model()
        except ConfigError as e:
            problems += e.problems
            continue
        found = findings.check(resolved)
        checked.append((resolved, found))
        problems += [f"{file}: {finding}" for finding in findings.errors_in(found)]
    if problems:
        raise ConfigError(list(dict.fromkeys(problems)))
    console = Console(file=sys.stdout, highlight=False, soft_wrap=True)
    for resolved, found in checked:
        head = [*render(resolved), *render_islands(resolved)] if options.all else [_summary(resolved.config)]
        for line in (
            *head,
            *remarks(resolved, found, brief=not options.all),
            _verdict(resolved, found, lists_keys=options.all),
        ):
            console.print(line)
    return 0


def _summary(config: RunConfig) -> Text:
    sync = config.semi_sync
    shape = known_shape(config)
    size = f"with {parameter_count(config):,} parameters" if shape else config.model.flavor
    tokens = config.training.cooldown_tokens or config.training.tokens
    length = _count(tokens, "token") if tokens else _count(config.training.steps, "step")
    method = f'method "{sync.method}" on {_count(sync.num_islands, "island")}'
    if sync.traits.outer_loop:
        method += f', a sync every {_count(sync.sync_every, "step")}, transport "{config.transport.kind}"'
    return Text(f"{config.job.name}: {config.model.name} {size}, for {length}\n  {method}")


def _verdict(resolved: Resolved, found: Sequence[Finding], *, lists_keys: bool) -> Text:
    counts = Counter(finding.severity for finding in found)
    verdict = f"{resolved.path} is valid"
    if counts:
        verdict += ", with " + " and ".join(_count(number, severity) for severity, number in counts.items())
    return Text(verdict if lists_keys else f"{verdict} (--all lists every key)", style="bold")


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def render(resolved: Resolved) -> Iterator[Text]:
    """The resolved configuration, one line per key: ``key = value   origin``; defaults are dimmed."""
    yield Text(f"{resolved.path}: valid", style="bold")
    rows = [(key, shown(value), resolved.origins[key]) for key, value in items(resolved.config)]
    name_width = max(len(key) for key, _, _ in rows)
    value_width = max(len(value) for _, value, _ in rows if len(value) <= 40)
    for key, value, origin in rows:
        style = "dim" if origin in DEFAULTS else ""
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


def _in_effect(config: RunConfig) -> RunConfig:
    """Apply the amendments of a run that has begun on this machine."""
    if not any(os.path.exists(path) for path in (run_folder(config), hub_folder(config))):
        return config
    from torchtitan_diloco.workflows.check.stored_run import config_in_effect  # slow: imports Arrow

    return config_in_effect(config)


def remarks(resolved: Resolved, found: Sequence[Finding], *, brief: bool = False) -> Iterator[Text]:
    """Yield the islands' and sources' shares, and then the findings."""
    config = resolved.config
    shares = estimated_shares(config, resolved.path)
    if shares:
        yield Text("  Estimated shares while all islands train; `plan --step-s` takes measured step times:")
    yield from (Text(f"    {line}") for line in share_lines(shares))
    adopted = findings.adopted_mixture(config)
    config = as_branch(_in_effect(config))
    uses = source_uses(config, estimated_island_tokens(config, resolved.path), adopted)
    if brief and len(uses) == 1 and uses[0].epochs is None:  # its share is all that is known
        uses = []
    if uses:
        yield Text(
            "  Sources at the run's length; an island whose size the file leaves open counts as one rank:"
        )
    yield from (Text(f"    {line}") for line in source_lines(uses))
    for finding in found:
        yield Text(finding.line, style="yellow" if finding.severity == "note" else "bold yellow")
