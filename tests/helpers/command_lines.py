"""Parse a command line of torchtitan-diloco with the command's real parser, without executing the command."""

import io
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from torchtitan_diloco.cli import COMMANDS
from torchtitan_diloco.cli.reference import parsers
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.standalone import build_env, forward, mirror

STANDALONE = {"build-env": build_env, "forward": forward, "mirror": mirror}


def parse(argv: Sequence[str]) -> tuple[Any, list[str]]:
    """Return the options, or None after --help, and the overrides. Raises UserError with the parser's message."""
    argv = list(argv)
    if argv in (["--help"], ["-h"], ["--version"]):
        return None, []
    if not argv or argv[0] not in COMMANDS:
        raise UserError("there is no such command")
    if argv[1:] == ["--help"]:
        return None, []
    try:
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as printed:
            if argv[0] in STANDALONE:
                return STANDALONE[argv[0]].parse(argv[1:]), []
            for parser in reversed(parsers(argv[0])):
                name = parser.name.split()
                if argv[: len(name)] == name:
                    return parser.parse(argv[len(name) :])
    except (build_env.UsageError, mirror.UsageError) as error:
        raise UserError(str(error)) from None
    except SystemExit as ended:
        if not ended.code:
            return None, []
        raise UserError(printed.getvalue()) from None
    raise UserError("there is no such subcommand")
