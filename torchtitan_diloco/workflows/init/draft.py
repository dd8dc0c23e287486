"""The user's inputs to `init`, and a run's file while it is being built from them."""

import math
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli
import tomli_w

from torchtitan_diloco.config.load import ConfigError, Resolved, load_config
from torchtitan_diloco.config.parsing.toml_text import key_lines
from torchtitan_diloco.config.schema.diloco import InputFormat
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.tokens import create_token

OF_CLUSTERS = ("wan", "nodes", "accounts", "host", "tokens", "step_s", "shares", "queued")
"""The inputs that need ``sites``."""

_COMMENT = re.compile(r'\s# ([^"]*)$')
_OTHER_OUTPUT = "choose another file with --output"


@dataclass(frozen=True, slots=True)
class Text:
    """One source as the user gives it. Without a ``weight``, the run weighs it by its tokens."""

    given: str
    key: str
    weight: float | None

    def settings(self) -> dict[str, Any]:
        """Return the keys of its table that have no default value."""
        weight = {} if self.weight is None else {"weight": self.weight}
        return weight | ({} if self.key == "text" else {"text_key": self.key})


@dataclass(frozen=True, kw_only=True, slots=True)
class Inputs:
    """What the user gives to `init`, whose options describe the fields."""

    text: Sequence[str] = ()
    weights: str | None = None
    text_key: Sequence[str] = ()
    format: InputFormat | None = None
    tokenizer: str | None = None
    model: str | None = None
    hf_config: str | None = None
    sites: Sequence[str] = ()
    wan: Sequence[str] = ()
    nodes: Sequence[int] = ()
    accounts: Sequence[str] = ()
    host: str | None = None
    tokens: str | None = None
    step_s: Sequence[float] = ()
    shares: bool = False
    queued: Sequence[float] = ()

    def texts(self) -> list[Text]:
        """Return each text with its options. Raises UserError if these do not match the texts."""
        count = len(self.text)
        keys = list(self.text_key) or ["text"]
        if len(keys) not in (1, count):
            raise UserError(
                f"--text-key: got {len(keys)} keys for {count} texts; give one for all, or one for each"
            )
        if len(set(self.text)) < count:
            raise UserError("--text: a text is given twice; give it once, with a larger weight")
        weights = [None] * count if self.weights is None else _weights(self.weights, count)
        return list(map(Text, self.text, keys * count, weights))


def _weights(given: str, count: int) -> list[float]:
    try:
        weights = [float(word) for word in given.split(",")]
    except ValueError:
        weights = []
    if len(weights) != count or not all(0 < weight < math.inf for weight in weights):
        raise UserError(
            f"--weights {given}: give a number above 0 for each of the {count} --text, such as 3,1"
        )
    return weights


class Draft:
    """Settings by dotted key, each with an optional comment. An unchanged draft gives its recipe's own text.

    Attributes:
        output: The TOML file to write.
        command: The shell lines that run it.
        files: The contents of other files that it needs, such as a new tokenizer's.
        token: Where to make the run's token, unless that file exists.
        mode: The permissions of ``output``, less the umask.
        remarks: Lines that tell the user what was found and chosen.
    """

    def __init__(self, recipe: str, output: Path) -> None:
        lines = recipe.split("\n")
        self.output = output
        self.command = lines[0].removeprefix("# ")
        self.files: dict[Path, str] = {}
        self.token: Path | None = None
        self.mode = 0o666
        self.remarks: list[str] = []
        self._recipe = recipe
        self._document = tomli.loads(recipe)
        self._comments = {
            path: found[1]
            for path, number in key_lines(recipe).items()
            if (found := _COMMENT.search(lines[number - 1]))
        }

    def get(self, key: str, default: Any = None) -> Any:
        *tables, name = key.split(".")
        node = self._document
        for table in tables:
            node = node.get(table, {})
        return node.get(name, default)

    def put(self, key: str, value: Any, comment: str = "") -> None:
        """Set a key or a whole table, and drop the comments on its earlier value."""
        path = tuple(key.split("."))
        node = self._document
        for table in path[:-1]:
            node = node.setdefault(table, {})
        node[path[-1]] = value
        self._comments = {at: text for at, text in self._comments.items() if at[: len(path)] != path}
        self._comments[path] = comment

    def remove(self, key: str) -> None:
        """Remove a key of the form SECTION.NAME, if it is set."""
        section, name = key.split(".")
        self._document[section].pop(name, None)

    def put_for_islands(self, key: str, values: Sequence[Any], comment: str = "") -> None:
        """Set a key once if all islands have the same value, and otherwise for those whose value is not None."""
        if len(set(values)) == 1 and values[0] is not None:
            self.put(key, values[0], comment)
            return
        for island, value in enumerate(values):
            if value is not None:
                self.put_for_island(island, key, value)

    def put_for_island(self, island: int, key: str, value: Any) -> None:
        """Set a key of the form SECTION.NAME in one [[islands]] table."""
        section, name = key.split(".")
        self.get("islands")[island].setdefault(section, {})[name] = value

    def toml(self) -> str:
        if self._document == tomli.loads(self._recipe):
            return self._recipe
        shared = {name: value for name, value in self._document.items() if name != "islands"}
        text = tomli_w.dumps(shared)
        for table in self.get("islands", []):
            text += "\n[[islands]]\n" + "".join(_dotted_lines(table))
        lines = text.split("\n")
        for path, number in key_lines(text).items():
            if comment := self._comments.get(path):
                lines[number - 1] += f" # {comment}"
        header = [f"# {line.removeprefix('# ')}" for line in self.command.split("\n")]
        return "\n".join([*header, "", *lines])

    def load(self, file: Path) -> Resolved:
        """Resolve the current settings, through the scratch ``file``. Raises UserError."""
        file.write_text(self.toml(), encoding="utf-8")
        try:
            return load_config(file)
        except ConfigError as error:
            raise UserError(re.sub(rf"{re.escape(str(file))}(:\d+)?: ", "", str(error))) from None

    def write(self, remedy: str = _OTHER_OUTPUT) -> None:
        """Create the files that do not exist with these contents yet.

        Raises UserError, which ends with ``remedy``, and then leaves none of them.
        """
        with ExitStack() as undo:
            for path, text in {self.output: self.toml(), **self.files}.items():
                try:
                    if path.is_file() and path.read_bytes() == text.encode():
                        continue
                    if path != self.output:
                        path.parent.mkdir(exist_ok=True)
                    path.touch(self.mode if path == self.output else 0o666, exist_ok=False)
                    undo.callback(path.unlink)
                    path.write_text(text, encoding="utf-8")
                except FileExistsError:
                    raise already_exists(path, remedy) from None
                except OSError as error:
                    raise UserError(f"cannot write {path}: {error.strerror}; {remedy}") from None
            if self.token is not None:
                try:
                    create_token(self.token)
                except OSError as error:
                    raise UserError(f"cannot write {self.token}: {error.strerror}; {remedy}") from None
            undo.pop_all()


def _dotted_lines(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield an island's settings with dotted keys, so that they stay together under one header."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _dotted_lines(value, f"{prefix}{name}.")
        elif isinstance(value, list) and all(isinstance(item, dict) for item in value):
            # tomli_w would give a long table a header of its own.
            tables = (", ".join(map(str.strip, _dotted_lines(item))) for item in value)
            yield f"{prefix}{name} = [{', '.join(f'{{ {table} }}' for table in tables)}]\n"
        else:
            yield prefix + tomli_w.dumps({name: value})


def already_exists(path: Path, remedy: str = _OTHER_OUTPUT) -> UserError:
    return UserError(f"{path} already exists; {remedy}")
