"""``torchtitan-diloco hub``: set up and start a hub, and change its members and certificate while it runs."""

import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import tyro

from torchtitan_diloco.cli.arguments import ISLAND_ID, POSITIONAL, Also, Parser, shown
from torchtitan_diloco.cli.hub_serve import Serve
from torchtitan_diloco.cli.sources import SourceOptions, is_url
from torchtitan_diloco.cli.stdio import print_findings, warn
from torchtitan_diloco.config.branches import is_branch
from torchtitan_diloco.config.load import Resolved, load_config
from torchtitan_diloco.config.parsing.expansion import hub_paths, path_items
from torchtitan_diloco.config.schema.ranges import FOLDER_NAME
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup import host_scripts
from torchtitan_diloco.hub.setup.certificates import AUTHORITY_DAYS, Identity
from torchtitan_diloco.hub.setup.folder import CA_CERT, CONFIG, HubFolder
from torchtitan_diloco.hub.setup.host_scripts import BACKUP, backup_script
from torchtitan_diloco.hub.setup.run_folder import RunHubFolder
from torchtitan_diloco.hub.spool_sites import uses_rclone
from torchtitan_diloco.net.alerts import check_receivers
from torchtitan_diloco.slurm.sites.profiles import folders
from torchtitan_diloco.standalone.mirror import RCLONE
from torchtitan_diloco.store.folder import island_name
from torchtitan_diloco.util.files import with_ending
from torchtitan_diloco.util.network import is_loopback, lacks_privilege, port_of, privileged_port_remedy
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init.site_folder import command_files, path_argument, site_folder

MAX_ISLANDS = 1024
DAYS = 365
PORT = 29520
MILESTONE_INTERVAL = 1000

Folder = Annotated[Path, tyro.conf.Positional, shown("RUN")]
Island = Annotated[int, shown("N"), Also(POSITIONAL), ISLAND_ID]
Hosts = Annotated[list[str], tyro.conf.UseAppendAction]


@dataclass(kw_only=True, slots=True)
class Init:
    """Write the hub's certificate, tokens, systemd unit and backup script, and each site's TOML file and commands.

    Run it in the folder from which the hub will start, and again after each edit of the run's file. Existing credentials
    are kept.

    For a hub that does not have the run's file, give a folder as RUN, with --host, --name and --islands. The command
    then writes the credentials and a hub.toml there.
    """

    folder: Folder
    """The run's TOML file, or the folder to write."""
    host: Annotated[Hosts, shown("NAME", "only those in transport.urls")] = field(default_factory=list)
    """A host name or address to put in the hub's certificate. Repeat the flag for several."""
    name: Annotated[str | None, shown("NAME", "none")] = None
    """The run's job.name. Required if RUN is a folder."""
    islands: Annotated[int | None, shown("N", "none")] = None
    """Create tokens for islands 0 to N - 1. Required if RUN is a folder."""
    port: Annotated[int, shown("PORT")] = PORT
    """If RUN is a folder, the port on which the hub listens."""
    days: Annotated[int, shown("N")] = DAYS
    """Days for which the hub's certificate is valid."""
    milestone_interval: Annotated[int, shown("STEPS")] = MILESTONE_INTERVAL
    """If RUN is a folder, the steps between the hub's milestones, to which `rollback` can return; 0 keeps none."""

    def run(self) -> None:
        _require_range("--days", self.days, 1, AUTHORITY_DAYS)
        folder_options = (self.name, self.islands, self.port, self.milestone_interval)
        is_complete = self.name is not None and self.islands is not None
        if not self.folder.is_file() and (is_complete or not _is_file(self.folder)):
            self._write_folder()
        elif folder_options != (None, None, PORT, MILESTONE_INTERVAL):
            raise UserError(
                f"--name, --islands, --port and --milestone-interval do not apply to {self.folder}; set job.name, "
                "[[islands]], hub.bind and milestones.interval in that file"
            )
        else:
            init_from_file(self.folder, self.host, self.days)

    def _write_folder(self) -> None:
        if self.name is None or self.islands is None:
            raise UserError("give the run's TOML file, or a folder with --host, --name and --islands")
        if not self.host:
            raise UserError("--host is missing; give the name or address by which islands reach the hub")
        if not (self.name and FOLDER_NAME.holds(self.name)):
            raise UserError(f"--name: {self.name!r} cannot be a job.name; it must be {FOLDER_NAME.wording}")
        _require_range("--islands", self.islands, 1, MAX_ISLANDS)
        _require_range("--port", self.port, 1, 65535)
        interval = self.milestone_interval
        _require_range("--milestone-interval", interval, 0, 10**9)
        folder = HubFolder(self.folder)
        _show_certificate(folder.create(self.name, self.host, self.port, self.islands, self.days, interval))
        kept = f"a milestone every {interval:,} steps" if interval else "no milestones"
        print(f"The hub keeps {kept}; see [milestones] in {CONFIG}. The islands' files do not change that.")
        sites = folder.site(0).with_name(island_name("N"))
        print(f"Copy the files in {sites} to the site of island N, with `scp -p`.")
        print(
            f"Start the hub with: cd {shlex.quote(str(self.folder))} && torchtitan-diloco hub serve {CONFIG}"
        )


@dataclass(kw_only=True, slots=True)
class Evict(SourceOptions):
    """Remove an island from the running hub. The island exits, and can rejoin when it is started again."""

    hub: Annotated[str, tyro.conf.Positional, shown("RUN")]
    """The hub's URL or, in the hub's folder, the run's TOML file."""
    island: Island
    """The id of the island to evict."""
    token_file: Annotated[Path | None, shown("FILE", "the account's token")] = None
    """File that holds the hub's operator token. It is not needed if RUN is the TOML file in the hub's folder."""

    def run(self) -> None:
        from torchtitan_diloco.net.hub_commands import RemoteEviction

        _require_range("--island", self.island, 0, sys.maxsize)
        url = self.hub if is_url(self.hub) else self.find_hub(load_config(self.hub))
        RemoteEviction(url, self.token(), str(self.ca_file or "")).evict(self.island)
        print(
            f"Island {self.island} is evicted, and will not restart by itself. It can rejoin if it is submitted again, "
            "unless you run `hub revoke`."
        )


@dataclass(kw_only=True, slots=True)
class Add:
    """Give another island a token. A running hub accepts it within seconds."""

    folder: Folder
    """The run's TOML file, or the folder that holds a hub.toml."""
    island: Island
    """The id of the island to admit."""
    host: Annotated[Hosts, shown("NAME", "all names in the certificate from `hub init`")] = field(
        default_factory=list
    )
    """A host name by which this island reaches the hub. Repeat the flag for several."""

    def run(self) -> None:
        _require_range("--island", self.island, 0, MAX_ISLANDS - 1)
        if _is_file(self.folder):
            _add_from_file(self.folder, self.island, self.host)
            return
        folder = HubFolder(self.folder)
        folder.add(self.island, self.host)
        print(f"Copy the files in {folder.site(self.island)} to the island's site, with `scp -p`.")


@dataclass(kw_only=True, slots=True)
class Revoke:
    """Delete an island's token. A running hub refuses it within seconds, and then evicts the island."""

    folder: Folder
    """The run's TOML file, or the folder that holds a hub.toml."""
    island: Island
    """The id of the island whose token is deleted."""

    def run(self) -> None:
        _folder_of(self.folder).revoke(self.island)
        print(f"The token of island {self.island} is revoked.")


@dataclass(kw_only=True, slots=True)
class Renew:
    """Replace the hub's certificate. A running hub uses it within seconds, and the sites need no new files."""

    folder: Folder
    """The run's TOML file, or the folder that holds a hub.toml."""
    host: Annotated[Hosts, shown("NAME", "only the earlier names")] = field(default_factory=list)
    """A host name or address to add to the certificate. Repeat the flag for several."""
    days: Annotated[int, shown("N")] = DAYS
    """Days for which the new certificate is valid."""

    def run(self) -> None:
        _require_range("--days", self.days, 1, AUTHORITY_DAYS)
        _show_certificate(_folder_of(self.folder).renew(self.days, self.host))


Command = (
    Annotated[Init, tyro.conf.subcommand("init")]
    | Annotated[Serve, tyro.conf.subcommand("serve")]
    | Annotated[Evict, tyro.conf.subcommand("evict")]
    | Annotated[Add, tyro.conf.subcommand("add")]
    | Annotated[Revoke, tyro.conf.subcommand("revoke")]
    | Annotated[Renew, tyro.conf.subcommand("renew")]
)
PARSER = Parser[Init | Serve | Evict | Add | Revoke | Renew]("hub", Command, with_settings=Serve)


def main(argv: list[str]) -> int:
    command, overrides = PARSER.parse(argv)
    if isinstance(command, Serve):
        return command.run(overrides)
    command.run()
    return 0


def init_from_file(file: Path, hosts: Sequence[str] = (), days: int = DAYS) -> None:
    """Prepare the hub and its sites from the run's file, and print the next steps. Raises UserError."""
    run = _load(file)
    config = run.config
    folder = RunHubFolder(run)
    if max(config.semi_sync.num_islands, len(config.islands)) > MAX_ISLANDS:
        raise UserError(f"semi_sync.num_islands: `hub init` prepares at most {MAX_ISLANDS} islands")
    islands = config.table_ids
    if not islands:  # with those that `hub add` has admitted since
        added = (island for island in range(MAX_ISLANDS) if folder.site(island).exists())
        islands = sorted({*range(config.semi_sync.num_islands), *added})
    revoked = [island for island in islands if folder.is_revoked(island)]
    written = [run.written_paths.get(path, "") for _, path in path_items(config, hub_paths(config))]
    service = host_scripts.unit_name(config.job.name)
    variables = folder.path / host_scripts.variables_name(config.job.name)
    private = host_scripts.private_variables(uses_rclone(config.hub))
    dropped = [name for name in host_scripts.stored_variables(variables) if name not in os.environ]
    log = with_ending(host_scripts.LOG_FILE, folder.host_suffix)
    script = with_ending(BACKUP, folder.host_suffix)
    files = {
        service: host_scripts.unit_text(config.job.name, file, written, folder.path, log),
        variables.name: host_scripts.variables_text(private),
        script: backup_script(run, [*folder.credentials, variables, *folders(run.path)[1:]]),
    }
    _write(run, folder, [island for island in islands if island not in revoked], files, hosts, days)
    for island in revoked:
        print(f"Island {island} stays revoked; `hub add` gives it a new token.")
    print_findings(findings.check(run, findings.HUB_HOST))
    for warning in _address_warnings(run):
        warn(warning)
    try:
        check_receivers(config.alerts)
    except UserError as error:
        warn(error)
    if private:
        print(f"{variables} keeps {', '.join(private)} for the systemd unit; only you can read it.")
    backup = shlex.quote(str(folder.path / script))
    print(f"Copy the credentials and milestones to another machine regularly: bash {backup} HOST:FOLDER")
    if host_scripts.has_systemd():
        for warning in _unit_warnings(run, dropped):
            warn(warning)
        print("Start the hub, or restart it if its own settings have changed:\n")
        if not host_scripts.is_lingering():
            print(
                "  loginctl enable-linger    # once per account, so that the hub runs while you are logged out"
            )
        path = shlex.quote(str((folder.path / service).absolute()))
        print(f"  systemctl --user enable {path} && systemctl --user restart {service}")
        print(f"\nIt logs to {log}.")
    else:
        print("Start the hub:\n")
        print(
            f"  nohup torchtitan-diloco hub serve {shlex.quote(str(file))} --restart >>{shlex.quote(log)} 2>&1 &"
        )
        print(
            "\nTo give a running hub new settings of its own, end its process instead. It saves, and returns with them:\n"
        )
        print(
            f"  kill $(grep -o 'started the hub as process [0-9]*' {shlex.quote(log)} | tail -n 1 | tr -dc 0-9)"
        )


def _add_from_file(file: Path, island: int, hosts: Sequence[str]) -> None:
    """Give one island a token and a folder, even if it was revoked. Raises UserError."""
    from torchtitan_diloco.workflows.check.stored_run import (  # slow: imports Arrow
        COUNT,
        counts_tables,
        hub_state,
    )

    run = _load(file)
    config = run.config
    folder = RunHubFolder(run)
    if not Path(config.hub.tokens).exists():
        raise UserError(
            f"hub.tokens: {config.hub.tokens} does not exist; run `hub init` in this folder first"
        )
    if config.islands and island not in config.table_ids:
        raise UserError(f"{file} has no [[islands]] table with id = {island}; add one first")
    if folder.site(island).exists() and not folder.is_revoked(island):
        raise UserError(f"island {island} already has a token; to replace it, run `hub revoke` first")
    is_new = not folder.site(island).exists()
    _write(run, folder, [island], {}, hosts, DAYS)
    if is_new and counts_tables(run) and not hub_state(config):
        warn(f"the new table changes {COUNT}; run `hub init`, and give every site its new folder")


def _show_certificate(hub: Identity) -> None:
    print(f"The certificate for {', '.join(hub.hosts)} is valid until {hub.expires:%Y-%m-%d}.")


def _load(file: Path) -> Resolved:
    """Load the run's file. Tables that were added after the run began describe later sites."""
    # `hub serve` imports this module too, and needs no reader of corpora.
    from torchtitan_diloco.workflows.check.stored_run import COUNT, initial_islands

    run = load_config(file).with_model()
    count = initial_islands(run)
    return load_config(file, {COUNT: count}) if count else run


def _require_fit(run: Resolved) -> None:
    """Raise UserError if the hub would refuse the sites' jobs."""
    from torchtitan_diloco.workflows.check.stored_run import run_findings  # slow: imports Arrow

    found = list(run_findings(run, run.config, at_site=False, may_connect=False))
    findings.require_no_errors(found)
    print_findings(found)


def _write(
    run: Resolved, folder: RunHubFolder, islands: list[int], files: dict[str, str], hosts: Sequence[str], days: int
) -> None:  # fmt: skip
    _require_fit(run)
    if run.config.transport.ca_file == CA_CERT and not folder.has_authority:
        raise UserError(
            f"transport.ca_file: the hub has no {CA_CERT} to give to the sites; remove the setting if the hub's "
            "certificate is from a public CA, or put the CA's certificate in that file"
        )
    if hosts and not folder.can_issue:
        raise UserError(
            "--host applies only to a certificate of the hub's own CA; use transport.urls instead"
        )
    credentials = {"token_file": folder.site_token}
    if folder.has_authority:
        credentials["ca_file"] = folder.site_ca
    sites = {island: site_folder(run, island, credentials, folder.site_suffix) for island in islands}
    if hub := folder.update({island: site.files for island, site in sites.items()}, files, hosts, days):
        _show_certificate(hub)
    copied = " ".join(["FOLDER/*", *map(path_argument, _origin_here(run))])
    commands = shlex.quote(command_files(run.config, folder.site_suffix)[0])
    print(
        f"Copy each folder's files to its site (`scp -rp {copied} SITE:RUN/`), and run `bash {commands}` there:\n"
    )
    for island, site in sites.items():
        print(f"  {folder.files_for(island)}    {site.route}")
    print()
    for warning in (warning for site in sites.values() for warning in site.warnings):
        warn(warning)


def _origin_here(run: Resolved) -> list[str]:
    """Return the folder that a branch starts from, if it is in the working directory, as it must then be at the sites."""
    path = run.config.checkpoint.initial_load_path
    return (
        [path] if path and path == Path(path).name and is_branch(run.config) and os.path.isdir(path) else []
    )


def _unit_warnings(run: Resolved, dropped: Sequence[str]) -> Iterator[str]:
    """Describe what works in this shell, but may not under systemd."""
    if dropped:
        yield f"the unit no longer sets {', '.join(dropped)}; if the hub needs them, export them and repeat this command"
    mirrors = run.config.hub.mirrors
    uses_ssh = any(":" in mirror.remote and not mirror.remote.startswith(RCLONE) for mirror in mirrors)
    if "SSH_AUTH_SOCK" in os.environ and uses_ssh:
        yield "the unit has no ssh agent; for the mirrors, name a key without a passphrase in ~/.ssh/config"
    if "AWS_SESSION_TOKEN" in os.environ and uses_rclone(run.config.hub):
        yield "AWS_SESSION_TOKEN expires, and the unit does not renew it; give rclone lasting keys, or set AWS_PROFILE"


def _address_warnings(run: Resolved) -> list[str]:
    """These are no errors: a tunnel or a reverse proxy can explain a mismatch, and a port can be allowed later."""
    bind = run.config.hub.bind
    urls = [urlsplit(url) for url in run.config.transport.urls]
    host, _, port = bind.rpartition(":")
    found = []
    if urls and int(port) not in [port_of(url) for url in urls]:
        found.append(f"no address in transport.urls has the port of hub.bind ({bind})")
    if is_loopback(host) and not all(is_loopback(url.hostname or "") for url in urls):
        found.append(f'hub.bind ({bind}) accepts only local connections; "0.0.0.0:{port}" accepts all')
    for setting, number in (("hub.bind", int(port)), ("hub.worker_port", run.config.hub.worker_port)):
        if lacks_privilege(number):
            found.append(
                f"{setting}: the hub cannot listen on port {number}; {privileged_port_remedy(number)}"
            )
    return found


def _require_range(option: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise UserError(f"{option}: must be from {least} to {most}, not {value}")


def _is_file(path: Path) -> bool:
    return path.is_file() or (path.suffix == ".toml" and not path.is_dir())


def _folder_of(path: Path) -> HubFolder:
    return RunHubFolder(load_config(path)) if _is_file(path) else HubFolder(path)
