"""The files of a dataset on the Hugging Face Hub that a source selects. A site asks once, so a job needs no connection."""

import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.patterns import Patterns, alternatives
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data import selection
from torchtitan_diloco.data.divided.index import File, is_divided, is_inside
from torchtitan_diloco.data.hugging_face import Repository, is_masked
from torchtitan_diloco.data.site.progress import (
    download_folder,
    inputs_of_missing_parts,
    is_unprepared,
    listing_file,
)
from torchtitan_diloco.data.subsets import declared_subsets, overlap
from torchtitan_diloco.errors import Finding, UserError, writing_to
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

SETTING = "data.sources.prepare_from"
PATH = "data.sources.path"
_SUBSETS = ".subsets.json"
"""In a folder of downloads, the subsets that the dataset's card declares."""
_BY_PATTERN = (
    "leave the others out with exclude or a narrower address, or end the address with a pattern for the files' own "
    "names, such as **/*.*, to take all that it matches"
)


def pinned(files: HubFiles, setting: str) -> HubFiles:
    """Return the address with the commit that its revision has now. Raises UserError."""
    return files if files.is_pinned else replace(files, revision=repository_of(files, setting).commit())


def repository_of(files: HubFiles, setting: str = SETTING) -> Repository:
    return Repository("dataset", files.repository, files.revision, setting)


@dataclass(frozen=True, slots=True)
class Listing:
    """The files at the ``address`` of a ``source`` that it does not exclude, by name. The methods raise UserError."""

    source: DataSource
    address: HubFiles
    files: dict[str, File]

    @classmethod
    def stored(cls, source: DataSource, address: HubFiles) -> "Listing | None":
        """Return None if the site has yet to ask the Hub."""
        try:
            listed = msgspec.json.decode(listing_file(source, address).read_bytes(), type=list[File])
        except (OSError, msgspec.DecodeError):
            return None
        # Release 1.0.0 also stored the list of a gated dataset to which it had no access.
        return None if any(is_masked(file.sha256) for file in listed) else cls._of(source, address, listed)

    @classmethod
    def fetch(cls, source: DataSource, address: HubFiles) -> "Listing":
        """Ask the Hub, and store its answer."""
        repository = repository_of(address)
        selected = Patterns([address.selection])
        found = (File(*entry) for folder in address.folders for entry in repository.files(folder))
        listed = [
            file
            for file in found
            if selected.selects(file.name) and is_inside(file.name) and selection.is_visible(file.name)
        ]
        _require_matches(address, listed)
        listed.sort(key=lambda file: file.name)
        subsets = declared_subsets(repository.card())
        folder = download_folder(source, address)
        with writing_to(folder, PATH):
            folder.mkdir(parents=True, exist_ok=True)
            write_whole(folder / _SUBSETS, [msgspec.json.encode(subsets)])
            write_whole(listing_file(source, address), [msgspec.json.encode(listed)])
        return cls._of(source, address, listed)

    @classmethod
    def _of(cls, source: DataSource, address: HubFiles, listed: list[File]) -> "Listing":
        excluded = Patterns(source.exclude or ())
        matches = [excluded.selecting(file.name) for file in listed]
        used = {pattern for patterns in matches for pattern in patterns}
        for pattern in source.exclude or ():
            if pattern not in used:
                raise UserError(
                    f'data.sources.exclude: "{pattern}" matches no file of {address}; give its path in the dataset, '
                    f'such as "{listed[0].name}"'
                )
        kept = {file.name: file for file, patterns in zip(listed, matches, strict=True) if not patterns}
        return cls(source, address, kept)

    @property
    def folder(self) -> Path:
        return download_folder(self.source, self.address)

    @property
    def where(self) -> str:
        """The beginning of a message."""
        return f"{SETTING}: {self.address}"

    def texts(self) -> list[str]:
        """Return the names of the files with text, in the order in which a folder of them is read."""
        names = selection.listed_text(list(self.files), self.where, whole=self.source.format == "file")
        return sorted(names, key=lambda name: name.split("/"))

    def require_one_corpus(self, *, accepts_copies: bool) -> None:
        """Refuse files that seem not to belong together. Each alternative in braces is judged alone."""
        whole = self.source.format == "file"
        tokens = [] if whole else selection.token_files(self.files)
        if tokens and not self.source.has_parts:
            raise UserError(
                f"{self.where} has token files, such as {tokens[0]}; set divided = true, or download them and give "
                "their folder as path, or leave them out with exclude"
            )
        choices = Patterns(alternatives(self.address.selection))
        groups: dict[str, list[str]] = {}
        for name in tokens or self.texts():
            groups.setdefault(next(iter(choices.selecting(name)), ""), []).append(name)
        if skipped := selection.text_files(self.files, whole=whole)[1]:
            logger.warning("%s", selection.skipped_note(list(map(Path, skipped))))
        # A pattern that spells out the files' own names overrules the guesses about formats and splits.
        guessed = {name for name in self.files if not choices.selecting(name, by_own_name=True)}
        unfinished = list(filter(selection.is_unfinished, self.files))
        for names in groups.values():
            if not whole:
                self._require_no_overlap(names, accepts_copies=accepts_copies)
            try:
                selection.require_one_dataset(names, unfinished, self.where, _BY_PATTERN, whole=whole)
            except UserError as error:
                if guessed.intersection(names):
                    raise
                logger.warning("taking the files as the pattern names them: %s", Finding.of(error).message)

    def _require_no_overlap(self, names: list[str], *, accepts_copies: bool) -> None:
        subsets: dict[str, list[str]] = {}
        with suppress(OSError, msgspec.DecodeError):  # release 1.0.0 did not store them
            subsets = msgspec.json.decode((self.folder / _SUBSETS).read_bytes(), type=dict[str, list[str]])
        if (found := overlap(names, subsets)) is None:
            return
        if not accepts_copies:
            raise selection.CopiedFiles(
                f"{self.where}: {found}, or, if they have no text in common, list their folders in braces, as in "
                "{a,b}"
            )
        logger.warning("%s: %s", self.where, found.message)


def _require_matches(address: HubFiles, listed: list[File]) -> None:
    """Raise UserError if the selection, or one alternative in its braces, has no file."""
    wanted = alternatives(address.selection)
    choices = Patterns(wanted)
    used = {pattern for file in listed for pattern in choices.selecting(file.name)}
    if listed and not used:  # the braces belong to the files' names
        return
    for pattern in (pattern for pattern in wanted if pattern not in used):
        raise UserError(
            f"{SETTING}: {replace(address, selection=pattern)} selects no file; correct the folder or the pattern at its end"
        )


def lacks_downloads(source: DataSource) -> bool:
    """Return whether the source is unprepared, and a file that it needs from the Hub is not here. Raises UserError."""
    address = HubFiles.parse(source.prepare_from)
    if not (address and is_unprepared(source)):
        return False
    listing = Listing.stored(source, address)
    if listing is None or (source.has_parts and not is_divided(source.path)):
        return True
    indexed = inputs_of_missing_parts(source) if source.has_parts else []
    names = [name for file in indexed for name in file.names] or listing.texts()
    folder = listing.folder
    return not all((folder / name).exists() for name in names)
