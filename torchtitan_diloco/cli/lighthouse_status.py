"""`torchtitan-diloco status FILE` on a machine where no island of a run over gloo has trained."""

import math
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchtitan_diloco.cli.sources import is_run_file, is_url, run_folders
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.timeouts import commits_among_peers
from torchtitan_diloco.config.validation.warnings import placeholder_warnings
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.net.lighthouse_page import replica_ages
from torchtitan_diloco.net.mark_ids import marks_to_show
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.mark_status import marked_reports, marks_status
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.store.folder import RunPaths

TIMEOUT_S = 5.0
POLL_S = 300.0
"""The time between two readings for --watch and --serve. The Lighthouse's page grows with the run's age."""


def config_of(run: str) -> RunConfig | None:
    """Return the settings if ``run`` is a run's file. Raises UserError."""
    if is_url(run) or not is_run_file(Path(run)):
        return None
    return load_config(run, needs_plugins=False).config


def remote_gloo_run(run: str) -> RunConfig | None:
    """Return the settings if ``run`` is the file of a run with a Lighthouse, whose islands are all on other machines."""
    config = config_of(run)
    if config is None or not commits_among_peers(config):
        return None
    if not (_has_address(config) or os.path.exists(RunPaths(run_folder(config)).lighthouse_marks)):
        return None
    has_islands = any(RunPaths(folder).island_folders() for folder in run_folders(Path(run)))
    return None if has_islands else config


def _has_address(config: RunConfig) -> bool:
    is_placeholder = any(each.key == "lighthouse.address" for each in placeholder_warnings(config))
    return bool(config.lighthouse.address) and not is_placeholder


class KeptMarks:
    """The marks that `lighthouse` has stored on a host that also has an island's folder.

    Attributes:
        status: That of ``read_marks`` at the latest reading; empty if there are no marks here.
    """

    def __init__(self, config: RunConfig | None) -> None:
        self._config = config if config and commits_among_peers(config) else None
        self._run = Run("")
        self._read_at = -math.inf
        self.status: dict[str, Any] = {}

    def current(self) -> Run:
        """Return the run as the marks describe it, at most ``POLL_S`` ago."""
        if self._config and time.monotonic() - self._read_at >= POLL_S:
            self._read_at = time.monotonic()
            with suppress(UserError, OSError):  # the marks only add to what an island's folder shows
                if MarkKeeper(run_folder(self._config)).stored(None):
                    self.status, self._run = read_marks(self._config)
        return self._run


def read_marks(config: RunConfig) -> tuple[dict[str, Any], Run]:
    """Return the status and the run, from the marks stored here or else from the Lighthouse. Raises UserError."""
    folder = run_folder(config)
    ages = None
    if _has_address(config):
        with suppress(Resumable):
            ages = replica_ages(config.lighthouse.address, TIMEOUT_S)
    key = RunKey.if_present(config.transport)
    stored = MarkKeeper(folder).stored(key)
    if not stored and ages is None:
        raise UserError(
            f"{folder} has neither an island's folder nor {RunPaths.lighthouse_marks}, "
            f"and no Lighthouse answers at lighthouse.address = "
            f"{config.lighthouse.address}; run `status` at a site that has trained, or on the Lighthouse's host"
        )
    oldest_first = sorted((ages or {}).items(), key=lambda item: -item[1])
    marks = marks_to_show(stored or [replica for replica, _ in oldest_first], config.job.name, key)
    sites = dict.fromkeys(config.island_ids, "") | {table.id: table.site for table in config.islands}
    status = marks_status(config.job.name, marks, sites, config.training.tokens)
    run = Run(config.job.name, marked_reports(marks, status, ages, time.time()))
    run.set_limits(config.alerts)
    with suppress(OSError):
        run.lighthouse_alert = RunPaths(folder).lighthouse_alert.read_text(errors="replace")
    judged = run_status(run)
    warnings = []
    if ages is None and _has_address(config) and not status["is_finished"]:
        warnings.append(
            f"no Lighthouse answers at lighthouse.address = {config.lighthouse.address}, so the sites are judged only "
            "by their marks; check that it is running"
        )
    return status | {"alerts": judged["alerts"], "verdict": judged["verdict"], "warnings": warnings}, run
