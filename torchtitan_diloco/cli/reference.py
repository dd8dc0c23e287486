"""Write the command reference, docs/reference/cli.md, from the commands' parsers.

``python -m torchtitan_diloco.cli.reference > docs/reference/cli.md``; a test checks that the committed page is up to date.
"""

import argparse
import inspect
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, dataclass, field
from typing import Any, Literal, get_args, get_origin

from torchtitan_diloco.cli import GROUPS, PROGRAM, module_of
from torchtitan_diloco.cli.arguments import POSITIONAL, Argument, Parser, arguments_of
from torchtitan_diloco.config.reference import field_docs, markdown_table
from torchtitan_diloco.standalone import build_env, forward, mirror

_INTRODUCTION = f"""\
# Commands

<!-- Generated: python -m torchtitan_diloco.cli.reference > docs/reference/cli.md -->

Run a command as `{PROGRAM} COMMAND` or as `python -m torchtitan_diloco COMMAND`. Add `--help` to print its options.

- `FILE` is a run's TOML file. `RUN` is a run's folder (`<job.dump_folder>/<job.name>`), its TOML file or its hub's URL, as
  each command says.
- Where the usage shows `--section.key value`, that overrides any key of the [configuration](config.md).
- The usage shows the required arguments. Any other is off or unset unless it has a default.
- The exit code is 0 on success, 2 for wrong usage or configuration, 75 if the command stopped early and can be resumed, 130
  if Ctrl-C interrupted it, and 1 for other failures. Two commands also use 3: `hub serve` if another hub has taken over
  its folder, and `mirror` if another mirror of its folder is running.
- In a terminal, long lines are broken between words. Commands, paths and the output to a pipe or a file stay whole.
"""

_SPELLINGS = """\
## Other spellings

These spellings are accepted too. It is an error to give two spellings of one argument with different values.
"""

_EXPLAINED_SENTENCE = "Any setting of FILE can be overridden with --section.key value."
_EXPLAINED_ARGUMENT = ("FILE", "The run's TOML file.")
"""What the introduction says once for all commands."""
_SHORT_MEANING = 55
"""Up to this many characters, a repeated explanation is easier to read than a link to it."""

_CODE = re.compile(r"(`[^`]*`)")
_LITERAL = re.compile(
    r"(?<!\S)(--[a-z][\w.-]*\w(?: value\b)?|[^\s(]*[\[<*][^\s,;]*[\]>*]|https?://HOST:PORT)"
)
"""Flags, and words that Markdown would read as links, HTML or emphasis."""


@dataclass(frozen=True, slots=True)
class Row:
    """An argument. ``default`` is Markdown, and ``others`` are the spellings that --help does not show."""

    syntax: str
    default: str
    meaning: str
    others: Sequence[str] = ()

    @property
    def is_flag(self) -> bool:
        return self.syntax.startswith("-")


@dataclass(frozen=True, slots=True)
class Entry:
    """A command or subcommand. One that only holds subcommands has no usage."""

    name: str
    description: str
    usage: str | None = None
    rows: Sequence[Row] = field(default_factory=list)


def parsers(command: str) -> list[Parser[Any]]:
    """Return the tyro parsers of a command. The programs in standalone/ have none."""
    found = [value for value in vars(module_of(command)).values() if isinstance(value, Parser)]
    return sorted(found, key=lambda parser: parser.name)


def entries(command: str) -> Iterator[Entry]:
    """Yield a command, and then its subcommands."""
    if command == "build-env":
        yield Entry(command, inspect.getdoc(build_env) or "")
        for action, (usage, description) in build_env.ACTIONS.items():
            yield Entry(f"{command} {action}", description, usage)
    elif command in ("forward", "mirror"):
        yield _argparse_entry(command, (forward if command == "forward" else mirror).make_parser())
    else:
        found = parsers(command)
        if found[0].subcommands or found[0].name != command:
            yield Entry(command, found[0].summary)
        for parser in found:
            for name, options in (parser.subcommands or {"": parser.options}).items():
                rows = [_row(argument) for argument in arguments_of(options)]
                usage = _usage(rows) + " [--section.key value ...]" * (options is parser.with_settings)
                yield Entry(f"{parser.name} {name}".strip(), inspect.getdoc(options) or "", usage, rows)


def _row(argument: Argument) -> Row:
    default, metavar = argument.default, argument.marked("metavar")
    if get_origin(argument.kind) is Literal:
        metavar = "{" + ",".join(get_args(argument.kind)) + "}"
    if argument.kind is bool:
        syntax = f"{argument.spelling}, --no-{argument.spelling[2:]}" if default else argument.spelling
    elif argument.spelling == POSITIONAL:
        syntax = metavar
    else:
        flags = ", ".join((argument.spelling, *(argument.marked("aliases") or ())))
        syntax = f"{flags} {metavar or argument.kind.__name__.upper()}"
    if hint := argument.marked("help_behavior_hint"):
        text = _markdown(hint.removeprefix("(default: ").removesuffix(")"))
    elif default is MISSING:
        text = "required"
    elif argument.kind is bool:
        text = "on" if default else "off"
    else:
        to_words = argument.marked("str_from_instance")
        words = to_words(default) if to_words else default if isinstance(default, tuple) else [default]
        text = f"`{' '.join(f'{word:g}' if isinstance(word, float) else str(word) for word in words)}`"
    meaning = field_docs(argument.owner)[argument.field.name]
    return Row(syntax, text, meaning, [other.spelling for other in argument.others])


def _argparse_entry(name: str, parser: argparse.ArgumentParser) -> Entry:
    rows = []
    for action in parser._actions:
        if action.dest == "help":
            continue
        meaning, _, default = (str(action.help) % {"default": action.default}).partition(" (default: ")
        metavar = (
            "{" + ",".join(action.choices) + "}" if action.choices else action.metavar or action.dest.upper()
        )
        syntax = " ".join([*action.option_strings, *[str(metavar)] * (action.nargs != 0)])
        default = re.sub(r"^(\d+|hub)$", r"`\1`", default.removesuffix(")"))
        rows.append(Row(syntax, default or ("required" if action.required else "off"), meaning))
    return Entry(name, inspect.cleandoc(parser.description or ""), _usage(rows), rows)


def _usage(rows: Sequence[Row]) -> str:
    positional = [
        row.syntax if row.default == "required" else f"[{row.syntax}]" for row in rows if not row.is_flag
    ]
    flags = [row for row in rows if row.is_flag]
    required = [re.sub(r", -\w", "", row.syntax) for row in flags if row.default == "required"]
    return " ".join([*positional, *required, *["[options]"] * (len(flags) > len(required))])


def _markdown(text: str) -> str:
    """Put flags and bracketed names in code spans."""
    parts = _CODE.split(text)
    return "".join(part if part.startswith("`") else _LITERAL.sub(r"`\1`", part) for part in parts)


def _section(entry: Entry, earlier: Sequence[Entry]) -> Iterator[str]:
    yield f"{'#' * (2 + len(entry.name.split()))} `{entry.name}`"
    if entry.usage is not None:
        yield f"```text\n{f'{PROGRAM} {entry.name} {entry.usage}'.strip()}\n```"
    for paragraph in entry.description.split("\n\n"):
        if paragraph.startswith("    "):  # an example
            yield paragraph
        elif text := " ".join(paragraph.split()).replace(_EXPLAINED_SENTENCE, ""):
            yield _markdown(" ".join(text.split()))
    yield from _arguments(entry, earlier)


def _arguments(entry: Entry, earlier: Sequence[Entry]) -> Iterator[str]:
    """Yield the table of a command's arguments, and links for those that an earlier command has explained."""
    own: list[Row] = []
    shared: dict[str, list[str]] = {}
    for row in sorted(entry.rows, key=lambda row: (row.is_flag, row.default != "required")):
        if (row.syntax, row.meaning) == _EXPLAINED_ARGUMENT:
            continue
        first = next((other for other in earlier if row in other.rows), None)
        if first and len(_meaning(row)) > _SHORT_MEANING:
            shared.setdefault(first.name, []).append(f"`{row.syntax.split()[0].rstrip(',')}`")
        else:
            own.append(row)
    if own:
        yield markdown_table("Argument", "Meaning", rows=((f"`{row.syntax}`", _meaning(row)) for row in own))
    for command, names in shared.items():
        if len(names) == 1:
            yield f"{names[0]} is as for {_link(command)}."
        else:
            yield f"{', '.join(names[:-1])} and {names[-1]} are as for {_link(command)}."


def _meaning(row: Row) -> str:
    has_default = row.default not in ("required", "off", "none")
    return _markdown(row.meaning) + (f" Default: {row.default}." if has_default else "")


def _other_spellings(all_entries: Sequence[Entry]) -> Iterator[tuple[str, ...]]:
    commands: dict[tuple[str, str], list[str]] = {}
    for entry in all_entries:
        for row in entry.rows:
            for other in row.others:
                commands.setdefault((row.syntax, other), []).append(_link(entry.name))
    for (syntax, other), links in commands.items():
        spelling = "the value alone, after `RUN`" if other == POSITIONAL else f"`{other}`"
        yield f"`{syntax}`", spelling, ", ".join(links)


def _link(name: str) -> str:
    return f"[`{name}`](#{name.replace(' ', '-')})"


def page() -> str:
    overview = ((title, ", ".join(map(_link, commands))) for title, commands in GROUPS.items())
    parts = [_INTRODUCTION, markdown_table("Purpose", "Commands", rows=overview)]
    all_entries: list[Entry] = []
    for title, commands in GROUPS.items():
        parts.append(f"## {title}")
        for command in commands:
            for entry in entries(command):
                parts += _section(entry, earlier=all_entries)
                all_entries.append(entry)
    parts += [_SPELLINGS, markdown_table("Usual", "Also", "Commands", rows=_other_spellings(all_entries))]
    return "\n".join(part.rstrip() + "\n" for part in parts)


if __name__ == "__main__":
    sys.stdout.write(page())
