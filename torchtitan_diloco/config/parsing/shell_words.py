r"""Shell-style expansion of ``~`` and variables, without command substitution, globbing or word splitting.

The syntax is ``~``, ``~user``, ``$NAME``, ``${NAME}``, ``${NAME:-default}``, ``${NAME-default}`` and ``${NAME:?message}``.
A backslash makes a following ``$``, ``~`` or backquote literal.
"""

import os
import re
from dataclasses import dataclass

from torchtitan_diloco.errors import Finding

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_TOKEN = re.compile(
    rf"""\\(?P<escaped>[$~`])
    | \$(?P<bare>{_NAME})
    | \$\{{(?P<braced>{_NAME})(?P<operator>:?[-?]|(?=\}}))
    | (?P<unsupported>`|\$[({{\[$!?\#*@0-9-])
    | .""",
    re.VERBOSE | re.DOTALL,
)
_MAX_DEPTH = 8
_SYNTAX = Finding(
    r"only ~, $NAME, ${NAME} and ${NAME:-default} are expanded, and commands are never run",
    r"write \$ for a literal $",
)


class UnsupportedSyntax(ValueError):
    """The text uses command substitution or another shell feature that is not expanded."""


class Undefined(ValueError):
    """The text names a variable or user that does not exist on this machine."""


@dataclass(frozen=True, slots=True)
class _Variable:
    source: str
    name: str
    operator: str = ""
    argument: tuple["str | _Variable", ...] = ()


def expand(text: str) -> str:
    """Expand ``text`` in the environment of this process. Values of variables are not expanded again.

    Raises:
        UnsupportedSyntax: see the module's docstring.
        Undefined: an unknown user, or an unset or empty variable without a default.
    """
    return _evaluate(_parse(text)[0])


def escape(text: str) -> str:
    """Return the text that `expand` turns into ``text``."""
    return re.sub(r"[$~`]", r"\\\g<0>", text)


def double_quoted(text: str) -> str:
    """Return one bash word in which only the variables of ``text`` are active. Raises UnsupportedSyntax."""
    pieces = (
        part.source if isinstance(part, _Variable) else re.sub(r'[\\"$`]', r"\\\g<0>", part[-1])
        for part in _parse(text)[0]
    )
    return f'"{"".join(pieces)}"'


def required_variables(text: str) -> str:
    """Return a bash word whose expansion fails if ``text`` needs an unset or empty variable; "" if it has no variables."""
    checks = _checks(_parse(text)[0])
    return checks and f'"{checks}"'


def _checks(parts: tuple[str | _Variable, ...]) -> str:
    variables = (part for part in parts if isinstance(part, _Variable))
    return "".join(f"${{{each.name}{each.operator or ':?'}{_checks(each.argument)}}}" for each in variables)


def _parse(text: str, at: int = 0, depth: int = 0) -> tuple[tuple[str | _Variable, ...], int]:
    """Split into variables and single, possibly escaped, characters. Inside ``${``, stop after the closing brace."""
    parts: list[str | _Variable] = []
    while token := _TOKEN.match(text, at):
        at = token.end()
        # Bash has separate quoting rules inside braces, so quotes are not accepted there.
        if token["unsupported"] or depth > _MAX_DEPTH or (depth and token[0][0] in "\"'\\{("):
            raise UnsupportedSyntax(_SYNTAX)
        if depth and token[0] == "}":
            return tuple(parts), at
        if token["braced"]:
            argument, at = _parse(text, at, depth + 1)
            parts.append(_Variable(text[token.start() : at], token["braced"], token["operator"], argument))
        else:
            parts.append(_Variable(token[0], token["bare"]) if token["bare"] else token[0])
    if depth:
        raise UnsupportedSyntax(Finding('"${" is not closed', 'add "}"'))
    return tuple(parts), at


def _evaluate(parts: tuple[str | _Variable, ...]) -> str:
    text = "".join(_value(part) if isinstance(part, _Variable) else part[-1] for part in parts)
    if parts[:1] != ("~",):
        return text
    if (expanded := os.path.expanduser(text) if "\0" not in text else text) == text:
        raise Undefined(
            Finding(f"there is no home directory {text.partition('/')[0]}", "correct the user name")
        )
    return expanded


def _value(variable: _Variable) -> str:
    value = os.environ.get(variable.name)
    if value or (value == "" and variable.operator in ("-", "?")):
        return value
    if variable.operator.endswith("-"):
        return _evaluate(variable.argument)
    # An empty $SCRATCH would turn $SCRATCH/runs into /runs.
    raise Undefined(
        Finding(
            f"the environment variable {variable.name} is {'not set' if value is None else 'empty'}",
            f"export it, or give a default as ${{{variable.name}:-default}}",
        )
    )
