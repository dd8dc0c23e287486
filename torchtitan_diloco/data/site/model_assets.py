"""Fill ``model.hf_assets_path`` from ``model.hf_assets_repo``, and compare the folder with the record of that download."""

import os
from collections.abc import Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

import msgspec

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.tokenizer import VOCABULARY_FILES
from torchtitan_diloco.data.divided.index import File, is_inside
from torchtitan_diloco.data.hugging_face import Repository
from torchtitan_diloco.data.preparing.tokenizer_files import ASSETS
from torchtitan_diloco.data.site.download import UNFINISHED, Downloads, Report, has_size, hashes_in
from torchtitan_diloco.errors import Absent, UserError, writing_to
from torchtitan_diloco.store.migrations.corpora import clear_interrupted_download
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.units import first_names

SETTING = "model.hf_assets_repo"
PATH = "model.hf_assets_path"
_RECORD = ".origin.json"
_WEIGHTS = "model*.safetensors*"
_SMALL_BYTES = 64 << 20
"""Only `data prepare` hashes a larger file."""
_NAMED = 5  # files in one message
_REMEDY = f"give another {PATH} and run `data prepare`, or remove {SETTING} to use the folder as it is"


class _Origin(msgspec.Struct, frozen=True):
    """What the folder was filled from.

    Attributes:
        revision: As the file gave it; "" = the default branch.
        files: All assets and weights of the commit. A file has its hash once it has been here.
        is_finished: Whether the folder has been whole, so that a run may be using it.
    """

    format: Literal[1]
    repository: str
    revision: str
    commit: str
    files: list[File]
    is_finished: bool = False

    def is_named_by(self, address: str) -> bool:
        repository, _, revision = address.partition("@")
        is_commit = bool(revision) and self.commit.startswith(revision)
        is_same_revision = (revision or "main") == (self.revision or "main")
        return repository.lower() == self.repository.lower() and (is_commit or is_same_revision)


def require_same_assets(config: RunConfig, *, compares_files: bool = True) -> None:
    """Raise UserError if the folder holds another model than the file names, or if a new run's files have changed."""
    folder = Path(config.model.hf_assets_path)
    if not config.model.hf_assets_repo or (origin := _read_origin(folder)) is None:
        return
    if not origin.is_named_by(config.model.hf_assets_repo):
        raise UserError(
            f"{SETTING}: is {config.model.hf_assets_repo}, but {folder} was filled from {origin.repository}@"
            f"{origin.commit}; {_REMEDY}"
        )
    if compares_files and resumed_record(config) is None:
        _require_unchanged(folder, origin, _wanted(config, origin.files), _SMALL_BYTES)


def download_assets(config: RunConfig, report: Report) -> None:
    """Fetch the files that the folder lacks. It needs no connection if there are none. Raises UserError."""
    if not config.model.hf_assets_repo:
        return
    folder = Path(config.model.hf_assets_path)
    origin = _read_origin(folder)
    if origin is None and _looks_whole(config):
        if resumed_record(config) is None:
            _adopt(config, report)
        return
    if origin and origin.is_finished:
        require_same_assets(config, compares_files=False)
        wanted = _wanted(config, origin.files)
        if resumed_record(config) is None:
            _require_unchanged(folder, origin, wanted, None)
        if all((folder / file.name).exists() for file in wanted):
            return
    _fill(config, origin, report)


def _fill(config: RunConfig, earlier: _Origin | None, report: Report) -> None:
    folder = Path(config.model.hf_assets_path)
    is_resumed = earlier is not None and earlier.is_named_by(config.model.hf_assets_repo)
    origin = earlier if earlier and is_resumed else _ask_origin(_repository(config))
    with writing_to(folder, PATH):
        was_interrupted = clear_interrupted_download(folder / UNFINISHED)
        if earlier is None and not was_interrupted:
            _require_same_files(folder, origin, _wanted(config, origin.files), report)
    downloads = Downloads(_pinned(origin), folder, PATH, report)
    with downloads.locked():
        wanted = _wanted(config, origin.files)
        if earlier and not earlier.is_finished:
            if not is_resumed:  # the download of another model gives way, but not the user's own files
                for file in set(earlier.files).difference(downloads.lacking(earlier.files)):
                    (folder / file.name).unlink()
            _require_unchanged(folder, origin, wanted, None)
        _write_origin(folder, origin)
        absent = [file for file in wanted if not (folder / file.name).exists()]
        downloads.fetch(absent if origin.is_finished else downloads.lacking(wanted))
        _finish(folder, origin, wanted)


def _adopt(config: RunConfig, report: Report) -> None:
    """Record the origin of a folder that was filled in another way. An offline site may have only a copy."""
    folder = Path(config.model.hf_assets_path)
    try:
        origin = _ask_origin(replace(_repository(config), is_patient=False))
        wanted = _wanted(config, origin.files)
        _require_same_files(folder, origin, wanted, report)
    except Absent as error:
        report(f"warning: {folder} is used without a comparison with the Hub: {error}")
        return
    if os.access(folder, os.W_OK):
        # A further file of the tokenizer could change the ids of corpora that were made without it.
        files = [file for file in origin.files if _is_weights(file) or (folder / file.name).exists()]
        with writing_to(folder, PATH):
            _finish(folder, msgspec.structs.replace(origin, files=files), wanted)


def _require_same_files(folder: Path, origin: _Origin, wanted: Sequence[File], report: Report) -> None:
    """Compare the files in a folder without a record. Those for which the Hub lists no hash are small, and are fetched."""
    here = [file for file in wanted if (folder / file.name).exists()]
    if unhashed := [file for file in here if not file.sha256]:
        with TemporaryDirectory() as scratch:
            downloads = Downloads(_pinned(origin), Path(scratch), "TMPDIR", lambda message: None)
            with downloads.locked():
                downloads.fetch(unhashed)
            here = _with_hashes(Path(scratch), here)
    if here:
        report(f"comparing {folder} with {origin.repository}")
    _require_unchanged(folder, origin, here, None)
    listed = {file.name for file in origin.files}
    vocabularies = [name for name in VOCABULARY_FILES if (folder / name).exists()]
    if vocabularies and vocabularies[0] not in listed:
        raise UserError(f"{SETTING}: {origin.repository} lacks the {vocabularies[0]} of {folder}; {_REMEDY}")


def _require_unchanged(folder: Path, origin: _Origin, files: Sequence[File], most_bytes: int | None) -> None:
    """Compare the files that are here. One above ``most_bytes`` is not read, so only its size or a known hash tells."""
    hashes = hashes_in(folder)

    def differs(file: File) -> bool:
        path = folder / file.name
        if not has_size(path, file.bytes):
            return path.exists()
        if most_bytes is not None and file.bytes > most_bytes:
            return file.contradicts(File(file.name, file.bytes, hashes.known(path.stat())))
        return file.contradicts(File(file.name, *hashes.of([path], PATH)[0]))

    if changed := [file.name for file in files if differs(file)]:
        raise UserError(
            f"{SETTING}: {folder} has other contents in {first_names(changed, _NAMED)} than {origin.repository}@"
            f"{origin.commit}; delete those files and run `data prepare`, or remove {SETTING} to use the folder as it is"
        )


def _finish(folder: Path, origin: _Origin, wanted: Sequence[File]) -> None:
    hashed = {file.name: file for file in _with_hashes(folder, wanted)}
    files = [hashed.get(file.name, file) for file in origin.files]
    _write_origin(folder, msgspec.structs.replace(origin, files=files, is_finished=True))


def _with_hashes(folder: Path, files: Sequence[File]) -> list[File]:
    """Give each file without a hash that of its copy in the folder, if there is one."""
    names = [file.name for file in files if not file.sha256 and (folder / file.name).exists()]
    found = dict(zip(names, hashes_in(folder).of([folder / name for name in names], PATH), strict=True))
    return [File(file.name, *found[file.name]) if file.name in found else file for file in files]


def _repository(config: RunConfig) -> Repository:
    name, _, revision = config.model.hf_assets_repo.partition("@")
    return Repository("model", name, revision, SETTING)


def _pinned(origin: _Origin) -> Repository:
    return Repository("model", origin.repository, origin.commit, SETTING)


def _ask_origin(repository: Repository) -> _Origin:
    commit = repository.commit()
    listed = [File(*entry) for entry in replace(repository, revision=commit).files(recursive=False)]
    files = [
        file
        for file in listed
        if is_inside(file.name) and (file.name in (*ASSETS, hf_config.FILE) or _is_weights(file))
    ]
    if not any(file.name in VOCABULARY_FILES for file in files):
        raise UserError(f"{SETTING}: {repository.name} has no tokenizer.json; name a model that has one")
    return _Origin(1, repository.name, repository.revision, commit, files)


def _is_weights(file: File) -> bool:
    return fnmatchcase(file.name, _WEIGHTS)


def _wanted(config: RunConfig, files: Sequence[File]) -> list[File]:
    needs_weights = _needs_weights(config)
    return [file for file in files if needs_weights or not _is_weights(file)]


def _needs_weights(config: RunConfig) -> bool:
    folder = config.model.hf_assets_path
    is_start = os.path.abspath(config.checkpoint.initial_load_path or folder) == os.path.abspath(folder)
    return config.checkpoint.initial_load_in_hf and is_start and resumed_record(config) is None


def _looks_whole(config: RunConfig) -> bool:
    """Judge a folder without a record by the names of its files."""
    folder = Path(config.model.hf_assets_path)
    has_vocabulary = any((folder / name).exists() for name in VOCABULARY_FILES)
    lacks_weights = _needs_weights(config) and not any(folder.glob(_WEIGHTS))
    return has_vocabulary and not lacks_weights and not (folder / UNFINISHED).exists()


def _read_origin(folder: Path) -> _Origin | None:
    try:
        return msgspec.json.decode((folder / _RECORD).read_bytes(), type=_Origin)
    except (OSError, msgspec.DecodeError):
        return None


def _write_origin(folder: Path, origin: _Origin) -> None:
    write_whole(folder / _RECORD, [msgspec.json.encode(origin)])
