"""Parse a command's arguments with tyro, after rewriting their other spellings to the ones that --help shows.

A command that takes a TOML file also accepts `--section.key value` overrides, which are split off first.
"""

import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin

import tyro

from torchtitan_diloco.cli import COMMANDS, PROGRAM
from torchtitan_diloco.config.parsing.overrides import is_bare_setting
from torchtitan_diloco.config.parsing.values import keys_named
from torchtitan_diloco.config.schema.fields import keys, schema_name
from torchtitan_diloco.errors import UserError

POSITIONAL = "positional"
"""The spelling of a value that has no flag before it."""

_BOOLEAN = ("true", "false", "yes", "no", "on", "off", "1", "0")
"""Words treated as boolean values. Only the first two are valid; the others produce an error later."""


@dataclass(frozen=True, slots=True)
class Also:
    """Annotates a field with another accepted spelling, a flag or POSITIONAL, which --help does not show."""

    spelling: str


def shown(metavar: str, default: str = "", *, name: str | None = None, short: str = "") -> Any:
    """Return the annotation that sets a field's placeholder in --help, its default in words, and its flags."""
    hint = f"(default: {default})" if default else None
    return tyro.conf.arg(
        name=name, metavar=metavar, aliases=[short] if short else None, help_behavior_hint=hint
    )


def shown_as_output(metavar: str, default: str = "") -> Any:
    """Like `shown`, for the field that is given with --output or -o."""
    return shown(metavar, default, name="output", short="-o")


RunFile = Annotated[Path, tyro.conf.Positional, shown("FILE")]
ISLAND_ID = Also("--island.id")
"""The trainer's spelling of --island."""


@dataclass(frozen=True, slots=True)
class Argument:
    """A field of an options class, as the command line sees it."""

    owner: type
    """The class that declares the field."""
    field: Field[Any]

    @property
    def kind(self) -> Any:
        annotation: Any = self.field.type
        return get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation

    @property
    def marks(self) -> tuple[Any, ...]:
        return getattr(self.field.type, "__metadata__", ())

    @property
    def spelling(self) -> str:
        """The usual spelling: a flag or POSITIONAL."""
        if tyro.conf.Positional in self.marks:
            return POSITIONAL
        return "--" + (self.marked("name") or self.field.name).replace("_", "-")

    @property
    def takes_list(self) -> bool:
        """Whether several values follow one flag. With ``UseAppendAction``, the flag is repeated instead."""
        return get_origin(self.kind) is tuple and tyro.conf.UseAppendAction not in self.marks

    @property
    def others(self) -> list[Also]:
        return [mark for mark in self.marks if isinstance(mark, Also)]

    @property
    def spellings(self) -> list[str]:
        """Every accepted spelling, with the usual one first."""
        aliases = self.marked("aliases") or ()
        return [self.spelling, *aliases, *(other.spelling for other in self.others)]

    @property
    def default(self) -> Any:
        """The default value, or MISSING."""
        factory = self.field.default_factory
        return self.field.default if factory is MISSING else factory()

    def marked(self, attribute: str) -> Any:
        """Return an attribute of the field's tyro annotations, or None."""
        return next(filter(None, (getattr(mark, attribute, None) for mark in self.marks)), None)


def arguments_of(options: type) -> Iterator[Argument]:
    """Yield the arguments of an options class, with those of nested classes."""
    for field in fields(options):
        owner = next(base for base in options.__mro__ if field.name in inspect.get_annotations(base))
        argument = Argument(owner, field)
        is_nested = is_dataclass(argument.kind)
        yield from arguments_of(argument.kind) if is_nested else [argument]


def split_overrides(argv: Sequence[str], flags: Sequence[str] = ()) -> tuple[list[str], list[str]]:
    """Split ``argv`` into the command's own arguments and `--section.key [value]` overrides.

    The word after a key, known or not, is its value unless it starts with `--`. A boolean key may omit its value, even
    before a path. ``flags`` are the command's own, even if they contain a dot.
    """
    own: list[str] = []
    overrides: list[str] = []
    words = list(argv)
    while words:
        word = words.pop(0)
        name = word.partition("=")[0]
        is_setting = name.startswith("--") and ("." in name or name == "--stages")
        if not is_setting or name in flags:
            own.append(word)
            continue
        overrides.append(word)
        kind = keys().get(schema_name(word[2:].replace("-", "_")))
        alone = kind is not None and kind.base == "bool" and (not words or _is_place(words[0]))
        if not alone and "=" not in word and words and not words[0].startswith("--"):
            overrides.append(words.pop(0))
    return own, overrides


@dataclass(frozen=True)
class Parser[T]:
    """The arguments of a command. docs/reference/cli.md is generated from the parsers that the commands' modules define."""

    name: str
    """The words that select this parser, such as "plan goodput"."""
    options: Any
    """A dataclass, or a union of dataclasses that are annotated as subcommands."""
    with_settings: type | None = None
    """The options class, if any, that goes with `--section.key value` overrides."""
    split: Callable[[Sequence[str], Sequence[str]], tuple[list[str], list[str]]] = split_overrides

    @property
    def subcommands(self) -> dict[str, type]:
        return {marks[0].name: options for options, *marks in map(get_args, get_args(self.options))}

    @property
    def summary(self) -> str:
        """The command's line in the program's --help, as a sentence."""
        line = COMMANDS[self.name.split()[0]]
        return f"{line[0].upper()}{line[1:]}."

    def parse(self, argv: Sequence[str]) -> tuple[T, list[str]]:
        """Return the options and the overrides, without reading any file.

        Raises:
            UserError: Two spellings of one argument disagree, or a subcommand takes no overrides.
            SystemExit: tyro has printed the help or a usage error.
        """
        first = self.split(argv, ())[0][:1] if self.subcommands else []
        chosen = self.subcommands.get("".join(first)) if self.subcommands else self.options
        arguments = list(arguments_of(chosen)) if chosen else []
        flags = [spelling for argument in arguments for spelling in argument.spellings]
        own, overrides = self.split(argv, flags) if self.with_settings else (list(argv), [])
        if self.with_settings and chosen is self.with_settings:
            _suggest_settings(own, arguments)
        # tyro would keep only the last occurrence of a flag that takes several values.
        lists = [argument.spelling for argument in arguments if argument.takes_list]
        words = _merge_repeated([*first, *_respell(own[len(first) :], arguments)], lists)
        description = self.summary if self.subcommands else None
        options = tyro.cli(self.options, args=words, prog=f"{PROGRAM} {self.name}", description=description)
        if overrides and type(options) is not self.with_settings:
            (name,) = (name for name, each in self.subcommands.items() if each is self.with_settings)
            raise UserError(
                f"{overrides[0]}: only `{self.name} {name}` takes settings; write this one in the run's file"
            )
        return options, overrides


def _suggest_settings(words: Sequence[str], arguments: Sequence[Argument]) -> None:
    """Raise UserError for a setting that lacks its section or its dashes, which tyro would only call unrecognized."""
    flags = {spelling: argument for argument in arguments for spelling in argument.spellings}
    if {"-h", "--help"} & set(words):
        return
    takes_value = False
    takes_several = False
    for word in words:
        if not _is_flag(word):
            if is_bare_setting(word) and not takes_value:
                raise UserError(f"{word}: unexpected argument; write --{word}")
            takes_value = takes_several
            continue
        flag, equals, _ = word.partition("=")
        spelling = flag.replace("_", "-")
        argument = flags.get(spelling)
        takes_several = argument is not None and get_origin(argument.kind) in (tuple, list)
        takes_value = takes_several or (argument is not None and argument.kind is not bool and not equals)
        if argument is None and (meant := keys_named(flag.removeprefix("--"))):
            similar = [*get_close_matches(spelling, flags, n=1, cutoff=0.85), *(f"--{key}" for key in meant)]
            raise UserError(f"{flag}: unknown option; did you mean {' or '.join(similar)}?")


def _respell(argv: Sequence[str], arguments: Sequence[Argument]) -> list[str]:
    """Rewrite each argument to its usual spelling. Raises UserError if two spellings have different values."""
    flags = {spelling: argument for argument in arguments for spelling in argument.spellings}
    positions = [argument for argument in arguments if POSITIONAL in argument.spellings]
    given: dict[str, dict[str, tuple[str, str]]] = defaultdict(dict)
    words = list(argv)
    rewritten: list[str] = []
    while words and words[0] != "--":
        word = words.pop(0)
        spelling = POSITIONAL
        if _is_flag(word):
            flag, equals, _ = word.partition("=")
            spelling = flag.replace("_", "-")
            argument = flags.get(spelling)
            has_value = argument and argument.kind is not bool and words and not _is_flag(words[0])
            written = [word, words.pop(0)] if has_value and not equals else [word]
            next_word = written[1] if written[1:] else None
            value = word.partition("=")[2] if equals else next_word
        else:
            argument = positions.pop(0) if positions else None
            written = [word]
            value = word
        if argument is None or len(argument.spellings) == 1:
            rewritten += written
            continue
        if value is None:
            raise UserError(f"{word}: a value is missing")
        seen = given[argument.field.name]
        for other, (text, earlier) in seen.items():
            # The last value of a repeated flag wins, but a positional argument cannot be repeated.
            must_agree = other != spelling or argument.spelling == POSITIONAL
            if must_agree and not _is_same(earlier, value, argument):
                raise UserError(
                    f"{text} and {' '.join(written)} set the same thing differently; give only one"
                )
        if argument.spelling != POSITIONAL:
            rewritten += [f"{argument.spelling}={value}"] if value else [argument.spelling, value]
        elif not any(_is_same(earlier, value, argument) for _, earlier in seen.values()):
            rewritten.append(value)
        seen[spelling] = " ".join(written), value
    return rewritten + words


def _is_flag(word: str) -> bool:
    """A negative number is a value."""
    return bool(re.match(r"-[^\d.]", word))


def _is_same(first: str, second: str, argument: Argument) -> bool:
    if int in (argument.kind, *get_args(argument.kind)):
        try:
            return float(first) == float(second)
        except ValueError:
            return first == second
    return Path(first) == Path(second)


def _merge_repeated(argv: Sequence[str], options: Sequence[str]) -> list[str]:
    """Rewrite ``--input a --input b`` as ``--input a b``, because tyro keeps only the last occurrence."""
    groups: list[list[str]] = [[]]
    for word in argv:
        if word.startswith("-"):
            groups.append([])
        groups[-1].append(word)
    for option in options:
        repeats = [group for group in groups if group and group[0].partition("=")[0] == option]
        if len(repeats) > 1:
            values = [value for flag, *rest in repeats for value in (*flag.split("=", 1)[1:], *rest)]
            for group in repeats:
                group.clear()
            repeats[0] += [option, *values]
    return [word for group in groups for word in group]


def _is_place(word: str) -> bool:
    return word.lower() not in _BOOLEAN and (word.endswith(".toml") or "/" in word or Path(word).exists())
