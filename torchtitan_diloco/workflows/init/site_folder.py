"""The files that `hub init` prepares for one site: the run's finished TOML file, and the commands to type there."""

import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import tomli
import tomli_w

from torchtitan_diloco.config.branches import is_branch
from torchtitan_diloco.config.parsing.expansion import double_quoted
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.rules import broken_relations
from torchtitan_diloco.config.validation.timeouts import HUB_ONLY, OFFLINE_S
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup.folder import CA_CERT, SITE_TOKEN, run_ending
from torchtitan_diloco.observe.views.tables import printable
from torchtitan_diloco.slurm.sites.profiles import Profile, folders, load_site
from torchtitan_diloco.slurm.sites.requirements import broken_transport, kind_at, mirror_of, sites_of
from torchtitan_diloco.standalone.forward import ADDRESS_FILE
from torchtitan_diloco.standalone.mirror import RCLONE
from torchtitan_diloco.util.files import with_ending
from torchtitan_diloco.util.network import url_of
from torchtitan_diloco.workflows.init.shared_secrets import COMMAND_KEYS, require_no_shared_secret

COMMANDS = "commands.txt"
PROGRAM = "torchtitan-diloco"
CHAIN = 10
FORWARD_PORT = 29520
SPOOL = "spool"
SPOOL_PATIENCE_S = 86400.0
"""A spool island's lighthouse.patience_s unless the run's file sets one. A join must outlast a slow mirror."""
UNMERGED_TIMEOUT_S = 3600.0
"""island.unmerged_timeout_s unless the run's file says when an island gives up on its hub."""
REBOOT = "# The next command prints a line for `crontab -e`, which restarts it after a reboot of this node."
JOB_SIZE = ("nodes", "ranks", "min_nodes", "time")
"""The [slurm] settings of an island that the other sites get, for `plan`."""
PRIVATE = ("setup", "env", "srun", "directives", "binds", "proxy", "notes")
"""The keys of a site's profile that the other sites do not get, since they can hold secrets."""


@dataclass(slots=True)
class SiteFolder:
    """The contents of a site's folder, apart from its credentials.

    Attributes:
        route: How the island reaches the hub, for display.
        files: Relative path -> text.
    """

    route: str
    files: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def site_folder(run: Resolved, island: int, credentials: dict[str, str], suffix: str = "") -> SiteFolder:
    """Prepare an island's folder.

    Args:
        credentials: Key of [transport] -> the name of that file in the folder.
        suffix: Sets the spool and the forwarder apart from those of other runs in the site's folder.

    Raises:
        UserError: The island could not reach the hub from its site.
    """
    config = for_island(run.config, island)
    site = config.site_of(island)
    profile = load_site(site, run.path) if site else None
    mirror = mirror_of(config, island)
    transport, written = config.transport, {}
    remote, sites = mirror.remote if mirror else "", sites_of(config, run.path)
    # Each site's checks ask for a spool's folder if any site is closed. It also tells the defaults about the mirrors.
    if not transport.dir and (
        config.hub.mirrors
        or transport.traits.hub_files
        or any(kind_at(config, each) == SPOOL for each in sites.values())
    ):
        transport.dir = written["dir"] = _mirrored_folder(remote) if _is_rsync(remote) else SPOOL + suffix
        if not transport.dir:
            raise UserError(
                f"island {island}: {remote} names no folder of the site; set transport.dir in its [[islands]] table"
            )
    if mirror or (profile and kind_at(config, profile) == SPOOL) or transport.traits.hub_files:
        transport.kind = written["kind"] = SPOOL
    problems = [f"{keys[0]}: {why}" for keys, why in broken_relations(config)]
    if problems := problems or list(broken_transport(config, sites)):
        raise UserError("\n".join(f"island {island}: {problem}" for problem in problems))

    folder, lines = SiteFolder("direct"), []
    setup: list[str] = []
    for key, name in credentials.items():
        # The run's file may have the names without an ending, under which the site may keep another run's credentials.
        if not (path := getattr(transport, key)) or (path != name and path in (SITE_TOKEN, CA_CERT)):
            written[key] = name
        elif path != name:
            lines.append(
                _comment(f"First move {name} to {run.written_paths.get(path, path)} (transport.{key}).")
            )
    if transport.traits.hub_files:
        lines += _spool(run, config, remote, folder)
    elif profile and profile.site.proxy:
        folder.route = "through the site's proxy"
    elif profile and profile.site.network == "login":
        forward, setup = _forward(config, folder, suffix)
        lines += forward
    name = run.path.name
    chain = "" if config.slurm.requeue else f" --chain {CHAIN}"
    place = f" --site={shlex.quote(site)}" if site else ""
    selection = f"{path_argument(name)}{place} --island {island}"
    lines += _data_and_chain(config, selection, chain)
    title = f"Island {island} of run {config.job.name}. Type these commands in this folder, on a login node."
    lines.insert(
        0, "# Repeat them at any time to start what is missing, and to give queued jobs an edited file."
    )
    folder.route = f"{site}, {folder.route}" if site else folder.route
    commands = "".join(f"{line}\n" for line in (_comment(title), *lines))
    folder.files = {
        name: _finished(run, island, written, setup),
        **dict.fromkeys(command_files(run.config, suffix), commands),
        **dict(_own_profiles(run, site)),
    }
    return folder


def command_files(config: RunConfig, suffix: str) -> list[str]:
    """Name the files with a site's commands, the usual one first. No other run's files replace the last one."""
    own = with_ending(COMMANDS, run_ending(config.job.name))
    return [own] if _is_beside_run(config, suffix) else [COMMANDS, own]


def _is_beside_run(config: RunConfig, suffix: str) -> bool:
    """Return whether a branch leaves the usual commands and the usual port of the forwarder to its run."""
    return bool(suffix) and is_branch(config)


def _data_and_chain(config: RunConfig, selection: str, chain: str) -> list[str]:
    """Return the commands that prepare and submit. A download for later may take days, so it follows the submission."""
    submit = f"{PROGRAM} slurm submit {selection}{chain}"
    if not needs_preparing(config):
        return [submit]
    prepare = f"{PROGRAM} data prepare {selection} --submit"
    if all(source.weight for source in config.data.sources):
        return [f"{prepare} &&", submit]
    return [f"{prepare} --only now &&", f"{submit} &&", f"{prepare} --only later"]


def needs_preparing(config: RunConfig) -> bool:
    """Return whether an island makes some of its data itself. Otherwise, its jobs may be queued during a copy."""
    inputs = (source.prepare_from for source in config.data.sources)
    # The bundled text takes seconds, which are not worth a job.
    return bool(config.model.hf_assets_repo) or any(
        each and not each.startswith("bundled:") for each in inputs
    )


def _is_rsync(remote: str) -> bool:
    return bool(remote) and not remote.startswith(RCLONE)


def _mirrored_folder(remote: str) -> str:
    """Return the site's folder that an rsync remote names, or "" for a module of an rsync daemon."""
    over_ssh = re.fullmatch(r"(?:[^/:\[]|\[[^]]*\])+:(.*)", remote, re.DOTALL)
    if over_ssh is None:
        return os.path.abspath(remote)
    path = over_ssh[1]
    if path.startswith(":") or remote.startswith("rsync://"):
        return ""
    return os.path.normpath(path if path.startswith(("/", "~")) else f"~/{path}")


def _spool(run: Resolved, config: RunConfig, remote: str, folder: SiteFolder) -> list[str]:
    spool = run.written_paths.get(config.transport.dir, config.transport.dir)
    if remote.startswith(RCLONE):
        folder.route = "through a bucket"
        (entry,) = (entry for entry in config.hub.mirrors if entry.remote == remote)
        options = f"--at site --every {entry.every_s:g}"
        options += f" --bwlimit {shlex.quote(entry.bwlimit)}" if entry.bwlimit else ""
        return [
            _comment(
                f"The mirror needs a node that reaches the bucket, and rclone's remote {remote.split(':')[1]}."
            ),
            REBOOT,
            f"{PROGRAM} mirror --detach {options} {shlex.quote(remote)} {path_argument(spool, expand=True)} &&",
        ]
    folder.route = "through a spool"
    if remote:
        if _mirrored_folder(remote) not in ("", os.path.normpath(spool)):
            folder.warnings.append(
                f"island {config.island.id} writes to {spool} (transport.dir), but the hub mirrors {remote}; unless "
                "they are one folder, remove transport.dir"
            )
        return [_comment(f"The hub mirrors {remote}, which must be the folder {spool} (transport.dir).")]
    if not config.hub.spools:
        folder.warnings.append(
            f"island {config.island.id} uses a spool that the hub does not serve; add a [[hub.mirrors]] table with "
            f"island = {config.island.id} (docs/guides/spool.md)"
        )
    return [_comment(f"The folder {spool} (transport.dir) needs a mirror to the hub (docs/guides/spool.md).")]


def _forward(config: RunConfig, folder: SiteFolder, suffix: str) -> tuple[list[str], list[str]]:
    """Return the lines that start a forwarder, and the lines of slurm.setup that make jobs use it."""
    hub, urls = config.hub, [urlsplit(url) for url in config.transport.urls]
    if any(url.scheme != "https" for url in urls) or (hub.workers and not hub.worker_port):
        raise UserError(
            f"island {config.island.id} connects through a login node, which forwards only HTTPS to known ports; use "
            "https:// in transport.urls, and set hub.worker_port if the hub has workers"
        )
    places = [(url.hostname or "", url.port or 443) for url in (*urls, *map(urlsplit, hub.worker_urls))]
    places += [(url.hostname or "", hub.worker_port + i) for url in urls for i in range(hub.workers)]
    targets = ",".join(dict.fromkeys(url_of(*place, "https") for place in places))
    folder.route = "through a login node"
    lines, port, setup = [], str(FORWARD_PORT), []
    proxies = re.findall(r"HTTPS_PROXY=[\"']?(?:http://)?([^\s\"'/]*)", "\n".join(config.slurm.setup))
    if proxies and not proxies[-1].rpartition(":")[2].isdecimal():  # the user runs it in another way
        return [], []
    if _is_beside_run(config, suffix):  # the run's forwarder does not pass on connections to the branch's hub
        port = str(max(places[0][1], FORWARD_PORT + 1))
        proxies = []
    place = f"forward{suffix}" if suffix else ""
    if proxies:
        host, _, port = proxies[-1].rpartition(":")
        lines.append(_comment(f"Jobs look for the forwarder on {host} (slurm.setup), so start it there."))
    else:
        # Each job reads the file, so that queued jobs follow a forwarder that has moved to another login node.
        setup.append(f"export HTTPS_PROXY=$(cat {os.path.join(place, ADDRESS_FILE)})")
    start = f"{PROGRAM} forward --detach --port {port} {shlex.quote(targets)}"
    if place:
        start = f"(mkdir -p {place} && cd {place} && {start})"
    return [*lines, REBOOT, f"{start} &&"], setup


def _effective_setup(document: dict[str, Any], island: int) -> list[str]:
    """Return the island's slurm.setup in a run's file. That of its [[islands]] table replaces the shared one."""
    own: dict[str, Any] = next((table for table in document.get("islands", ()) if table["id"] == island), {})
    owner = own if "setup" in own.get("slurm", {}) else document
    lines: list[str] = owner.setdefault("slurm", {}).setdefault("setup", [])
    return lines


def _finished(run: Resolved, island: int, transport: dict[str, str], setup: list[str]) -> str:
    """Return the run's file with the island's ``transport`` settings, and with ``setup`` added to slurm.setup.

    Its paths stay as written, for the site to expand.
    """
    document: dict[str, Any] = tomli.loads(run.path.read_text("utf-8-sig"))
    require_no_shared_secret(document, list(run.config.island_ids))
    document.setdefault("job", {})["name"] = run.config.job.name
    document.setdefault("transport", {}).update(transport)
    if setup:
        _effective_setup(document, island).extend(setup)
    if run.config.semi_sync.num_islands < len(
        run.config.islands
    ):  # the hub's state may have supplied the number
        document.setdefault("semi_sync", {})["num_islands"] = run.config.semi_sync.num_islands
    for table in document.get("islands", ()):
        if table["id"] == island:
            for key in transport:
                table.get("transport", {}).pop(key, None)
            # The shared lines that this table replaces are for the other sites.
            for key in table.get("slurm", {}).keys() & COMMAND_KEYS:
                document.get("slurm", {}).pop(key, None)
        elif "slurm" in table:  # lines such as slurm.setup can hold that site's secrets
            table["slurm"] = {key: value for key, value in table["slurm"].items() if key in JOB_SIZE}
    if transport.get("kind") == SPOOL and "lighthouse.patience_s" not in run.written:
        document.setdefault("lighthouse", {}).setdefault("patience_s", SPOOL_PATIENCE_S)
        document.setdefault("island", {}).setdefault("found_after_s", run.config.lighthouse.patience_s)
    if not run.config.semi_sync.traits.gossip and not any(key in run.written for key in HUB_ONLY):
        document.setdefault("island", {}).setdefault("unmerged_timeout_s", UNMERGED_TIMEOUT_S)
    if unmerged_s := document.get("island", {}).get("unmerged_timeout_s"):
        # That timeout leaves out outages, so they need a limit of their own, also over a spool and while a job joins.
        document["island"].setdefault("offline_timeout_s", max(OFFLINE_S, unmerged_s))
    # The sites get neither the receivers of alerts nor each other's remotes.
    document.pop("alerts", None)
    document["hub"] = document.pop("syncer", {}) | document.get("hub", {})
    document["hub"].pop("mirrors", None)
    header = (
        f"Written for island {island} by `{PROGRAM} hub init`. Edit {run.path.name} at the hub, and run that command "
        "again."
    )
    return f"{_comment(header)}\n\n{tomli_w.dumps(document)}"


def _own_profiles(run: Resolved, own: str) -> Iterator[tuple[str, str]]:
    """Yield the run's site profiles that the package lacks. A site checks the profiles of all islands."""
    profiles: dict[str, Profile] = {site.name: site for site in sites_of(run.config, run.path).values()}
    for name in profiles:
        _, beside, personal = (folder / f"{name}.toml" for folder in folders(run.path))
        if files := [file for file in (beside, personal) if file.is_file()]:
            if len(files) > 1:
                raise UserError(
                    f"a site's folder can hold one profile of {name}; merge {personal} into {beside}"
                )
            text = files[0].read_text("utf-8-sig", errors="replace")
            yield f"sites/{name}.toml", text if name == own else tomli_w.dumps(_public(tomli.loads(text)))


def _public(table: dict[str, Any]) -> dict[str, Any]:
    """Return a profile without its ``PRIVATE`` keys, which may be in a table such as [documented.2026-05]."""
    return {
        key: _public(value) if isinstance(value, dict) else value
        for key, value in table.items()
        if key not in PRIVATE
    }


def path_argument(path: str, expand: bool = False) -> str:
    """Quote a path for the shell. With ``expand``, its variables and its leading ``~`` stay active."""
    path = f"./{path}" if path.startswith("-") else path
    if not expand or not re.search(r"[~$\\]", path):
        return shlex.quote(path)
    home = re.match(r"(~[\w.-]*(/|$))?", path, re.ASCII)
    assert home is not None
    return home[0] + (double_quoted(path[home.end() :]) if path[home.end() :] else "")


def _comment(text: str) -> str:
    return "# " + printable(text)
