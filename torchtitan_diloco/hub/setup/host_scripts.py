"""Write the files that keep a hub running on its host: the backup script, and a systemd user unit.

The script copies what a new host needs to replace the hub's. It leaves out the hub's current state, whose files change
faster than they can be copied, and which the islands hold too.

The unit's syntax is that of systemd.service(5) and systemd.syntax(7).
"""

import getpass
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.restarts import EXIT_REPLACED
from torchtitan_diloco.hub.spool_sites import is_pattern, spool_of, uses_rclone
from torchtitan_diloco.standalone.mirror import RCLONE_VARIABLE
from torchtitan_diloco.store.folder import ANY_STEP, DELETED, DISCARDED, UNFINISHED, HubPaths, MilestonesPaths

BACKUP = "diloco-backup.sh"
OUTSIDE = "outside"
"""Subfolder of a copy for the files that are not in the hub's working directory."""
CURRENT_STATE = (
    HubPaths.state,
    HubPaths.journal,
    HubPaths.amendments,
    HubPaths.epoch,
    HubPaths.parts,
    HubPaths.results,
    HubPaths.discarded,
    HubPaths("").earlier_run("*").name,
)
PRUNABLE = ".backup-rules"
"""rsync's rules in the hub's milestone folder, which let it delete from the copy each milestone that this folder has held.

They are lost with the hub's disk, so the copy then keeps the milestones that only it still has.
"""
SPOOL = ("up", "down", "refused", ".incoming", ".mirror.*")

BACKUP_SCRIPT = """\
#!/bin/bash
# Written by `torchtitan-diloco hub init`, which replaces it. Copies what a new host needs to replace the hub's, also while
# the hub runs (docs/guides/hub.md#back-up-the-hub). Files from other folders go to TARGET/{outside}, under their full paths.
if [[ $# != 1 || -z $1 || $1 == -* || $1 == *: ]]; then
    echo "usage: bash $0 [HOST:]TARGET, where TARGET is a folder for this copy alone" >&2
    exit 2
fi
target=$1
[[ $target == /* || ${{target%%/*}} == *:* ]] || target=$PWD/$target
cd {folder} || exit 2
if [[ $target == /* && $(realpath -m -- "$target")/ == "$(pwd -P)"/* ]]; then
    echo "error: $1 is in the hub's own folder; give a folder on another machine" >&2
    exit 2
fi

# Note the hub's milestones. No others are ever deleted from the copy, so it keeps those of a disk that was lost.
(
    cd {milestones} 2>/dev/null && compgen -G '{steps}' >/dev/null || exit
    {{ cat {prunable} 2>/dev/null; printf 'R %s/***\\n' {steps}; }} | sort -u >{prunable}.$$ && mv {prunable}.$$ {prunable}
    rm -f {prunable}.$$
)

copy() {{
    # Only milestones that the hub has pruned are deleted from the copy, once the new ones have arrived.
    rsync --archive --delete-after "$@"
    local code=$?
    [[ $code == 0 || $code == 24 ]] || exit $code # 24: the hub has deleted a file meanwhile
}}

{copies}
"""

PROXIES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")
UNIT_VARIABLES = (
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


def backup_script(run: Resolved, own_files: Iterable[Path]) -> str:
    """Return the script for a hub that starts in the working directory.

    Args:
        own_files: The credentials beside the tokens, and the folders of the user's site profiles.
    """
    here = Path.cwd()
    state = hub_folder(run.config)
    kept = HubPaths(_place(state)).milestones
    spools = [Path(folder) for folder in run.config.hub.spools]
    spools += [spool_of(entry, state) for entry in run.config.hub.mirrors]

    def rules(root: Path) -> Iterator[str]:
        for spool in spools:
            if is_pattern(spool):
                yield from _rules("-", root, _place(spool.parent), *(f"*/{name}" for name in SPOOL))
            else:
                yield from _rules("-", root, _place(spool), *SPOOL)
        yield from _rules("-", root, _place(state), *CURRENT_STATE)
        yield from _rules(
            "-", root, kept, DISCARDED, MilestonesPaths.exports, f"{UNFINISHED}*", f"{DELETED}*"
        )
        yield f"--filter=dir-merge {PRUNABLE}"
        yield "--filter=P *"

    copies = [_copy_command([f"--filter=- /{OUTSIDE}/", *rules(here), "./"], '"$target/"')]
    places = dict.fromkeys(_place(path) for path in (state, *own_files, *_inputs(run)))
    if outside := [str(path) for path in places if not path.is_relative_to(here)]:
        options = ["--relative", "--copy-links", "--ignore-missing-args", *rules(Path("/"))]
        copies.append(_copy_command([*options, *outside], f'"$target/{OUTSIDE}/"'))
    return BACKUP_SCRIPT.format(
        outside=OUTSIDE,
        folder=shlex.quote(str(here)),
        milestones=shlex.quote(str(kept)),
        steps=ANY_STEP,
        prunable=PRUNABLE,
        copies="\n".join(copies),
    )


def _inputs(run: Resolved) -> Iterator[Path]:
    """Yield the files and folders that `hub init` and `hub serve` read."""
    config = run.config
    hub = config.hub
    yield run.path
    secrets = (
        hub.cert,
        hub.key,
        hub.tokens,
        hub.worker_secret,
        config.alerts.webhook_file,
        config.alerts.ping_file,
    )
    yield from (Path(name) for name in (*secrets, config.model.hf_config) if name)
    if uses_rclone(hub):
        # `hub serve` reports a missing rclone.
        with suppress(OSError, subprocess.SubprocessError, IndexError):
            shown = subprocess.run(
                ["rclone", "config", "file"],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=30,
                check=True,
            )
            if (file := Path(os.fsdecode(shown.stdout.splitlines()[-1]))).is_absolute():
                yield file


def _place(path: Path) -> Path:
    """Return the path under which rsync copies a file. In the working directory, it does not follow symbolic links."""
    absolute = Path(os.path.abspath(path))
    resolved = absolute.resolve()
    is_inside = absolute.is_relative_to(Path.cwd()) or resolved.is_relative_to(Path.cwd())
    return resolved if is_inside else absolute


def _rules(kind: str, root: Path, folder: Path, *patterns: str) -> Iterator[str]:
    """Yield rsync's filter rules for ``patterns`` in ``folder``, if a copy of ``root`` includes that."""
    if not folder.is_relative_to(root):
        return
    prefix = "".join(f"/{part}" for part in folder.relative_to(root).parts)
    for pattern in patterns:
        # rsync reads a backslash as an escape only in a rule that has a wildcard.
        has_wildcard = re.search(r"[*?[]", prefix + pattern)
        literal = _glob_escaped(prefix) if has_wildcard else prefix
        yield f"--filter={kind} {literal}/{pattern}"


def _glob_escaped(path: str) -> str:
    return re.sub(r"[*?[\\]", r"\\\g<0>", path)


def _copy_command(words: Iterable[str], target: str) -> str:
    return " \\\n    ".join(["copy", *map(shlex.quote, words), target])


def unit_name(run: str) -> str:
    return f"diloco-hub-{re.sub(r'[^A-Za-z0-9_.-]+', '_', run)[:200]}.service"


def variables_name(run: str) -> str:
    return unit_name(run).removesuffix(".service") + ".env"


def private_variables(uses_rclone: bool) -> list[str]:
    """Name the shell's variables that the hub needs and that can hold secrets."""
    proxies = {*PROXIES, *map(str.upper, PROXIES)}
    return sorted(
        name
        for name in os.environ.keys() - UNIT_VARIABLES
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


def unit_text(
    run: str, file: Path, written_paths: Iterable[str], folder: Path = Path(), log: str = LOG_FILE
) -> str:
    """Return a unit that serves ``file`` from the working directory, with this interpreter.

    Args:
        written_paths: Paths of the file before expansion. The unit sets the variables that they use.
        folder: Where the file ``variables_name`` is.

    Raises:
        UserError: A path or a variable has a character that a unit cannot hold.
    """
    names = [*UNIT_VARIABLES, *(name for path in written_paths for name in re.findall(r"\$\{?(\w+)", path))]
    variables = [f"{name}={os.environ[name]}" for name in dict.fromkeys(names) if name in os.environ]
    arguments = ["-m", "torchtitan_diloco", "hub", "serve", str(file.absolute()), "--restart", "--unattended"]
    private = os.path.abspath(folder / variables_name(run))
    return UNIT.format(
        description=_escaped(run).replace("\\", "/"),
        folder=_escaped(os.path.join(Path.cwd(), "")),  # a final space or backslash would be syntax
        command=" ".join(
            [_quoted(sys.executable), *(_quoted(word).replace("$", "$$") for word in arguments)]
        ),
        environment="\n".join(f"Environment={_quoted(variable)}" for variable in variables),
        private=_escaped(_glob_escaped(private)),  # systemd reads it as a glob
        log=_escaped(os.path.abspath(log)),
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
