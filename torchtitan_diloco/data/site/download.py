"""Bring files of a repository on the Hugging Face Hub into a folder, where each appears only once it is whole and sound."""

import json
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.pool import ThreadPool
from pathlib import Path

from torchtitan_diloco.data.divided.index import File
from torchtitan_diloco.data.hugging_face import Repository, ask
from torchtitan_diloco.data.input_hashes import InputHashes, read_hashes
from torchtitan_diloco.data.manifest import sha256_file
from torchtitan_diloco.errors import Absent, UserError, writing_to
from torchtitan_diloco.util.files import Lines, exclusive, is_held, process_name
from torchtitan_diloco.util.units import size

STREAMS = 4
"""Files that are downloaded at a time."""
UNFINISHED = ".unfinished-download"
"""The folder of the transfers that are under way."""
_LOCKED = "download"
_HASHES = ".hashes.jsonl"
_RECEIVED = ".received.jsonl"
"""The name and the hash, at its download, of each file for which the Hub lists no hash."""

Report = Callable[[str], None]


class Contradicted(Absent):
    """A download differs from the Hub's list of files."""


def hashes_in(folder: Path) -> InputHashes:
    """Return the cache of the hashes in a folder of downloads."""
    return InputHashes(folder / _HASHES)


class Downloads:
    """The files of one commit in a ``folder``, which the ``setting`` places. The methods raise UserError."""

    def __init__(self, repository: Repository, folder: Path, setting: str, report: Report) -> None:
        self._repository = repository
        self._folder = folder
        self._setting = setting
        self._report = report
        self._hashes = hashes_in(folder)
        self._staging = folder / UNFINISHED / process_name()

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the folder's lock, and remove the partial files of this process and of killed ones. `fetch` needs that."""
        with writing_to(self._folder, self._setting):
            self._folder.mkdir(parents=True, exist_ok=True)
            # The folder above a model's may be read-only.
            with exclusive(self._folder / _LOCKED) as is_locked:
                partial_files = self._staging.parent if is_locked else self._staging
                shutil.rmtree(partial_files, ignore_errors=True)
                try:
                    yield
                finally:
                    shutil.rmtree(partial_files, ignore_errors=True)

    def is_busy(self) -> bool:
        """Return whether `locked` would have to wait."""
        return is_held(self._folder / _LOCKED)

    def lacking(self, wanted: Sequence[File]) -> list[File]:
        """Return the files that are absent, or differ from what the Hub has sent."""
        here = [file for file in wanted if has_size(self._folder / file.name, file.bytes)]
        hashes = self._hashes.of([self._folder / file.name for file in here], self._setting)
        received = read_hashes(self._folder / _RECEIVED)
        sound = {
            file.name
            for file, (_, sha256) in zip(here, hashes, strict=True)
            if sha256 == (file.sha256 or received.get(file.name, sha256))
        }
        return [file for file in wanted if file.name not in sound]

    def fetch(self, missing: Sequence[File], check_first: Callable[[Path], None] | None = None) -> None:
        """Download files. ``check_first`` receives the first one before the others begin."""
        if not missing:
            return
        self._report(
            f"downloading {len(missing)} file(s) of {size(sum(file.bytes for file in missing))} to {self._folder}"
        )
        for count, file in enumerate(self._transfers(missing, check_first), 1):
            self._report(f"downloaded {file.name} ({count} of {len(missing)})")

    def _transfers(
        self, missing: Sequence[File], check_first: Callable[[Path], None] | None
    ) -> Iterator[File]:
        """Yield each file that has arrived. After an error, no transfer begins, and those under way end first."""
        if check_first:
            first, *missing = missing
            self._download(first)
            yield first
            check_first(self._folder / first.name)
        is_stopping = threading.Event()

        def transfer(file: File) -> File | Exception | None:
            if is_stopping.is_set():
                return None
            try:
                self._download(file)
            except (UserError, OSError) as error:
                is_stopping.set()
                return error
            return file

        errors = []
        try:
            with ThreadPool(STREAMS) as pool:  # its threads do not delay an interrupt
                for outcome in pool.imap_unordered(transfer, missing):
                    if isinstance(outcome, Exception):
                        errors.append(outcome)
                    elif outcome is not None:
                        yield outcome
        finally:
            is_stopping.set()
        if errors:
            raise errors[0]

    def _download(self, file: File) -> None:
        from huggingface_hub import hf_hub_download

        repository = self._repository
        ask(
            repository.setting,
            f"{file.name} of {repository.name}",
            lambda: hf_hub_download(
                repository.name,
                file.name,
                repo_type=repository.kind,
                revision=repository.revision,
                local_dir=self._staging,
            ),
            is_patient=repository.is_patient,
        )
        staged = self._staging / file.name
        sha256 = sha256_file(staged)
        if file.contradicts(File(file.name, staged.stat().st_size, sha256)):
            staged.unlink()
            raise Contradicted(
                f"{repository.setting}: the download of {file.name} differs from the Hub's list; repeat the command, "
                "and check any proxy or mirror on the way"
            )
        if not file.sha256:
            with Lines(self._folder / _RECEIVED) as lines:
                lines.write(json.dumps([file.name, sha256]) + "\n")
        target = self._folder / file.name
        target.parent.mkdir(parents=True, exist_ok=True)
        staged.replace(target)
        self._hashes.add(target, sha256)


def has_size(path: Path, expected: int) -> bool:
    try:
        return path.stat().st_size == expected
    except OSError:
        return False
