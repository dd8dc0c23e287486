"""Tell from the names of files what a site has yet to download and to prepare. Any command can afford that."""

import hashlib
import os
from dataclasses import replace
from pathlib import Path
from typing import Literal

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.index import File, load_division, part_folder
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.errors import UserError

DOWNLOADS = "downloads"
"""The folder beside the corpora that holds their downloaded inputs."""

Group = Literal["now", "later"]
"""The sources without which an island cannot train, or the optional ones that it has yet to need."""


def is_unprepared(source: DataSource) -> bool:
    """Return whether ``prepare_from`` has yet to make the corpus, or a part of its share."""
    if not source.prepare_from:
        return False
    if not source.has_parts:
        return not os.path.exists(Path(source.path, FILE_NAME))
    try:
        return bool(inputs_of_missing_parts(source))
    except UserError:  # the index is absent, or else the preparation reports what is wrong with it
        return True


def inputs_of_missing_parts(source: DataSource) -> list[File]:
    """Return the files of the share's parts that have no folder yet. Raises UserError without an index."""
    division = load_division(source.path)
    held = division.held(source.share)
    missing = [number for number in held if not part_folder(source.path, number).exists()]
    return [file for number in missing for file in division.parts[number]]


def input_of(source: DataSource) -> str:
    """Return the place of a source's input on this machine."""
    address = HubFiles.parse(source.prepare_from)
    return str(download_folder(source, address)) if address else source.prepare_from


def download_folder(source: DataSource, address: HubFiles) -> Path:
    """Return the folder that all selections from one commit share."""
    own = _folder_named_after(source, address)  # release 1.0.0 gave each selection a folder
    return own if own.is_dir() else _folder_named_after(source, replace(address, selection=""))


def listing_file(source: DataSource, address: HubFiles) -> Path:
    """Return the file that lists all that an address selects."""
    folder = download_folder(source, address)
    is_own = folder == _folder_named_after(source, address)
    return folder / (".files.json" if is_own else f".files-{_digest(address)}.json")


def _folder_named_after(source: DataSource, address: HubFiles) -> Path:
    name = address.repository.partition("/")[2]
    return Path(source.path).parent / DOWNLOADS / f"{name}-{_digest(address)}"


def _digest(address: HubFiles) -> str:
    return hashlib.sha256(str(address).encode()).hexdigest()[:8]
