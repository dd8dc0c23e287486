"""Write a systemd user unit for the hub. The syntax is that of systemd.service(5) and systemd.syntax(7)."""

import getpass
import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.restarts import EXIT_REPLACED

PROXIES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
VARIABLES = (
    *("PATH", "PYTHONPATH", "PYTHONUTF8", "LD_LIBRARY_PATH", "OMP_NUM_THREADS"),
    *("XDG_CONFIG_HOME", "RCLONE_CONFIG", "SSL_CERT_FILE", *PROXIES, *map(str.upper, PROXIES)),
)
"""systemd starts a service without the shell's environment, so the unit repeats these."""

UNIT = """\
# Written by `torchtitan-diloco hub init`, which replaces it. Make your own changes with `systemctl --user edit`.
[Unit]
Description=torchtitan-diloco hub of run {description}
StartLimitIntervalSec=0

[Service]
WorkingDirectory={folder}
ExecStart={command}
{environment}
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


def unit_text(run: str, file: Path, written_paths: Iterable[str]) -> str:
    """Return a unit that serves ``file`` from the working directory, with this interpreter.

    Args:
        written_paths: Paths of the file before expansion. The unit sets the variables that they use.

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
