"""Mirror one site's spool: carry the islands' messages (up) to the hub, and the hub's (down) to the site.

Over ssh, run it on the hub's host:

    torchtitan-diloco mirror HOST:/shared/fs/spool /srv/spool/mn5

Through a bucket, or any other remote that `rclone config` has set up, run one mirror at each end:

    torchtitan-diloco mirror --at hub rclone:NAME:bucket/mn5 /srv/spool/mn5
    torchtitan-diloco mirror --at site rclone:NAME:bucket/mn5 /shared/fs/spool

A hub runs its own mirrors if they are listed in [[hub.mirrors]] (docs/guides/spool.md).

Long outages are tolerated, and logged once at their start and end. A second mirror of the same folder exits with code 3.
Parts are copied before their manifests, temporary files (.*) are skipped, and deletions are propagated.
"""

import argparse
import contextlib
import errno
import fcntl
import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from functools import partial
from pathlib import Path
from typing import IO, Callable, Dict, Iterable, List, NoReturn, Optional, Sequence, Tuple, Union

USAGE = """torchtitan-diloco mirror [options] REMOTE FOLDER
       scripts/spool_mirror.sh [options] REMOTE FOLDER"""
EXIT_LOCKED = 3
RCLONE = "rclone:"
SSH = "ssh -o BatchMode=yes -o ConnectTimeout=20 -o ServerAliveInterval=15"
SUFFIXES = ("bin", "json")
"""Parts, then the manifests that name them."""
DIRECTIONS = {"hub": ("up", "down"), "site": ("down", "up")}
"""Where the mirror runs -> the subfolder that it pulls, and the one that it pushes."""
LONGEST_WAIT_S = 86400.0
OUTAGE_FILE = ".mirror.outage"
"""Exists in the folder during an outage. It holds the reason, and its modification time is the outage's start."""
ALERT_S = 600.0
"""Length of an outage from which the hub raises an alert."""
REMOTE_FILE = ".mirror.remote"
"""Names the remote of the folder's latest mirror."""
LOG_FILE = "mirror.log"
OLDEST_RCLONE = (1, 57)
"""The first release with `hashsum sha256`."""
RESTART_S = 1.0
LONGEST_RESTART_S = 60.0
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONHOME", "XDG_CONFIG_HOME", "SSL_CERT_FILE", "SSL_CERT_DIR")
"""With these, a restarted mirror finds the same programs and configuration."""
RCLONE_VARIABLE = re.compile(
    r"(RCLONE|AWS|AZURE|OS)_\w+|GOOGLE_APPLICATION_CREDENTIALS|(https?|no)_proxy|(HTTPS?|NO)_PROXY", re.ASCII
)
"""The variables that rclone and its object stores read. They can hold keys."""

RCLONE_REMOTE = re.compile(r"rclone:(\w[\w.+@ -]*):[^\x00-\x1f]+")
RATE = re.compile(r"([0-9]+(?:\.[0-9]+)?)(?:([kmg])(?:ib)?)?", re.IGNORECASE)
SPOOL_FILE = re.compile(r"(up|down)(/[\w%+~-][\w%+~.-]*){2}\.(bin|json)", re.ASCII)
DIGEST = re.compile(r"\.([0-9a-f]{64})\.(?:bin|json)$")

Sizes = Dict[str, int]
"""Path of a file below the spool -> its bytes."""
Step = Callable[[], None]


class UsageError(Exception):
    """The arguments are wrong, or a program is missing. The message gives the remedy."""


class TransferError(Exception):
    """rsync or rclone has failed with the exit code ``code``."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code

    @property
    def is_missing_folder(self) -> bool:
        """Whether rsync reached the site and found no spool, as is normal while the first job is in the queue."""
        return self.code == 23 and re.search(r"change_dir .*\(2\)", str(self)) is not None


class Stopped(BaseException):
    """A signal asks the mirror to stop. The argument is its number."""


def log(message: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal must not end the mirror
        print(time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), message, file=sys.stderr, flush=True)


def record_outage(folder: Path, reason: str) -> None:
    """Record an outage unless one is under way. An empty reason ends it."""
    with contextlib.suppress(OSError):
        if not reason:
            (folder / OUTAGE_FILE).unlink()
            return
        with (folder / OUTAGE_FILE).open("x", encoding="utf-8", errors="replace") as file:
            file.write(reason + "\n")


def read_outage(folder: Path) -> Optional[Tuple[float, str]]:
    """Return the start, in epoch seconds, and the reason of the outage of a folder's mirror, if it has one."""
    path = folder / OUTAGE_FILE
    try:
        return path.stat().st_mtime, path.read_text(encoding="utf-8", errors="replace")[:500].strip()
    except OSError:
        return None


def call(command: Sequence[str], lines: Sequence[str] = ()) -> bytes:
    """Run a program with ``lines`` as its input, and return its output. Raises TransferError or OSError."""
    # Not a pipe, which a persistent ssh connection would keep open.
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)
        try:
            output = process.communicate("".join(line + "\n" for line in lines).encode())[0]
        except BaseException:
            process.terminate()
            process.wait()
            raise
        if process.returncode != 0:
            errors.seek(0)
            first = errors.read(2000).decode(errors="replace").strip().splitlines()[:3]
            raise TransferError(
                process.returncode, f"{command[0]} exited with {process.returncode}: {' '.join(first)}"
            )
    return output


class Rsync:
    """A spool that rsync reaches. Published files never change, so existing files are not compared."""

    VANISHED = 24  # the exit code if the writer deleted a file during the transfer

    def __init__(self, remote: str, folder: Path, at: str, bwlimit: str, rsh: str) -> None:
        self._command = [
            "rsync",
            "--recursive",
            "--times",
            "--ignore-existing",
            "--delete",
            "--partial-dir=.partial",
        ]
        self._command += [
            "--timeout=120",
            f"--rsh={rsh or SSH}",
            *([f"--bwlimit={bwlimit}"] if bwlimit else []),
        ]
        pulled, pushed = DIRECTIONS[at]
        routes = [
            (f"{remote}/{pulled}/", f"{folder}/{pulled}/"),
            (f"{folder}/{pushed}/", f"{remote}/{pushed}/"),
        ]
        self.steps: List[Step] = [
            partial(self._copy, suffix, *route) for route in routes for suffix in SUFFIXES
        ]

    def _copy(self, suffix: str, source: str, target: str) -> None:
        filters = ["--exclude=.*", "--include=*/", f"--include=*.{suffix}", "--exclude=*"]
        try:
            call([*self._command, *filters, "--", source, target])
        except TransferError as error:
            if error.code != self.VANISHED:
                raise


class Rclone:
    """A spool in an rclone remote.

    The mirror compares the listings itself, where `rclone sync` would list the remote four times a round. Object stores
    charge for each request, and most rounds have little or nothing to copy.
    """

    NOT_FOUND = 3  # the exit code for a missing folder

    def __init__(self, remote: str, folder: Path, at: str, bwlimit: str) -> None:
        self._remote, self._folder, self._staging = remote[len(RCLONE) :], folder, folder / ".incoming"
        self._pulled, self._pushed = DIRECTIONS[at]
        self._options = ["--ask-password=false", "--retries=1", "--low-level-retries=2", "--contimeout=20s"]
        self._options += [
            "--timeout=120s",
            "--progress=false",
            *([f"--bwlimit={rclone_rate(bwlimit)}"] if bwlimit else []),
        ]
        self.steps: List[Step] = [self._exchange]

    def check_access(self) -> None:
        """Send a small file to the remote and back with the commands of a round. Raises UsageError with the remedy."""
        name = f"{self._pushed}/.check"  # no mirror takes this for a file of the spool
        content = os.urandom(64)
        problem = "a temporary file cannot be written; free some space, or set TMPDIR"
        try:
            with tempfile.TemporaryDirectory(prefix="mirror-check-") as scratch:
                sent = Path(scratch, "sent")
                received = Path(scratch, "received")
                (sent / name).parent.mkdir(parents=True)
                (sent / name).write_bytes(content)
                problem = f"{self._remote} cannot be listed; check `rclone config`, and that the keys have the right to list"
                self._list_objects()
                problem = (
                    f"{self._remote} takes no upload; it needs a bucket, and the right to write and to read"
                )
                self._upload(sent, [name])
                try:
                    problem = f"{self._remote} does not list an upload; give the keys the right to list"
                    if (self._list_objects() or {}).get(name) != len(content):
                        raise UsageError(problem)
                    problem = f"{self._remote} allows no download; give the keys the right to read"
                    self._copy(self._remote, str(received), [name])
                    if (received / name).read_bytes() != content:
                        raise UsageError(f"{self._remote} has altered a file; use another store")
                    problem = "rclone cannot compute SHA-256; install version {}.{} or newer".format(
                        *OLDEST_RCLONE
                    )
                    if self._digests(received, [name]) != {name: hashlib.sha256(content).hexdigest()}:
                        raise UsageError(f"{problem}, and check the RCLONE_ variables")
                except BaseException:
                    with contextlib.suppress(TransferError, OSError):
                        self._delete([name])
                    raise
                problem = f"{self._remote} allows no deletion; give the keys the right to delete"
                self._delete([name])
        except (TransferError, OSError) as error:
            raise UsageError(f"{problem} ({error})") from None

    def _exchange(self) -> None:
        """Pull and push. A failure in one direction, such as a full disk, does not hold up the other."""
        listing = self._list_remote()
        try:
            if listing is not None:
                self._pull(listing)
        except (TransferError, OSError):
            self._push(listing or {})
            raise
        self._push(listing or {})

    def _pull(self, listing: Sizes) -> None:
        # A file here has been verified, so an object of another size does not replace it.
        here = {name: listing.get(name, size) for name, size in self._list_folder(self._pulled).items()}
        list_source = lambda: below(self._pulled, self._list_remote() or {})
        source = self._copy_missing(below(self._pulled, listing), here, list_source, self._download)
        shutil.rmtree(str(self._staging), ignore_errors=True)  # interrupted downloads of withdrawn files
        for name in sorted(here.keys() - source.keys(), key=lambda name: not name.endswith(".json")):
            with contextlib.suppress(FileNotFoundError):
                (self._folder / name).unlink()

    def _push(self, listing: Sizes) -> None:
        there = below(self._pushed, listing)
        list_source = partial(self._list_folder, self._pushed)
        upload = partial(self._upload, self._folder)
        source = self._copy_missing(list_source(), there, list_source, upload)
        self._delete(sorted(there.keys() - source.keys()))

    @staticmethod
    def _copy_missing(
        source: Sizes, target: Sizes, list_source: Callable[[], Sizes], copy: Callable[[List[str]], None]
    ) -> Sizes:
        """Copy the files that the target lacks or holds with another size, and return the source's latest listing."""
        for suffix in SUFFIXES:
            names = sorted(n for n, size in source.items() if n.endswith(suffix) and target.get(n) != size)
            if not names:
                continue
            try:
                copy(names)
            except TransferError:
                source = list_source()
                if all(
                    name in source for name in names
                ):  # otherwise the writer deleted one during the transfer
                    raise
            else:
                if (
                    suffix == "bin"
                ):  # parts can take minutes, in which newer heartbeats replace the listed ones
                    source = list_source()
        return source

    def _download(self, names: List[str]) -> None:
        """Download beside the spool, so that its reader sees only whole files, whatever the version of rclone."""
        finished = {name for name, intact in self._verify(names).items() if intact}  # by an interrupted round
        self._deliver(finished)
        names = [name for name in names if name not in finished]
        self._copy(self._remote, str(self._staging), names)
        arrived = self._verify(names)
        # The reader reports a damaged file to its writer, which sends it again if the original is damaged too.
        self._deliver(arrived)
        damaged = [name for name, intact in arrived.items() if not intact]
        for name in damaged:
            log(f"{self._remote}/{name} is damaged; deleting it, so that the other mirror uploads it again")
        self._delete(damaged)

    def _verify(self, names: List[str]) -> Dict[str, bool]:
        """Return, for each of the files that is downloaded, whether it matches the SHA-256 digest in its name."""
        present = [name for name in names if (self._staging / name).exists()]
        if not present:
            return {}
        digests = self._digests(self._staging, present)
        return {name: DIGEST.findall(name) in ([], [digests.get(name)]) for name in present}

    def _digests(self, folder: Path, names: List[str]) -> Dict[str, str]:
        """Let rclone hash the files. Hashing here would use up the CPU time that a login node allows this process."""
        output = self._rclone(["hashsum", "sha256", "--files-from-raw=-", "--", str(folder)], names)
        return {line[66:]: line[:64] for line in output.decode().splitlines()}

    def _deliver(self, names: Iterable[str]) -> None:
        """Move downloads into the spool, and delete the others."""
        for name in names:
            (self._folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self._staging / name).replace(self._folder / name)
        shutil.rmtree(str(self._staging), ignore_errors=True)

    def _upload(self, folder: Path, names: List[str]) -> None:
        """Let rclone create a bucket only if it is missing. By default each upload tries to, which few keys may."""
        try:
            self._copy(str(folder), self._remote, names, "--s3-no-check-bucket")
        except TransferError as error:
            if "NoSuchBucket" not in str(error):
                raise
            self._copy(str(folder), self._remote, names)

    def _copy(self, source: str, target: str, names: List[str], *options: str) -> None:
        command = ["copy", "--files-from-raw=-", "--no-traverse", "--no-check-dest", *options]
        self._rclone([*command, "--", source, target], names)

    def _delete(self, names: List[str]) -> None:
        if names:
            self._rclone(["delete", "--files-from-raw=-", "--", self._remote], names)

    def _list_remote(self) -> Optional[Sizes]:
        """List the spool's files. Return None if the remote folder does not exist yet."""
        objects = self._list_objects()
        return objects and {name: size for name, size in objects.items() if SPOOL_FILE.fullmatch(name)}

    def _list_objects(self) -> Optional[Sizes]:
        try:
            output = self._rclone(
                ["lsjson", "-R", "--files-only", "--no-modtime", "--no-mimetype", "--", self._remote]
            )
            return {entry["Path"]: entry["Size"] for entry in json.loads(output.decode())}
        except ValueError:
            raise TransferError(1, "rclone's listing is not JSON; check the RCLONE_ variables") from None
        except TransferError as error:
            if error.code != self.NOT_FOUND:
                raise
            return None

    def _list_folder(self, direction: str) -> Sizes:
        sizes = {}
        for path in (self._folder / direction).glob("*/*"):
            name = path.relative_to(self._folder).as_posix()
            if SPOOL_FILE.fullmatch(name) and path.is_file() and not path.is_symlink():
                with contextlib.suppress(FileNotFoundError):
                    sizes[name] = path.stat().st_size
        return sizes

    def _rclone(self, arguments: List[str], names: Sequence[str] = ()) -> bytes:
        return call(["rclone", *self._options, *arguments], names)


def below(direction: str, sizes: Sizes) -> Sizes:
    return {name: size for name, size in sizes.items() if name.startswith(direction + "/")}


def rclone_rate(bwlimit: str) -> str:
    """Convert a rate from rsync's format. Raises UsageError."""
    match = RATE.fullmatch(bwlimit)
    if match is None:
        raise UsageError(f"bwlimit {bwlimit!r} is not a rate; give for instance 20m for 20 MiB/s")
    return match[1] + (match[2] or "k").upper()


def check_settings(remote: str, bwlimit: str, rsh: str) -> None:
    """Check what does not depend on the machine. Raises UsageError."""
    if not remote.strip():
        raise UsageError("the remote is empty; give HOST:FOLDER or rclone:NAME:BUCKET/FOLDER")
    if remote.startswith(("s3://", "gs://", "http://", "https://")) or (
        remote.startswith(RCLONE) and not RCLONE_REMOTE.fullmatch(remote)
    ):
        # The remote is not quoted, because a connection string or a URL can hold a key.
        raise UsageError(
            "write a bucket as rclone:NAME:BUCKET/FOLDER, and set up NAME with its endpoint and keys in `rclone config`"
        )
    if remote.startswith(RCLONE) and rsh:
        raise UsageError("rsh applies only to rsync; remove it, and set up the remote in `rclone config`")
    if remote.startswith(RCLONE) and bwlimit:
        rclone_rate(bwlimit)


def check_program(remote: str, bwlimit: str) -> None:
    """Check that rsync or rclone is installed and accepts the settings, without using the network. Raises UsageError."""
    match = RCLONE_REMOTE.fullmatch(remote)
    program = "rclone" if match else "rsync"
    if shutil.which(program) is None:
        raise UsageError(f"{program} is not installed; install it, or add its folder to PATH")
    try:
        if match:
            version = re.match(rb"rclone v([0-9]+)\.([0-9]+)", call(["rclone", "version"]))
            if version and (int(version[1]), int(version[2])) < OLDEST_RCLONE:
                raise UsageError(
                    "{} cannot compute SHA-256; put version {}.{} or newer first in PATH. It is a single file from "
                    "https://rclone.org/downloads/, and needs no root".format(
                        version[0].decode(), *OLDEST_RCLONE
                    )
                )
            names = call(["rclone", "--ask-password=false", "listremotes"]).decode().lower().splitlines()
            if match[1].lower() + ":" not in names:
                raise UsageError(f"rclone has no remote named {match[1]!r}; set it up with `rclone config`")
        elif bwlimit:
            call(["rsync", f"--bwlimit={bwlimit}", "--version"])
    except (TransferError, OSError) as error:
        raise UsageError(str(error)) from None


def lock(folder: Path) -> Union[IO[str], socket.socket]:
    """Lock the folder until the result is closed. Raises BlockingIOError if it is locked, or UsageError."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        file = (folder / ".mirror.lock").open("w")
    except OSError as error:
        raise UsageError(f"{folder} cannot be written: {error.strerror}; give another folder") from None
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise
    except OSError:
        file.close()
        held = _lock_on_this_node(folder)
        log(f"warning: the file system of {folder} has no flock; start its mirror on only one node")
        return held
    return file


def _lock_on_this_node(folder: Path) -> socket.socket:
    """Hold a name in Linux's abstract namespace, or else cron would add a mirror each time. Raises BlockingIOError.

    Unlike a POSIX lock, the name stays held in a forked process.
    """
    digest = hashlib.sha256(os.fsencode(folder.resolve())).hexdigest()
    held = socket.socket(socket.AF_UNIX)
    try:
        held.bind(f"\0diloco-mirror-{digest}")
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            held.close()
            raise BlockingIOError from None
    return held


def latest_remote(folder: Path) -> str:
    try:
        return os.fsdecode((folder / REMOTE_FILE).read_bytes())
    except OSError:
        return ""


def attempt(step: Step, retries: int, wait_s: float) -> None:
    """Run a step up to ``retries`` times, with exponential backoff. Raises TransferError or OSError."""
    for _ in range(retries - 1):
        with contextlib.suppress(TransferError, OSError):
            return step()
        time.sleep(wait_s)
        wait_s = min(2 * wait_s, LONGEST_WAIT_S)
    return step()


def mirror(transfer: Union[Rsync, Rclone], folder: Path, options: argparse.Namespace) -> int:
    """Run rounds forever, or one with ``options.once``, and return its exit code."""
    away = False
    while True:
        try:
            # The folder that rclone pulls appears with its first file, which preflight takes as proof of a working mirror.
            for direction in DIRECTIONS[options.at][isinstance(transfer, Rclone) :]:
                (folder / direction).mkdir(parents=True, exist_ok=True)
            for step in transfer.steps:
                attempt(step, int(options.retries), float(options.wait))
        except (TransferError, OSError) as error:
            if not away:
                log(
                    f"{options.remote} is out of reach, or no island has made its folders yet; "
                    f"trying again every {options.every} s ({error})"
                )
            away = True
            # A spool that has delivered files and is now missing was moved or purged.
            is_new = not any(folder.glob(f"{DIRECTIONS[options.at][0]}/*"))
            is_expected = is_new and isinstance(error, TransferError) and error.is_missing_folder
            record_outage(folder, "" if is_expected else f"{options.remote}: {error}")
        else:
            if away:
                log(f"{options.remote} is back")
            away = False
            record_outage(folder, "")
        if options.once:
            return int(away)
        time.sleep(float(options.every))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="torchtitan-diloco mirror",
        usage=USAGE,
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "remote",
        metavar="REMOTE",
        help="The other end of the spool: HOST:FOLDER, rclone:NAME:BUCKET/FOLDER or a folder of this machine.",
    )
    add(
        "folder",
        metavar="FOLDER",
        help="The spool on this machine: a folder in hub.spools, or a site's transport.dir.",
    )
    add(
        "--at",
        choices=sorted(DIRECTIONS),
        help="The end at which this mirror runs. Required with rclone. (default: hub)",
    )
    add("--once", action="store_true", help="Run one round, and exit with 0 on success or 1 on failure.")
    add(
        "--detach",
        action="store_true",
        help="Check the settings, send a test file to a bucket and back, and then continue in the background, "
        f"logging to {LOG_FILE}. The mirror returns after a crash, and cron can restart it after a reboot with the "
        "script restart-mirror-FOLDER.sh. Nothing is started if this mirror is already running.",
    )
    add("--every", default="10", metavar="SECONDS", help="Delay between two rounds. (default: %(default)s)")
    add(
        "--retries",
        default="3",
        metavar="N",
        help="Attempts per transfer in each round. (default: %(default)s)",
    )
    add(
        "--wait",
        default="2",
        metavar="SECONDS",
        help="Delay before the first retry. It doubles with each further one. (default: %(default)s)",
    )
    add(
        "--bwlimit",
        default="",
        metavar="RATE",
        help="Bandwidth limit, such as 20m for 20 MiB/s. (default: no limit)",
    )
    add(
        "--rsh",
        default="",
        metavar="COMMAND",
        help="The command with which rsync reaches HOST. (default: ssh in batch mode, with a timeout)",
    )
    add(
        "--until-eof",
        action="store_true",
        help="Stop when standard input is closed, as when a supervisor dies.",
    )
    return parser


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Raises UsageError."""
    parser = make_parser()
    options, unknown = parser.parse_known_args(argv)
    if unknown:
        flags = [word for word in unknown if word.startswith("-")]
        parser.error(f"unknown option {flags[0]}" if flags else "give one REMOTE and one FOLDER")
    for name in ("every", "retries", "wait"):
        value = getattr(options, name)
        pattern = r"[0-9]{1,9}" if name == "retries" else r"[0-9]{1,9}(\.[0-9]+)?"
        if not re.fullmatch(pattern, value):
            raise UsageError(
                f"--{name} {value}: not a number of seconds or tries; for instance --every 10, --retries 3, --wait 2"
            )
    if options.detach and (options.once or options.until_eof):
        raise UsageError("--detach does not go with --once or --until-eof; remove one of them")
    check_settings(options.remote, options.bwlimit, options.rsh)
    if not options.folder:
        raise UsageError("FOLDER is empty; give the spool's folder on this machine")
    if options.at is None and options.remote.startswith(RCLONE):
        # A wrong guess would delete the messages that this end has written.
        raise UsageError(
            "a bucket has a mirror at each end; add --at hub on the hub's host, or --at site at the site"
        )
    options.at = options.at or "hub"
    options.remote = options.remote[:-1] if options.remote.endswith("/") else options.remote
    return options


def _stop(number: int, _frame: object) -> None:
    raise Stopped(number)


def _stop_at_eof() -> None:
    try:
        while os.read(0, 4096):
            pass
    finally:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def _stop_on_signals() -> List[int]:
    """Make the stop signals raise ``Stopped``, and return them. Those that are ignored, as under nohup, stay so."""
    numbers = [n for n in STOP_SIGNALS if n == signal.SIGTERM or signal.getsignal(n) != signal.SIG_IGN]
    for number in numbers:
        signal.signal(number, _stop)
    return [int(number) for number in numbers]


def _work(rounds: Callable[[], int], stops: List[int]) -> NoReturn:
    """The forked process, which never returns to the supervisor's code."""
    try:
        os.setpgid(0, 0)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, stops)
        rounds()
    except Exception:  # noqa: BLE001 - logged, and the supervisor starts another process
        log(traceback.format_exc())
    finally:
        os._exit(1)


def supervise(rounds: Callable[[], int], stops: List[int]) -> NoReturn:
    """Keep ``rounds`` running in a child process, until one of the signals ``stops`` raises ``Stopped``."""
    delay_s = RESTART_S
    while True:
        began = time.monotonic()
        try:
            status = _run_child(rounds, stops)
            problem = f"by signal {os.WTERMSIG(status)}" if os.WIFSIGNALED(status) else "with an error"
        except OSError as error:  # the site's limit on processes or memory
            problem = f"at its start ({error.strerror})"
        if time.monotonic() - began > LONGEST_RESTART_S:
            delay_s = RESTART_S
        log(f"the mirror ended {problem}; starting it again in {delay_s:g} s")
        time.sleep(delay_s)
        delay_s = min(2 * delay_s, LONGEST_RESTART_S)


def _run_child(rounds: Callable[[], int], stops: List[int]) -> int:
    """Return the child's wait status. Raises OSError or Stopped."""
    child = 0
    signal.pthread_sigmask(signal.SIG_BLOCK, stops)  # until the child's id is known
    try:
        child = os.fork()
        if child == 0:
            _work(rounds, stops)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, stops)
        return os.waitpid(child, 0)[1]
    except Stopped:
        with contextlib.suppress(OSError):
            os.kill(child, signal.SIGTERM)
            os.waitpid(child, 0)
        raise
    finally:
        if child:  # the transfer of a killed mirror would race with the next one's
            with contextlib.suppress(OSError):
                os.killpg(child, signal.SIGKILL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, stops)


def write_restart_script(name: str, arguments: Sequence[str], variables: Sequence[str]) -> str:
    """Write a script that repeats this start, and return the advice to print.

    cron provides neither the working directory nor the variables of the user's shell, so the script sets them.
    """
    path = os.path.abspath(name)
    cron = "*/5 * * * * " + shlex.quote(path).replace("%", r"\%") + " >/dev/null"
    lines = [
        "#!/bin/sh",
        "# Written by `mirror --detach`. This crontab line restarts the mirror after a reboot:",
        "# " + cron.replace("\n", " "),
        f"cd {shlex.quote(os.getcwd())} || exit 2",
        *(f"export {key}={shlex.quote(os.environ[key])}" for key in variables if key in os.environ),
        "exec " + " ".join(map(shlex.quote, [sys.executable, os.path.abspath(__file__), *arguments])),
    ]
    unfinished = f"{path}.{os.getpid()}"
    try:
        with open(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o700), "wb") as file:
            file.write(os.fsencode("\n".join(lines) + "\n"))
        os.replace(unfinished, path)
    except OSError as error:  # a full disk must not prevent the start
        with contextlib.suppress(OSError):
            os.unlink(unfinished)
        return (
            f"warning: {name}, which restarts the mirror after a reboot, cannot be written: {error.strerror}"
        )
    return f"To restart it after a reboot, add this line with `crontab -e` on this node, until the run ends:\n{cron}"


def prepare_restart(argv: Sequence[str], folder: Path, uses_rclone: bool) -> str:
    """Write the restart script of this folder's mirror, and return the advice to print."""
    name = "restart-mirror-{}.sh".format(re.sub(r"[^A-Za-z0-9_.-]+", "_", folder.name)[:100])
    private = sorted(filter(RCLONE_VARIABLE.fullmatch, os.environ)) if uses_rclone else []
    advice = write_restart_script(name, argv, [*VARIABLES, *private])
    return f"{name} keeps {', '.join(private)}; only you can read it.\n{advice}" if private else advice


def detach(announcement: str, advice: str) -> None:
    """Return in a child process that outlives the terminal. The parent prints the announcement and exits with 0."""
    try:
        log_file = open(LOG_FILE, "a")  # noqa: SIM115
    except OSError as error:
        raise UsageError(
            f"{LOG_FILE} cannot be written: {error.strerror}; change to another folder"
        ) from None
    child = os.fork()
    if child:
        print(f"{announcement}; process {child} logs to {LOG_FILE}\n{advice}", flush=True)
        os._exit(0)
    os.setsid()
    with open(os.devnull) as nothing, log_file:
        for number, file in enumerate((nothing, log_file, log_file)):
            os.dup2(file.fileno(), number)


def run(argv: Sequence[str]) -> int:
    options = parse(argv)
    check_program(options.remote, options.bwlimit)
    folder = Path(options.folder).absolute()
    transfer: Union[Rsync, Rclone]
    if options.remote.startswith(RCLONE):
        transfer = Rclone(options.remote, folder, options.at, options.bwlimit)
    else:
        transfer = Rsync(options.remote, folder, options.at, options.bwlimit, options.rsh)
    try:
        held = lock(folder)
    except BlockingIOError:
        if options.detach and latest_remote(folder) == options.remote:
            print(
                f"the mirror of {folder} is still running; to change its options or variables, end it first"
            )
            return 0
        print(f"another mirror of {folder} is running", file=sys.stderr)
        return EXIT_LOCKED
    try:
        with held:
            if latest_remote(folder) != options.remote:  # on a full disk, writing would empty the file
                with contextlib.suppress(OSError):
                    (folder / REMOTE_FILE).write_bytes(os.fsencode(options.remote))
            if options.detach:
                if isinstance(transfer, Rclone):
                    transfer.check_access()
                detach(
                    f"mirroring {options.remote}", prepare_restart(argv, folder, isinstance(transfer, Rclone))
                )
                supervise(partial(mirror, transfer, folder, options), _stop_on_signals())
            _stop_on_signals()
            if options.until_eof:
                threading.Thread(target=_stop_at_eof, daemon=True).start()
            if isinstance(transfer, Rclone) and not options.once:
                try:
                    transfer.check_access()
                except UsageError as error:  # nobody may be there to start it again after an outage
                    log(f"warning: {error}")
            return mirror(transfer, folder, options)
    except Stopped as stopped:
        outage = read_outage(folder)
        if outage and time.time() - outage[0] < ALERT_S:  # an alert lasts until a round succeeds
            record_outage(folder, "")
        # The transfer has ended. Dying of the signal tells systemd and shells that this was no failure.
        signal.signal(stopped.args[0], signal.SIG_DFL)
        os.kill(os.getpid(), stopped.args[0])
        return 1


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]))
    except UsageError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
