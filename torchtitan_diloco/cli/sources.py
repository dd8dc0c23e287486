"""The RUN argument of `status` and `report`: a run folder, a TOML file or a hub's URL."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.folder import RunFolder, combine
from torchtitan_diloco.observe.summary.model import POINTS, Run

if TYPE_CHECKING:
    from torchtitan_diloco.config.resolved import Resolved


@dataclass(kw_only=True, slots=True)
class SourceOptions:
    token_file: Path | None = None
    """File that holds the hub's reader token."""
    ca_file: Path | None = None
    """PEM file of the authority that signed the hub's certificate."""

    def token(self) -> str:
        from torchtitan_diloco.net.auth_tokens import read_token

        return read_token(str(self.token_file), "--token-file") if self.token_file else ""

    def find_hub(self, run: "Resolved") -> str:
        """Return the run's first address that accepts connections, and default to the hub folder's credentials."""
        from torchtitan_diloco.hub.setup.folder import CA_CERT
        from torchtitan_diloco.hub.setup.run_folder import RunHubFolder
        from torchtitan_diloco.net.auth_tokens import OPERATOR
        from torchtitan_diloco.net.reachability import why_unreachable

        folder, urls = RunHubFolder(run).path, run.config.transport.urls
        if not urls:
            raise UserError(f"transport.urls is empty in {run.path}; give the hub's URL instead")
        self.token_file = self.token_file or folder / f"{OPERATOR}.token"
        if self.ca_file is None and (folder / CA_CERT).exists():
            self.ca_file = folder / CA_CERT
        return next((url for url in urls if not why_unreachable(url)), urls[0])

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
        path = Path(run)
        return RunFolder(
            _folder_of(path) if path.suffix == ".toml" and not path.is_dir() else path, points
        ).read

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
        ours, theirs = a.summaries(), b.summaries()
        clash = any(ours[island].origin != theirs[island].origin for island in ours.keys() & theirs.keys())
        if (clash and a.name != b.name) or (a.method and b.method and a.method != b.method):
            raise UserError(
                f"RUN: {first} and {second} are different runs; give the folders of one run, or compare runs with "
                "`torchtitan-diloco report`"
            )


def is_url(run: str) -> bool:
    return "://" in run


def _folder_of(file: Path) -> Path:
    from torchtitan_diloco.config.folders import run_folder
    from torchtitan_diloco.config.load import load_config
    from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, require_expanded

    config = load_config(file).config
    require_expanded(config, [DUMP_FOLDER])
    return run_folder(config)
