"""Download what a site needs from the Hugging Face Hub: its own files of a dataset, and a model's assets."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path

import msgspec

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.tokenizer import VOCABULARY_FILES
from torchtitan_diloco.data.divided.index import File, is_inside
from torchtitan_diloco.data.manifest import sha256_file
from torchtitan_diloco.data.preparing.tokenizer_files import ASSETS
from torchtitan_diloco.data.selection import is_visible
from torchtitan_diloco.errors import Absent, UserError, unwritable
from torchtitan_diloco.util.files import write_whole
from torchtitan_diloco.util.units import size

SETTING = "data.sources.prepare_from"
STREAMS = 4
"""Files that are downloaded at a time."""
_LISTING = ".files.json"
"""In a folder of downloads, all the files that its address selects. With it, a job needs no connection."""
_UNFINISHED = ".unfinished-download"
_WEIGHTS = "model*.safetensors*"

Report = Callable[[str], None]


def pinned(files: HubFiles, setting: str) -> HubFiles:
    """Return the address with the commit that its revision has now. Raises UserError."""
    if files.is_pinned:
        return files
    from huggingface_hub import HfApi

    with _asking_hub(setting, str(files)):
        commit = HfApi().dataset_info(files.repository, revision=files.revision or None).sha
    return replace(files, revision=str(commit))


def listed_files(files: HubFiles, setting: str) -> list[File]:
    """Ask the Hub for the selected files, in the order of their names. Raises UserError if there are none."""
    from huggingface_hub import HfApi
    from huggingface_hub.hf_api import RepoFile

    with _asking_hub(setting, str(files)):
        tree = HfApi().list_repo_tree(
            files.repository,
            files.folder or None,
            recursive=True,
            revision=files.revision,
            repo_type="dataset",
        )
        entries = [entry for entry in tree if isinstance(entry, RepoFile) and files.selects(entry.path)]
    found = [File(entry.path, entry.size, entry.lfs.sha256 if entry.lfs else "") for entry in entries]
    found = [file for file in found if is_inside(file.name) and is_visible(file.name)]
    if not found:
        raise UserError(f"{setting}: {files} selects no file; correct the folder or the pattern at its end")
    return sorted(found, key=lambda file: file.name)


def stored_listing(files: HubFiles, folder: Path) -> list[File]:
    """Like `listed_files`, but ask only once for this folder of downloads."""
    listing = folder / _LISTING
    try:
        return msgspec.json.decode(listing.read_bytes(), type=list[File])
    except (OSError, msgspec.DecodeError):  # it is absent or damaged, so ask again
        listed = listed_files(files, SETTING)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        write_whole(listing, [msgspec.json.encode(listed)])
    except OSError as error:
        raise unwritable(folder, error) from None
    return listed


def download_files(files: HubFiles, wanted: Sequence[File], folder: Path, report: Report) -> None:
    """Download those of the ``wanted`` files that the folder lacks. Raises UserError."""
    missing = [file for file in wanted if not _has_size(folder / file.name, file.bytes)]
    if not missing:
        return
    report(f"downloading {len(missing)} file(s) of {size(sum(file.bytes for file in missing))} to {folder}")
    with ThreadPool(STREAMS) as pool:  # its threads do not delay an interrupt
        downloaded = pool.imap_unordered(partial(_download_file, files, folder), missing)
        for count, name in enumerate(downloaded, 1):
            report(f"downloaded {name} ({count} of {len(missing)})")


def _has_size(path: Path, expected: int) -> bool:
    return path.is_file() and path.stat().st_size == expected


def _download_file(files: HubFiles, folder: Path, file: File) -> str:
    """A file gets its name only after its check, so the size of a file tells that it is sound."""
    from huggingface_hub import hf_hub_download

    staging = folder / _UNFINISHED
    with _asking_hub(SETTING, f"{file.name} of {files.repository}"):
        hf_hub_download(
            files.repository, file.name, repo_type="dataset", revision=files.revision, local_dir=staging
        )
    staged = staging / file.name
    if not _has_size(staged, file.bytes) or (file.sha256 and sha256_file(staged) != file.sha256):
        staged.unlink()
        raise Absent(
            f"{SETTING}: the download of {file.name} differs from the Hub's list; repeat the command"
        )
    (folder / file.name).parent.mkdir(parents=True, exist_ok=True)
    staged.replace(folder / file.name)
    return file.name


def download_assets(config: RunConfig, report: Report) -> None:
    """Fill ``model.hf_assets_path`` from ``model.hf_assets_repo``, unless it has all that is needed. Raises UserError."""
    repository, _, revision = config.model.hf_assets_repo.partition("@")
    folder = Path(config.model.hf_assets_path)
    if not repository:
        return
    patterns = [*ASSETS, hf_config.FILE]
    is_whole = any((folder / name).exists() for name in VOCABULARY_FILES)
    if config.checkpoint.initial_load_in_hf and _starts_from(config, folder):
        patterns.append(_WEIGHTS)
        is_whole = is_whole and any(folder.glob(_WEIGHTS))
    unfinished = folder / _UNFINISHED
    if is_whole and not unfinished.exists():
        return
    from huggingface_hub import HfApi, snapshot_download

    report(f"downloading {repository} to {folder}")
    with _asking_hub("model.hf_assets_repo", repository):
        # Without a connection, `snapshot_download` would accept whatever the folder holds.
        commit = HfApi().model_info(repository, revision=revision or None).sha
        folder.mkdir(parents=True, exist_ok=True)
        unfinished.touch()
        snapshot_download(repository, revision=commit, allow_patterns=patterns, local_dir=folder)
        unfinished.unlink(missing_ok=True)


def _starts_from(config: RunConfig, folder: Path) -> bool:
    weights = config.checkpoint.initial_load_path or folder
    return os.path.abspath(weights) == os.path.abspath(folder) and resumed_record(config) is None


@contextmanager
def _asking_hub(setting: str, subject: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the exception classes depend on the hub client's HTTP library
        reason = " ".join(str(error).split())[:400]
        raise Absent(
            f"{setting}: cannot fetch {subject} from the Hugging Face Hub ({reason}); check the name, and repeat the "
            "command on a machine that reaches the Hub, such as a login node. A gated repository needs `hf auth login`"
        ) from error
