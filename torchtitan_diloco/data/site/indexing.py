"""Write the index of a divided source, and keep it true to the source's table and input.

Until a job has opened the corpus, `data prepare` renews the index after a file was excluded or repaired.
"""

import logging
from collections.abc import Callable
from pathlib import Path

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.changes import Changes, changes_of
from torchtitan_diloco.data.divided.index import Division, TooFewFiles, is_divided, load_division, part_folder
from torchtitan_diloco.data.divided.parts import NAMED
from torchtitan_diloco.data.divided.renewal import renew, undo_interrupted_renewal
from torchtitan_diloco.data.input_hashes import InputHashes
from torchtitan_diloco.data.preparing.sources import Choice
from torchtitan_diloco.data.site.listing import PATH, SETTING
from torchtitan_diloco.data.site.origin import Origin, is_unused, record_origin, recorded_origin
from torchtitan_diloco.errors import UserError, writing_to
from torchtitan_diloco.util.files import exclusive
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)

QUICK_BYTES = 1 << 30
"""What a check may hash while GPUs or a user wait, if a change could only cause a warning."""


def local_choice(source: DataSource) -> Choice:
    """Return the selection of a source whose input is on this machine."""
    hashes = InputHashes.of_corpus(Path(source.path), is_shared=source.has_parts)
    return Choice(exclude=tuple(source.exclude or ()), hashes=hashes)


def has_local_index(source: DataSource) -> bool:
    return bool(source.prepare_from) and is_divided(source.path) and not HubFiles.parse(source.prepare_from)


def input_changes(source: DataSource, most_bytes: int | None) -> Changes:
    """Compare a source that `has_local_index` with its input. See `changes_of`."""
    whole = source.format == "file"
    return changes_of(
        source.prepare_from, Path(source.path), local_choice(source), whole=whole, most_bytes=most_bytes
    )


def check_divided_input(source: DataSource, *, is_new_run: bool) -> None:
    """Warn of new and changed files in a divided source's input, or raise UserError if it is not too late to divide again."""
    if not has_local_index(source):
        return
    changes = input_changes(source, None if is_new_run else QUICK_BYTES)
    if not changes.names:
        return
    problem = (
        f"{SETTING}: {source.prepare_from} has new or changed files ({first_names(changes.names, NAMED)}), which the "
        f"divided corpus {source.path} lacks"
    )
    # An index from elsewhere may leave files out on purpose.
    if is_new_run and (changes.outdated or recorded_origin(source)):
        raise UserError(
            f"{problem}; give the source another path at every site, or restore the earlier files"
        )
    logger.warning("%s; to train on them, make them a source of their own", problem)


def is_outdated(source: DataSource) -> bool:
    """Return whether the table or a repaired file asks for another index, and a renewal would lose nothing for good."""
    origin = recorded_origin(source)
    if not (origin and source.has_parts and is_divided(source.path) and is_unused(source)):
        return False
    wanted = Origin.of(source)
    numbers = range(len(load_division(source.path).parts))
    are_made = [part_folder(source.path, number).exists() for number in numbers]
    if origin.input != wanted.input and any(are_made):
        return False  # a mistyped address, or another run's file with the same path, must not discard parts
    if not has_local_index(source):
        return origin != wanted
    if origin != wanted:
        # Files that were deleted after their preparation could not be prepared again.
        return all(map(local_choice(source).excludes, input_changes(source, 0).absent))
    if all(are_made):
        return False
    changes = input_changes(source, None)
    return bool(changes.replaced) and not (changes.outdated or changes.added or changes.absent)


def ensure_index(
    source: DataSource, write_index: Callable[[Path], Division], *, renews: Callable[[], bool]
) -> None:
    """Write the index into the source's path, unless it has one that ``renews`` leaves in place. Raises UserError."""
    output = Path(source.path)
    with writing_to(output.parent, PATH):
        output.parent.mkdir(parents=True, exist_ok=True)
    with exclusive(output):
        undo_interrupted_renewal(output)
        try:
            if not is_divided(output):
                write_index(output)
            elif renews():
                logger.warning(
                    "dividing %s again, because its files have changed; do so at every site", output
                )
                renew(output, write_index)
            else:
                return
        except TooFewFiles as error:
            raise UserError(f"{source.path}: {error}, without divided = true") from error
        record_origin(source)
