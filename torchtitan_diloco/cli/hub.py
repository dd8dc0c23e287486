"""``torchtitan-diloco hub``: set up and start a hub, and change its members and certificate while it runs."""

import shlex
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import tyro

from torchtitan_diloco.cli import hub_init
from torchtitan_diloco.cli.arguments import ISLAND_ID, POSITIONAL, Also, Parser, shown
from torchtitan_diloco.cli.hub_init import MAX_ISLANDS, show_certificate
from torchtitan_diloco.cli.hub_serve import Serve
from torchtitan_diloco.cli.sources import SourceOptions, is_url
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.ranges import FOLDER_NAME
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup.certificates import AUTHORITY_DAYS
from torchtitan_diloco.hub.setup.folder import CONFIG, HubFolder
from torchtitan_diloco.hub.setup.run_folder import RunHubFolder
from torchtitan_diloco.store.folder import island_name

PORT, MILESTONE_INTERVAL = 29520, 1000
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
    days: Annotated[int, shown("N")] = hub_init.DAYS
    """Days for which the hub's certificate is valid."""
    milestone_interval: Annotated[int, shown("STEPS")] = MILESTONE_INTERVAL
    """If RUN is a folder, the steps between the hub's milestones, to which `rollback` can return; 0 keeps none."""

    def run(self) -> None:
        _require_range("--days", self.days, 1, AUTHORITY_DAYS)
        is_complete = self.name is not None and self.islands is not None
        if not self.folder.is_file() and (is_complete or not _is_file(self.folder)):
            self._write_folder()
        elif (self.name, self.islands, self.port, self.milestone_interval) != (
            None,
            None,
            PORT,
            MILESTONE_INTERVAL,
        ):
            raise UserError(
                f"--name, --islands, --port and --milestone-interval do not apply to {self.folder}; set job.name, "
                "[[islands]], hub.bind and milestones.interval in that file"
            )
        else:
            hub_init.init(self.folder, self.host, self.days)

    def _write_folder(self) -> None:
        if self.name is None or self.islands is None:
            raise UserError("give the run's TOML file, or a folder with --host, --name and --islands")
        if not self.host:
            raise UserError("--host is missing; give the name or address by which islands reach the hub")
        if not (self.name and FOLDER_NAME.holds(self.name)):
            raise UserError(f"--name: {self.name!r} cannot be a job.name; it must be {FOLDER_NAME.wording}")
        _require_range("--islands", self.islands, 1, MAX_ISLANDS)
        _require_range("--port", self.port, 1, 65535)
        _require_range("--milestone-interval", interval := self.milestone_interval, 0, 10**9)
        folder = HubFolder(self.folder)
        show_certificate(folder.create(self.name, self.host, self.port, self.islands, self.days, interval))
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
        from torchtitan_diloco.net.eviction import RemoteEviction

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
            hub_init.add(self.folder, self.island, self.host)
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
    days: Annotated[int, shown("N")] = hub_init.DAYS
    """Days for which the new certificate is valid."""

    def run(self) -> None:
        _require_range("--days", self.days, 1, AUTHORITY_DAYS)
        show_certificate(_folder_of(self.folder).renew(self.days, self.host))


Command = (
    Annotated[Init, tyro.conf.subcommand("init")]
    | Annotated[Serve, tyro.conf.subcommand("serve")]
    | Annotated[Evict, tyro.conf.subcommand("evict")]
    | Annotated[Add, tyro.conf.subcommand("add")]
    | Annotated[Revoke, tyro.conf.subcommand("revoke")]
    | Annotated[Renew, tyro.conf.subcommand("renew")]
)
PARSER = Parser[Any]("hub", Command, with_settings=Serve)


def main(argv: list[str]) -> int:
    """Run the command and return the exit code. Raises UserError, or Resumable if a serving hub loses a worker."""
    command, overrides = PARSER.parse(argv)
    if isinstance(command, Serve):
        return command.run(overrides)
    command.run()
    return 0


def _require_range(option: str, value: int, least: int, most: int) -> None:
    if not least <= value <= most:
        raise UserError(f"{option}: must be from {least} to {most}, not {value}")


def _is_file(path: Path) -> bool:
    return path.is_file() or (path.suffix == ".toml" and not path.is_dir())


def _folder_of(path: Path) -> HubFolder:
    return RunHubFolder(load_config(path)) if _is_file(path) else HubFolder(path)
