"""The RUN argument that many commands take: a run folder, a TOML file or a hub's URL."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from torchtitan_diloco.cli.arguments import (
    shown,
)
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.folder import RunFolder, combine
from torchtitan_diloco.observe.summary.model import POINTS, Run
from torchtitan_diloco.store.folder import RunPaths

if TYPE_CHECKING:
    from torchtitan_diloco.config.resolved import Resolved
    from torchtitan_diloco.net.tokens import TokenFile


@dataclass(kw_only=True, slots=True)
class SourceOptions:
    token_file: Annotated[Path | None, shown("FILE", "the account's token")] = None
    """File that holds the hub's reader token."""
    ca_file: Annotated[Path | None, shown("FILE", "the system's authorities")] = None
    """PEM file of the certificate authority that signed the hub's certificate."""

    def token(self) -> "TokenFile":
        from torchtitan_diloco.net.tokens import TokenFile

        return TokenFile(str(self.token_file or ""), "--token-file")

    def find_hub(self, run: "Resolved") -> str:
        """Return the run's first address that accepts connections, and default to the hub folder's credentials."""
        from torchtitan_diloco.hub.setup.folder import CA_CERT
        from torchtitan_diloco.hub.setup.run_folder import RunHubFolder
        from torchtitan_diloco.net.reachability import why_unreachable
        from torchtitan_diloco.net.tokens import OPERATOR

        folder, urls = RunHubFolder(run).path, run.config.transport.urls
        if not urls:
            raise UserError(f"transport.urls is empty in {run.path}; give the hub's URL instead")
        if self.token_file is None and run.config.hub.tokens:
            self.token_file = folder / f"{OPERATOR}.token"
        if self.ca_file is None and (folder / CA_CERT).exists():
            self.ca_file = folder / CA_CERT
        return next((url for url in urls if not why_unreachable(url)), urls[0])

    def hub_of(self, run: str) -> str:
        """Return the hub's URL if ``run`` is the TOML file in the hub's folder and no island has trained there, or ""."""
        if is_url(run) or not os.path.isfile(run):
            return ""
        from torchtitan_diloco.config.folders import run_folder
        from torchtitan_diloco.config.load import load_config

        loaded = load_config(run, needs_plugins=False)
        is_hub = loaded.config.transport.urls and os.path.isfile(loaded.config.hub.tokens)
        if not is_hub or RunPaths(run_folder(loaded.config)).island_folders():
            return ""
        return self.find_hub(loaded)

    def reject_unused(self, runs: list[str], serving: bool = False) -> None:
        """Raise UserError for hub options without a hub."""
        for flag, given in (("--token-file", self.token_file and not serving), ("--ca-file", self.ca_file)):
            if given and not any(map(is_url, runs)):
                raise UserError(f"{flag} is not used for a run folder; remove it, or give the hub's URL")

    def open(self, run: str, points: int = POINTS) -> Callable[[], Run]:
        """Return a function that reads the run's current state. Both raise UserError."""
        if is_url(run):
            from torchtitan_diloco.net.reports import RemoteRun

            return RemoteRun(run, self.token(), str(self.ca_file or "")).read
        return RunFolder(run_folders(Path(run))[0], points).read

    def open_together(self, runs: list[str]) -> Callable[[], Run]:
        """Like ``open``, for the folders or the hub of one run at several sites."""
        readers = [self.open(run) for run in runs]

        def read() -> Run:
            views = [reader() for reader in readers]
            _require_one_run(dict(zip(runs, views, strict=True)))
            return combine(views)

        return read if len(readers) > 1 else readers[0]


def _require_one_run(views: dict[str, Run]) -> None:
    """An island that has moved to another site has two logs, but its folders then have the same name."""
    for (first, a), (second, b) in combinations(views.items(), 2):
        ours, theirs = (
            {i: one.log_origin or one.origin for i, one in run.summaries().items()} for run in (a, b)
        )
        clash = any(ours[island] != theirs[island] for island in ours.keys() & theirs.keys())
        if (clash and a.name != b.name) or (a.method and b.method and a.method != b.method):
            raise UserError(
                f"RUN: {first} and {second} are different runs; give the folders of one run, or compare runs with "
                "`torchtitan-diloco report`"
            )


def is_url(run: str) -> bool:
    return "://" in run


def is_run_file(run: Path) -> bool:
    return run.suffix == ".toml" and not run.is_dir()


def run_folders(run: Path, island: int | None = None) -> list[Path]:
    """Return a run folder as it is, or the folders that a TOML file stands for on this machine. Raises UserError.

    An [[islands]] table may have a job.dump_folder of its own, so there can be several, and there is at least one.
    """
    if not is_run_file(run):
        return [run]
    from torchtitan_diloco.config.folders import run_folder
    from torchtitan_diloco.config.load import load_config
    from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded
    from torchtitan_diloco.config.parsing.reader import island_configs

    config = load_config(run, needs_plugins=False).config
    views = [config, *island_configs(config)]
    found = {}
    for folder in map(run_folder, views):
        islands = RunPaths(folder).island_folders()
        if islands and (island is None or island in islands):
            found[folder.resolve()] = folder
    if not found:
        require_expanded(config, [DUMP_FOLDER])
    return list(found.values()) or [run_folder(config)]
