"""Recognize work that an earlier execution of a notebook's cell has done."""

import filecmp
import json
import os
import tomllib
from contextlib import suppress
from pathlib import Path

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.expansion import as_written
from torchtitan_diloco.errors import UserError


def is_earlier_starting_file(file: Path, text: str) -> bool:
    """Return whether `init` of 0.6.0 wrote ``file`` for this text. A script must be able to resume that run."""
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        (source,) = tomllib.loads(file.read_text(encoding="utf-8"))["data"]["sources"]
        return source["path"].endswith("-bpe2048-128") and source["prepare_from"] == as_written(
            os.path.expanduser(text)
        )
    return False


def is_trained(folder: Path, argv: list[str]) -> bool:
    """Return whether ``folder`` holds a successful run with the settings and data of this `run` command."""
    from torchtitan_diloco.cli.run import PARSER, request_of
    from torchtitan_diloco.launcher.folder import CONFIG, RUN
    from torchtitan_diloco.launcher.launch import prepare_data
    from torchtitan_diloco.observe.rollback_requests import has_pending_request
    from torchtitan_diloco.observe.summary.folder import read_folders
    from torchtitan_diloco.observe.views.alerts import has_diverged

    options, overrides = PARSER.parse(argv)
    request = request_of(
        options.file, overrides, islands=None, ranks=options.ranks, max_restarts=0, fresh=False
    )
    with suppress(UserError, OSError, ValueError, KeyError):  # `run` reports what is wrong with the folder
        record = json.loads((folder / RUN).read_bytes())
        before = load_config(folder / CONFIG).config
        before.island.amend = request.config.island.amend  # a resume sets it
        run = read_folders(folder)
        return (
            (before, record["ranks"]) == (request.config, list(request.ranks.values()))
            and all(run.summaries()[island].state == "done" for island in request.ranks)
            and not has_diverged(run)
            and not any(map(has_pending_request, folder.glob("island-*")))
            and record["digests"]["data"] == prepare_data(request.config, request.ranks).manifests
        )
    return False


def replace_export(old: Path, new: Path, overwrite: bool) -> None:
    """Make ``old`` hold the export ``new``. A replaced one moves beside ``new``. Raises UserError, and then keeps it."""
    had, has = (
        {str(file.relative_to(top)) for file in top.rglob("*") if file.is_file()} for top in (old, new)
    )
    equal, _, _ = filecmp.cmpfiles(old, new, has, shallow=False)
    if set(equal) == has:
        return
    if not overwrite:
        raise UserError(
            f"output: {old} exists and holds another model; name a new folder, or give overwrite=True"
        )
    if others := sorted(had - has):
        raise UserError(
            f"output: {old} also holds {others[0]}, which would be lost; move that away, or name a new folder"
        )
    old.rename(new.with_name("replaced"))
    new.rename(old)
