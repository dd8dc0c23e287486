"""``torchtitan-diloco hub``: set up and start a hub, and change its members and certificate while it runs."""

import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import tyro

from torchtitan_diloco.cli.overrides import split_overrides
from torchtitan_diloco.cli.sources import SourceOptions
from torchtitan_diloco.cli.syncer import SyncerOptions, start
from torchtitan_diloco.config.validation.ranges import FOLDER_NAME
from torchtitan_diloco.errors import Replaced, UserError
from torchtitan_diloco.hub.restarts import EXIT_REPLACED, supervise
from torchtitan_diloco.hub.setup.certificates import AUTHORITY_DAYS, Identity
from torchtitan_diloco.hub.setup.folder import CONFIG, HubFolder
from torchtitan_diloco.observe.logs import log_to_stderr

MAX_ISLANDS = 1024
Folder = Annotated[Path, tyro.conf.Positional, tyro.conf.arg(metavar="FOLDER")]
Island = Annotated[int, tyro.conf.Positional, tyro.conf.arg(metavar="ISLAND")]
Hosts = Annotated[list[str], tyro.conf.UseAppendAction, tyro.conf.arg(metavar="NAME")]


@dataclass(kw_only=True, slots=True)
class Init:
    """Write a certificate authority, the hub's certificate, tokens and hub.toml, and a folder to copy to each site."""

    folder: Folder
    """Where to write them."""
    host: Hosts = field(default_factory=list)
    """A name or address by which islands reach the hub. Required; repeat it for several."""
    name: str
    """The run's job.name."""
    islands: int
    """Create tokens for islands 0 to this number minus 1."""
    port: int = 29520
    """The hub's port."""
    days: int = 365
    """Validity of the hub's certificate."""
    milestone_interval: int = 1000
    """Steps between the hub's milestones, to which `rollback URL` can return; 0 keeps none."""

    def run(self) -> None:
        if not self.host:
            raise UserError("--host is missing; give the name or address by which islands reach the hub")
        if not (self.name and FOLDER_NAME.holds(self.name)):
            raise UserError(f"--name: {self.name!r} cannot be a job.name; it must be {FOLDER_NAME.wording}")
        _require_range("--islands", self.islands, 1, MAX_ISLANDS)
        _require_range("--port", self.port, 1, 65535)
        _require_range("--days", self.days, 1, AUTHORITY_DAYS)
        _require_range("--milestone-interval", interval := self.milestone_interval, 0, 10**9)
        folder = HubFolder(self.folder)
        _show(folder.create(self.name, self.host, self.port, self.islands, self.days, interval))
        kept = f"a milestone every {interval:,} steps" if interval else "no milestones"
        print(f"The hub keeps {kept}; see [milestones] in {CONFIG}. The islands' files do not change that.")
        print(f"Copy the files in {folder.site(0).parent}/island-N to the site of island N, with `scp -p`.")
        print(f"Start the hub with: cd {shlex.quote(str(self.folder))} && torchtitan-diloco syncer {CONFIG}")


@dataclass(kw_only=True, slots=True)
class Serve(SyncerOptions):
    """Serve the islands of a run until SIGTERM or SIGINT. Needs no GPU or model, only the run's TOML file.

    Any setting of FILE can be overridden with --section.key value. Logs go to stderr. A hub restarted on the same folder
    resumes from its saved state, and islands reconnect automatically.
    """

    restart: bool = False
    """Start the hub again whenever it ends, unless its first start fails or another hub takes over its folder."""

    def run(self, overrides: Sequence[str]) -> int:
        if self.restart:
            log_to_stderr()
            flags = ["--worker"] * self.worker + ["--resume-together"] * self.resume_together
            serve = [sys.executable, "-m", "torchtitan_diloco", "hub", "serve", str(self.file.absolute())]
            return supervise([*serve, *flags, *overrides], self.port_file)
        try:
            start(self, overrides)
        except Replaced as error:
            print(f"stopped: {error}", file=sys.stderr)
            return EXIT_REPLACED
        return 0


@dataclass(kw_only=True, slots=True)
class Evict(SourceOptions):
    """Remove an island from the running hub. The island exits, and can rejoin when it is started again."""

    hub: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="URL")]
    """The hub's URL."""
    island: Island
    """The island's id."""
    token_file: Path | None = None
    """File that holds the hub's operator token."""

    def run(self) -> None:
        from torchtitan_diloco.net.eviction import RemoteEviction

        _require_range("ISLAND", self.island, 0, sys.maxsize)
        RemoteEviction(self.hub, self.token(), str(self.ca_file or "")).evict(self.island)
        print(f"Island {self.island} is evicted. It rejoins at its next start, unless you run `hub revoke`.")


@dataclass(kw_only=True, slots=True)
class Add:
    """Give another island a token. A running hub accepts it within seconds."""

    folder: Folder
    """The hub's folder."""
    island: Island
    """The island's id."""
    host: Hosts = field(default_factory=list)
    """The name by which this island reaches the hub. By default, all names in a certificate of the hub's own CA."""

    def run(self) -> None:
        _require_range("ISLAND", self.island, 0, MAX_ISLANDS - 1)
        folder = HubFolder(self.folder)
        folder.add(self.island, self.host)
        print(f"Copy the files in {folder.site(self.island)} to the island's site, with `scp -p`.")


@dataclass(kw_only=True, slots=True)
class Revoke:
    """Delete an island's token. A running hub refuses it within seconds, and then evicts the island."""

    folder: Folder
    """The hub's folder."""
    island: Island
    """The island's id."""

    def run(self) -> None:
        HubFolder(self.folder).revoke(self.island)
        print(f"The token of island {self.island} is revoked.")


@dataclass(kw_only=True, slots=True)
class Renew:
    """Replace the hub's certificate. A running hub uses it within seconds, and the sites need nothing new."""

    folder: Folder
    """The hub's folder."""
    host: Hosts = field(default_factory=list)
    """Another name or address for the certificate; it keeps the earlier ones."""
    days: int = 365
    """Validity of the new certificate."""

    def run(self) -> None:
        _require_range("--days", self.days, 1, AUTHORITY_DAYS)
        _show(HubFolder(self.folder).renew(self.days, self.host))


Command = (
    Annotated[Init, tyro.conf.subcommand("init")]
    | Annotated[Serve, tyro.conf.subcommand("serve")]
    | Annotated[Evict, tyro.conf.subcommand("evict")]
    | Annotated[Add, tyro.conf.subcommand("add")]
    | Annotated[Revoke, tyro.conf.subcommand("revoke")]
    | Annotated[Renew, tyro.conf.subcommand("renew")]
)


def main(argv: list[str]) -> int:
    """Run the command and return the exit code. Raises UserError, or Resumable if a serving hub loses a worker."""
    own, overrides = split_overrides(argv)
    command = tyro.cli(Command, prog="torchtitan-diloco hub", args=own)  # type: ignore[call-overload]
    if isinstance(command, Serve):
        return command.run(overrides)
    if overrides:
        raise UserError(f"{overrides[0]}: only `hub serve` takes settings; write this one in the run's file")
    command.run()
    return 0


def _require_range(option: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise UserError(f"{option}: must be from {least} to {most}, not {value}")


def _show(hub: Identity) -> None:
    print(f"The certificate for {', '.join(hub.hosts)} is valid until {hub.expires:%Y-%m-%d}.")
