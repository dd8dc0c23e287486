"""Run a command that the user has configured. No shell interprets its words or its variables."""

import os
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from typing import IO, NamedTuple

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.process import Child


class CommandResult(NamedTuple):
    """What went wrong, or "", and the exit code if the command has ended by itself."""

    problem: str
    code: int | None = None


def program_of(command: Sequence[str]) -> str:
    return os.path.expanduser(command[0])


def require_program(setting: str, command: Sequence[str]) -> None:
    """Raise UserError if this machine cannot start the command."""
    if shutil.which(program_of(command)) is None:
        raise UserError(
            f"{setting}: its first word is not an executable program on this machine; write the program and each "
            'argument as a string of its own, such as ["mail", "-s", "training", "you@example.org"]'
        )


def run_command(
    command: Sequence[str],
    environment: Mapping[str, str],
    timeout: tuple[str, float],
    *,
    text: str = "",
    output: IO[bytes] | int | None = None,
    on_start: Callable[[Child], None] = lambda child: None,
) -> CommandResult:
    """Block until the command has ended.

    Args:
        timeout: The name and the value of the setting after which the command and its descendants are killed.
        text: Its standard input.
        output: Receives its standard output and standard error.
        on_start: Gets its process, which leads a process group.
    """
    setting, timeout_s = timeout
    try:
        with Child(
            [program_of(command), *command[1:]],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            env=environment,
            own_session=True,
        ) as process:
            try:
                on_start(process)
                process.communicate(text.encode(), timeout_s)
            finally:
                if process.returncode is None:  # a command that has ended may leave work in the background
                    process.kill_tree()
    except subprocess.TimeoutExpired:
        return CommandResult(f"was killed after {timeout_s:g} s ({setting})")
    except (OSError, ValueError) as error:  # whose text may quote a secret argument
        return CommandResult(
            f"cannot be started ({getattr(error, 'strerror', None) or type(error).__name__})"
        )
    code = process.returncode
    return CommandResult(f"ended with code {code}" if code else "", code)
