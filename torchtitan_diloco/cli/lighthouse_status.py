"""`torchtitan-diloco status FILE` on a machine where no island of a run over gloo has trained."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchtitan_diloco.cli.sources import is_run_file, is_url, run_folders
from torchtitan_diloco.config.folders import run_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.timeouts import commits_among_peers
from torchtitan_diloco.config.validation.placeholders import placeholder_warnings
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.net.mark_keeper import FILE, MarkKeeper
from torchtitan_diloco.net.mark_queries import islands_without_data, standing_end
from torchtitan_diloco.net.mark_status import marks_status
from torchtitan_diloco.net.run_marks import marks_of_run, replica_ids
from torchtitan_diloco.observe.events import NO_DATA
from torchtitan_diloco.observe.summary.stored import LIGHTHOUSE_ALERT

TIMEOUT_S = 5.0
OUT_OF_DATA = "its data has ended, so it trains no more; let its loader repeat, or give it more data"


def remote_gloo_run(run: str) -> RunConfig | None:
    """Return the settings if ``run`` is the file of a run with a Lighthouse, whose islands are all on other machines."""
    if is_url(run) or not is_run_file(Path(run)):
        return None
    config = load_config(run, needs_plugins=False).config
    has_address = config.lighthouse.address and all(
        each.key != "lighthouse.address" for each in placeholder_warnings(config)
    )
    if not (commits_among_peers(config) and (has_address or os.path.exists(run_folder(config) / FILE))):
        return None
    has_islands = any(any(folder.glob("island-*")) for folder in run_folders(Path(run)))
    return None if has_islands else config


def kept_status(run: str) -> dict[str, Any] | None:
    """Describe the run from the marks that `lighthouse` has stored here, if ``run`` is its file and there are any."""
    if is_url(run) or not is_run_file(Path(run)):
        return None
    with suppress(UserError, OSError):  # the marks only add to what an island's folder shows
        config = load_config(run, needs_plugins=False).config
        if commits_among_peers(config) and MarkKeeper(run_folder(config)).load():
            return read_status(config)
    return None


def read_status(config: RunConfig) -> dict[str, Any]:
    """Describe the run from the marks that `lighthouse` has stored here, or else from the Lighthouse. Raises UserError."""
    folder = run_folder(config)
    try:
        replicas = MarkKeeper(folder).load() or replica_ids(config.lighthouse.address, TIMEOUT_S)
    except Resumable:
        raise UserError(
            f"{folder} has neither an island's folder nor {FILE}, and no Lighthouse answers at lighthouse.address = "
            f"{config.lighthouse.address}; run `status` at a site that has trained, or on the Lighthouse's host"
        ) from None
    marks = marks_of_run(replicas, config.job.name)
    sites = dict.fromkeys(config.island_ids, "") | {table.id: table.site for table in config.islands}
    ended = [] if standing_end(marks) else sorted(islands_without_data(marks))
    alerts = [{"kind": NO_DATA, "message": f"island {island}: {OUT_OF_DATA}"} for island in ended]
    with suppress(OSError):
        failure = (folder / LIGHTHOUSE_ALERT).read_text(errors="replace")
        alerts.append(
            {"kind": "thread", "message": f"the Lighthouse: {failure}; see its log, and restart it"}
        )
    return marks_status(config.job.name, marks, sites, config.training.tokens) | {"alerts": alerts}
