"""Write a systemd user unit for the hub. The syntax is that of systemd.service(5) and systemd.syntax(7)."""

import getpass
import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.restarts import EXIT_REPLACED
from torchtitan_diloco.standalone.mirror import RCLONE_VARIABLE

PROXIES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
VARIABLES = (
    *("PATH", "PYTHONPATH", "PYTHONUTF8", "LD_LIBRARY_PATH", "OMP_NUM_THREADS"),
    *("XDG_CONFIG_HOME", "RCLONE_CONFIG", "SSL_CERT_FILE", "SSL_CERT_DIR"),
)
"""systemd starts a service without the shell's environment, so the unit repeats these."""
LOG_FILE = "hub.log"

UNIT = """\
# Written by `torchtitan-diloco hub init`, which replaces it. Make your own changes with `systemctl --user edit`.
[Unit]
Description=torchtitan-diloco hub of run {description}
StartLimitIntervalSec=0

[Service]
WorkingDirectory={folder}
ExecStart={command}
{environment}
# Variables that can hold secrets are in a file, because `systemctl show` prints those above.
EnvironmentFile=-{private}
# A user cannot read the journal where that is volatile. systemd before 240 ignores this line, and uses the journal.
StandardOutput=append:{log}
Restart=on-failure
RestartSec=10
# Another hub has taken over.
RestartPreventExitStatus={replaced}
# The hub stops its own workers and mirrors, after a save that can take minutes.
KillMode=mixed
TimeoutStopSec=1h

[Install]
WantedBy=default.target
"""


def unit_name(run: str) -> str:
    return f"diloco-hub-{re.sub(r'[^A-Za-z0-9_.-]+', '_', run)[:200]}.service"


def variables_name(run: str) -> str:
    return unit_name(run).removesuffix(".service") + ".env"


def private_variables(uses_rclone: bool) -> list[str]:
    """Name the shell's variables that the hub needs and that can hold secrets."""
    proxies = {*PROXIES, *map(str.upper, PROXIES)}
    return sorted(
        name
        for name in os.environ.keys() - VARIABLES
        if name in proxies or (uses_rclone and RCLONE_VARIABLE.fullmatch(name))
    )


def variables_text(names: Iterable[str]) -> str:
    """Return an ``EnvironmentFile`` in the syntax of systemd.exec(5). Raises UserError, which never quotes a value."""
    lines = ["# Written by `torchtitan-diloco hub init`, which replaces it."]
    for name in names:
        if not re.sub(r"[\n\t]", "", os.environ[name]).isprintable():
            raise UserError(f"systemd cannot pass on ${name}; remove its unprintable character, or unset it")
        value = re.sub(r'[\\"`$]', r"\\\g<0>", os.environ[name])
        lines.append(f'{name}="{value}"')
    return "".join(f"{line}\n" for line in lines)


def stored_variables(file: Path) -> list[str]:
    """Name the variables in a file that ``variables_text`` has made, if that exists."""
    try:
        return re.findall(r'^(\w+)="', file.read_text("utf-8", errors="replace"), re.MULTILINE)
    except OSError:
        return []


def unit_text(run: str, file: Path, written_paths: Iterable[str], folder: Path = Path()) -> str:
    """Return a unit that serves ``file`` from the working directory, with this interpreter.

    Args:
        written_paths: Paths of the file before expansion. The unit sets the variables that they use.
        folder: Where the file ``variables_name`` is.

    Raises:
        UserError: A path or a variable has a character that a unit cannot hold.
    """
    names = [*VARIABLES, *(name for path in written_paths for name in re.findall(r"\$\{?(\w+)", path))]
    variables = [f"{name}={os.environ[name]}" for name in dict.fromkeys(names) if name in os.environ]
    arguments = ["-m", "torchtitan_diloco", "hub", "serve", str(file.absolute()), "--restart", "--unattended"]
    return UNIT.format(
        description=_escaped(run).replace("\\", "/"),
        folder=_escaped(os.path.join(Path.cwd(), "")),  # a final space or backslash would be syntax
        command=" ".join(
            [_quoted(sys.executable), *(_quoted(word).replace("$", "$$") for word in arguments)]
        ),
        environment="\n".join(f"Environment={_quoted(variable)}" for variable in variables),
        private=_escaped(
            re.sub(r"[*?[\\]", r"\\\g<0>", os.path.abspath(folder / variables_name(run)))
        ),  # a glob
        log=_escaped(os.path.abspath(LOG_FILE)),
        replaced=EXIT_REPLACED,
    )


def has_systemd() -> bool:
    """Return whether systemd runs this host, by the test of sd_booted(3)."""
    return os.path.isdir("/run/systemd/system")


def is_lingering() -> bool:
    """Return whether this user's services start at boot and outlive a logout."""
    try:
        return os.path.exists(f"/var/lib/systemd/linger/{getpass.getuser()}")
    except (KeyError, OSError):  # the user has no name
        return False


def _escaped(text: str) -> str:
    if not text.isprintable():
        raise UserError(f"a systemd unit cannot hold {text!r}; remove the unprintable character")
    return text.replace("%", "%%")


def _quoted(word: str) -> str:
    return '"' + re.sub(r'[\\"]', r"\\\g<0>", _escaped(word)) + '"'
