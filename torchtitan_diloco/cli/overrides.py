"""Settings on the command line of a command that takes a TOML file."""

from collections.abc import Sequence
from pathlib import Path

from torchtitan_diloco.config.schema.fields import keys, schema_name

BOOLEAN = ("true", "false", "yes", "no", "on", "off", "1", "0")
"""Words treated as boolean values. Only the first two are valid; the others produce an error later."""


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
        if not (name.startswith("--") and "." in name) or name in flags:
            own.append(word)
            continue
        overrides.append(word)
        kind = keys().get(schema_name(word[2:].replace("-", "_")))
        alone = kind is not None and kind.base == "bool" and (not words or _is_place(words[0]))
        if not alone and "=" not in word and words and not words[0].startswith("--"):
            overrides.append(words.pop(0))
    return own, overrides


def merge_repeated(argv: Sequence[str], options: Sequence[str]) -> list[str]:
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
    return word.lower() not in BOOLEAN and (word.endswith(".toml") or "/" in word or Path(word).exists())
