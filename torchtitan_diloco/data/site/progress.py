"""Tell from the names of files what a site has yet to download and to prepare. Any command can afford that."""

import hashlib
import os
from pathlib import Path

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.index import File, is_divided, load_division, part_folder
from torchtitan_diloco.data.manifest import FILE_NAME
from torchtitan_diloco.errors import UserError

DOWNLOADS = "downloads"
"""The folder beside the corpora that holds their downloaded inputs."""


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


def lacks_downloads(source: DataSource) -> bool:
    """Return whether the source is unprepared, and its download has not begun or not reached this share."""
    if not (HubFiles.parse(source.prepare_from) and is_unprepared(source)):
        return False
    folder = Path(input_of(source))
    if not is_divided(source.path):
        return not folder.exists()
    return not all((folder / file.name).exists() for file in inputs_of_missing_parts(source))


def inputs_of_missing_parts(source: DataSource) -> list[File]:
    """Return the files of the share's parts that have no folder yet. Raises UserError without an index."""
    division = load_division(source.path)
    held = division.held(source.share)
    missing = [number for number in held if not part_folder(source.path, number).exists()]
    return [file for number in missing for file in division.parts[number]]


def input_of(source: DataSource) -> str:
    """Return the place of a source's input on this machine. Each address on the Hub has a folder of its own."""
    files = HubFiles.parse(source.prepare_from)
    if files is None:
        return source.prepare_from
    digest = hashlib.sha256(str(files).encode()).hexdigest()[:8]
    name = f"{files.repository.partition('/')[2]}-{digest}"
    return str(Path(source.path).parent / DOWNLOADS / name)
