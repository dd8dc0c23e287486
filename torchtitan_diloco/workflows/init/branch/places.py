"""Give a branch its own ports and folders, so that it runs beside its run on the same hosts."""

import os
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from torchtitan_diloco.config.parsing.expansion import ISLAND_OUTPUTS
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reachability import host_and_port, moved_address, needs_hub
from torchtitan_diloco.util.network import url_of
from torchtitan_diloco.workflows.init.branch.document import BranchDraft

FIRST_PORT = 29521
"""Where the search begins if the run has a privileged port, such as 443."""
LAST_PORT = 65535

_OF_ONE_JOB = re.compile(r"%[0-9]*[jJAx]")
"""The parts of a log file's name that Slurm replaces by the job's id or name."""


def move_apart(draft: BranchDraft, port: int | None) -> None:
    """Change every address and folder that does not follow ``job.name``. Raises UserError."""
    ending = f"-{draft.output.stem}"

    def renamed(path: str) -> str:
        folder, pattern = (path[:-2], "/*") if path.endswith("/*") else (path, "")
        return path and folder.rstrip("/") + ending + pattern

    def own_mirror(mirror: dict[str, Any]) -> dict[str, Any]:
        return mirror | {key: renamed(mirror[key]) for key in ("remote", "dir") if key in mirror}

    for key in ("hub.dir", "transport.dir"):
        draft.change(key, renamed)
    for key in ISLAND_OUTPUTS:
        draft.change(key, lambda path: path if _is_in_island_folder(path) else renamed(path))
    for key in ("slurm.directives", "slurm.publish_directives", "slurm.prepare_directives"):
        draft.change(key, lambda options: [option for option in options if not _names_the_run(option)])
    draft.change("hub.spools", lambda folders: list(map(renamed, folders)))
    draft.change("hub.mirrors", lambda mirrors: list(map(own_mirror, mirrors)))
    if needs_hub(draft.run):
        _move_hub(draft, port)
    else:
        _move_lighthouse(draft, port)


def _is_in_island_folder(path: str) -> bool:
    return not path.startswith(("/", "~", "$")) and ".." not in Path(path).parts


def _names_the_run(option: str) -> bool:
    """Return whether an option of sbatch would give the branch's jobs the name or the log file of the run's."""
    if option.startswith(("--job-name", "-J")):
        return True
    is_log = option.startswith(("--output", "--error", "-o", "-e"))
    return is_log and not _OF_ONE_JOB.search(option)


def _move_hub(draft: BranchDraft, port: int | None) -> None:
    hub = draft.run.hub
    if hub.worker_urls:
        raise UserError(
            "hub.worker_urls: `branch` cannot set up workers on other hosts; write the branch's file yourself "
            "(docs/reference/long-runs.md#starting-a-branch)"
        )
    has_address = any(table["urls"] for table, _ in draft.written("transport.urls"))
    if not (has_address or hub.spools or hub.mirrors):
        _require_no_port(port)
        return
    host, _, used = hub.bind.rpartition(":")
    workers = hub.workers if hub.worker_port else 0
    chosen = _choose_port(draft, port, int(used), 1 + workers)
    draft.change("transport.urls", lambda urls: list(dict.fromkeys(_at_port(url, chosen) for url in urls)))
    draft.put("hub.bind", f"{host}:{chosen}")
    if workers:
        draft.put("hub.worker_port", chosen + 1)
    draft.remarks.append(f"Its hub listens on port {chosen}, which the sites must be able to reach.")


def _move_lighthouse(draft: BranchDraft, port: int | None) -> None:
    moved = moved_address(draft.run)
    places = [host_and_port(table["address"]) for table, _ in draft.written("lighthouse.address")]
    place = host_and_port(moved) if moved else next(filter(None, places), None)
    if place is None:
        _require_no_port(port)
        draft.drop("island.port")
        return
    chosen = _choose_port(draft, port, place[1], 1)
    draft.change("lighthouse.address", lambda address: address and _at_port(moved or address, chosen))
    draft.change("island.port", lambda own: own and own + chosen - place[1])
    draft.remarks.append(f"Its Lighthouse listens on port {chosen}, which the sites must be able to reach.")


def _require_no_port(port: int | None) -> None:
    if port is not None:
        raise UserError("--port: the run names no hub or Lighthouse, so `run` chooses the port; leave it out")


def _at_port(address: str, port: int) -> str:
    parts = urlsplit(address if "//" in address else f"http://{address}")
    return url_of(parts.hostname or "", port, parts.scheme)


def _choose_port(draft: BranchDraft, given: int | None, used: int, count: int) -> int:
    """Return the first of ``count`` ports that neither this machine nor a file beside the branch's uses."""
    if given is not None:
        if given == used or not 0 < given <= LAST_PORT:
            raise UserError(f"--port {given}: give a port from 1 to {LAST_PORT}, other than the run's {used}")
        return given
    hub = draft.run.hub
    taken = {*_named_ports(draft.output.parent), *range(hub.worker_port, hub.worker_port + hub.workers)}
    for first in range(used + 1 if used >= 1024 else FIRST_PORT, LAST_PORT + 2 - count):
        if all(port not in taken and _is_free(port) for port in range(first, first + count)):
            return first
    raise UserError(f"no port above {used} is free; give one with --port")


def _named_ports(folder: Path) -> Iterator[int]:
    """Yield the ports in the addresses of other files, such as those of branches that have yet to start."""
    for file in filter(os.path.isfile, folder.glob("*.toml")):
        with suppress(OSError):  # it may be another user's
            yield from map(int, re.findall(rb":([0-9]{2,5})/?[\"']", file.read_bytes()))


def _is_free(port: int) -> bool:
    with suppress(OSError), socket.socket() as probe:
        probe.bind(("", port))
        return True
    return False
