"""Prepares a corpus: documents -> tokens -> packed rows -> a folder that appears complete or not at all.

The result depends on the documents, the tokenizer and seq_len only, so every island can prepare its own copy:
equal input gives an equal ``Manifest.digest`` on any machine.
"""

import errno
import logging
import os
import shutil
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import BrokenExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import get_args

from torchtitan_diloco import assets
from torchtitan_diloco.config.schema.diloco import Bos, InputFormat
from torchtitan_diloco.config.tokenizer import WITHOUT_BOS, tokenizer_sha256
from torchtitan_diloco.data.file_progress import FileProgress
from torchtitan_diloco.data.input_hashes import InputHashes
from torchtitan_diloco.data.manifest import (
    FILE_NAME,
    FORMAT_VERSION,
    Counts,
    FileRecord,
    Manifest,
    TokenizerRecord,
    holds_corpus_files,
    is_manifest,
    load_manifest,
    sha256_file,
    verify,
    verify_sizes,
)
from torchtitan_diloco.data.preparing.chunks import (
    CHUNK_BYTES,
    Chunk,
    Group,
    GroupReader,
    Survey,
    group_small,
    survey,
)
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.formats import Format, is_code
from torchtitan_diloco.data.preparing.options import Options, as_flags
from torchtitan_diloco.data.preparing.packing import Packer, Tokens
from torchtitan_diloco.data.preparing.parsers import BadRows
from torchtitan_diloco.data.preparing.parts import Parts, Recipe
from torchtitan_diloco.data.preparing.sources import (
    EVERY_FILE,
    Choice,
    SettingNames,
    Sources,
    is_saved_dataset,
)
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import locate_tokenizer
from torchtitan_diloco.data.preparing.writer import (
    MAX_SEQ_LEN,
    Assembly,
    CorpusWriter,
    claim_output,
    rows_per_block,
)
from torchtitan_diloco.data.selection import BY_PATTERN, CopiedFiles, repeats, skipped_note
from torchtitan_diloco.data.stamp import mark_verified, open_corpus, source_stamp, verify_once
from torchtitan_diloco.data.subsets import overlap
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import UserError, os_reason
from torchtitan_diloco.util.files import appearing_folder, exclusive, publish, remove_leftovers, write_whole
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)

__all__ = ["Manifest", "Progress", "SettingNames", "load_manifest", "prepare", "verify"]

BATCH_CHARACTERS = 1 << 20
_FEW_CHUNKS = 4
_NAMED = 5  # files in one message
_SETTINGS = "settings.txt"
_WITHOUT_BOS = " without BOS"
_WHOLE_CODE = ", with code kept whole"
"""Ends the settings of an unfinished corpus that has the format "whole-code"."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Progress:
    """Progress of a preparation, in bytes of the source files as stored."""

    bytes_read: int
    bytes_total: int
    documents: int
    sequences: int


@dataclass(frozen=True, kw_only=True, slots=True)
class _Job:
    """A validated request, which determines the contents of the corpus."""

    sources: Sources
    options: Options
    settings: SettingNames
    progress: Callable[[Progress], None] | None = field(default=None)
    jobs: int | None = None
    report: Callable[[str], None]
    bad_rows: BadRows
    refuses_copies: bool
    has_checked_names: bool

    def files(self) -> list[Chunk]:
        """Return each input file as one chunk."""
        sources = self.sources
        return [
            Chunk(path, None, one.bytes) for path, one in zip(sources.paths, sources.records, strict=True)
        ]

    @property
    def opener(self) -> partial[DocumentReader]:
        sources = self.sources
        return partial(
            DocumentReader,
            text_key=sources.text_key,
            setting=sources.setting,
            input_format=sources.input_format,
        )


def prepare(
    inputs: Sequence[str | Path],
    tokenizer_dir: str | Path,
    seq_len: int,
    output: str | Path,
    *,
    text_key: str = "text",
    progress: Callable[[Progress], None] | None = None,
    settings: SettingNames | None = None,
    jobs: int | None = None,
    input_format: Format | None = None,
    report: Callable[[str], None] = logger.info,
    max_bad_rows: int = 0,
    bos: Bos = "always",
    choice: Choice = EVERY_FILE,
    check_inputs: Callable[[Sequence[FileRecord]], None] = lambda records: None,
    accepts_copies: bool = False,
) -> Manifest:
    """Tokenises and packs `inputs` into the folder `output`, in memory that does not grow with the number of documents.

    Args:
        inputs: files (see DocumentReader), folders, glob patterns, ``hf:DATASET`` or ``bundled:NAME``, in order.
            With none, the other arguments are only compared with the corpus that `output` holds.
        tokenizer_dir: folder, file or Hub name of a Hugging Face tokenizer, or ``bundled:NAME``.
        seq_len: inputs per sequence; rows hold one token more (see packing).
        output: folder to make. Nothing is done if it was already made from the same files and arguments. If another
            process is making it, the call waits.
        input_format: overrides format detection for all files; None = see `default_format`.
        report: receives messages about detected formats and skipped records.
        max_bad_rows: malformed rows to skip and report, in all files together.
        bos: see ``data.sources.bos``.
        choice: narrows the inputs.
        check_inputs: receives the inputs' sizes and hashes before anything is tokenised, and may raise.
        accepts_copies: only warn if much of a folder's text is there twice, as is done for patterns and named files.
        progress: called periodically.
        settings: names of the arguments in messages.
        jobs: processes that tokenise; None = as many as there are cores. Their output survives a kill or an
            error, and is taken up again by the next call.

    Raises:
        UserError: an input, the tokenizer or the output cannot be used, the disk is full, or `output` holds
        something else.
    """
    settings = settings or SettingNames()
    if jobs is not None and jobs < 1:
        raise UserError(f"--jobs: must be at least 1, not {jobs}; leave it out for one per core")
    if max_bad_rows < 0:
        raise UserError(f"--max-bad-rows: must be at least 0, not {max_bad_rows}")
    if not 1 <= seq_len <= MAX_SEQ_LEN:
        raise UserError(f"{settings.seq_len}: must be at least 1 and at most {MAX_SEQ_LEN}, not {seq_len}")
    if input_format not in (None, "whole-code", *get_args(InputFormat)):
        raise UserError(f"--format: must be one of {', '.join(get_args(InputFormat))}, not {input_format!r}")
    if (located := locate_tokenizer(tokenizer_dir, settings.tokenizer)) != str(tokenizer_dir):
        report(f'to train with this tokenizer, set model.hf_assets_path = "{located}"')
        tokenizer_dir = located
    target = Path(output)
    options = Options(
        tokenizer_dir=str(tokenizer_dir),
        seq_len=seq_len,
        text_key=text_key,
        input_format=input_format,
        bos=bos,
    )
    is_new = not os.path.exists(target / FILE_NAME)
    if not (inputs or is_new):
        return _with_options(target, options, settings)
    _require_apart(inputs, target, settings)
    # A missing tokenizer must show before the inputs are hashed, which can take hours.
    tokenizer_sha256(assets.resolve(tokenizer_dir), setting=settings.tokenizer)
    choice = replace(choice, hashes=choice.hashes or InputHashes.of_corpus(target))
    sources = Sources.find(inputs, text_key, settings.input, input_format or "auto", choice, checked=is_new)
    for warning in choice.idle_warnings():
        report(f"warning: {warning}")
    are_folders = all(map(os.path.isdir, inputs)) and len(set(inputs)) == len(inputs)
    job = _Job(
        sources=replace(sources, input_format=input_format or default_format(target, sources.paths)),
        options=options,
        settings=settings,
        progress=progress,
        jobs=jobs,
        report=report,
        bad_rows=BadRows(settings.input, max_bad_rows, report),
        refuses_copies=are_folders and not accepts_copies,
        has_checked_names=choice.names is not None,
    )
    check_inputs(job.sources.records)
    try:
        # Created first, so that it does not cover an input that changes during tokenisation.
        stamp = source_stamp(target, assets.resolve(inputs[0]), job.sources.paths)
        manifest = _create(target, job)
        stamp.write({"sha256": [record.sha256 for record in manifest.sources]})
        open_corpus(target, setting=settings.output)  # stores the layout
    except OSError as error:
        raise UserError(_output_problem(error, target, settings.output) + _kept(target)) from error
    except (MemoryError, BrokenExecutor) as error:
        raise UserError(
            f"{settings.input}: a tokenizer process ran out of memory or was killed; lower --jobs, split very long "
            f"records, or use a compute node{_kept(target)}"
        ) from error
    except UserError as error:
        raise type(error)(f"{error}{_kept(target)}") from error
    return manifest


def default_format(target: Path, files: Iterable[Path]) -> Format:
    """Return the format for files of which the user names none. A finished or unfinished corpus keeps its documents."""
    if not any(map(is_code, files)):
        return "auto"
    with suppress(UserError):
        return "auto" if load_manifest(target).input_format == "auto" else "whole-code"
    with suppress(OSError):
        unfinished = (_work_folder(target) / _SETTINGS).read_text(errors="replace")
        return "whole-code" if unfinished.endswith(_WHOLE_CODE) else "auto"
    return "whole-code"


def began_with_bos(target: Path) -> bool:
    """Return whether an unfinished corpus keeps the BOS token."""
    try:
        return _WITHOUT_BOS not in (_work_folder(target) / _SETTINGS).read_text(errors="replace")
    except OSError:
        return False


def _work_folder(target: Path) -> Path:
    return target.parent / f".{target.name}.parts"


def _kept(target: Path) -> str:
    work = _work_folder(target)
    return f". The finished parts in {work} will be reused" if os.path.isdir(work) else ""


def _require_same_settings(work: Path, job: _Job, tokenizer: CorpusTokenizer) -> None:
    """Note the settings of an attempt. Raise UserError if other ones would discard what an earlier attempt has packed."""
    file = work / _SETTINGS
    settings = f"sequence length {job.options.seq_len} and the tokenizer with hash {tokenizer.sha256[:12]}"
    settings += _WITHOUT_BOS * tokenizer.omits_bos
    settings += _WHOLE_CODE * (job.sources.input_format == "whole-code")
    has_packed = any(journal.stat().st_size for journal in work.glob("packed-*.jsonl"))
    if has_packed and file.exists() and (earlier := file.read_text(errors="replace")) != settings:
        raise UserError(
            f"{job.settings.output}: the unfinished corpus has {earlier}, but this command gives {settings}; "
            f"delete {work} to start over, or repeat the earlier command"
        )
    work.mkdir(exist_ok=True)
    write_whole(file, [settings.encode()])


def _create(target: Path, job: _Job) -> Manifest:
    """Create the corpus, or check the existing one. Either way it is stamped as verified."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with exclusive(target) as locked:
        if not is_free(target):
            return _existing(target, job)
        work = _work_folder(target)
        _check_copies(job)
        found = _survey(job)
        groups = group_small(found.chunks, CHUNK_BYTES)
        tokenizer = job.options.tokenizer(job.settings.tokenizer)
        try:
            if locked and _is_large(job, groups):
                _require_same_settings(work, job, tokenizer)
                remove_leftovers(target)
                folder = claim_output(work)
                manifest = _fill(folder, job, tokenizer, groups, work)
                publish(folder, target)
            else:  # without locks, only the parts are shared with other attempts
                with appearing_folder(target, clean=locked) as folder:
                    manifest = _fill(folder, job, tokenizer, groups, work)
        except OSError as error:
            if locked or error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            return _existing(target, job)  # without locks, another process was faster
        shutil.rmtree(work, ignore_errors=True)
        _report_documents(job, found, manifest)
        mark_verified(target, manifest)
        return manifest


def _require_apart(inputs: Sequence[str | Path], target: Path, settings: SettingNames) -> None:
    """Raise UserError if the output is or contains an input, so that no later error advises removing it."""
    output = target.resolve()
    for given in inputs:
        path = assets.resolve(given).resolve()
        if path == output:
            raise UserError(f"{settings.output}: {target} is the input itself; give another folder")
        if path in output.parents and path.is_dir() and not is_saved_dataset(path):
            raise UserError(f"{settings.output}: {target} lies inside the input {given}; give another folder")
        if output in path.parents:
            raise UserError(f"{settings.output}: the input {given} lies inside {target}; give another folder")


def is_free(target: Path) -> bool:
    """Whether a folder can be put at `target`: nothing is there, or an empty folder."""
    return not target.exists() or (target.is_dir() and not any(target.iterdir()))


def _existing(target: Path, job: _Job) -> Manifest:
    if not holds_corpus_files(target) and not is_manifest(target / FILE_NAME):
        what = "holds something other than a prepared corpus" if target.is_dir() else "is a file"
        raise UserError(f"{job.settings.output}: {target} {what}; give another folder")
    verify_sizes(target, setting=job.settings.output)
    found = _with_options(target, job.options, job.settings)
    if found.sources != job.sources.records:
        raise UserError(
            f"{job.settings.output}: {target} holds another corpus, from other input; remove it or give another folder"
        )
    verify_once(target, setting=job.settings.output)
    job.report(f"{target} is up to date")
    return found


def _with_options(target: Path, options: Options, settings: SettingNames) -> Manifest:
    """Return the manifest of a corpus. Raises UserError if it was prepared with other options."""
    manifest = load_manifest(target, setting=settings.output)
    if differences := options.differences(manifest, settings.tokenizer):
        raise UserError(
            f"{settings.output}: {target} holds another corpus, which was prepared {as_flags(differences)}; "
            "remove it or give another folder"
        )
    return manifest


def _output_problem(error: OSError, target: Path, setting: str) -> str:
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return f"{setting}: not enough space to write {target} ({error.strerror}); free some space or give a folder elsewhere"
    return f"{setting}: cannot write {target}: {os_reason(error)} ({error.filename})"


def _check_copies(job: _Job) -> None:
    records = job.sources.records
    whole = job.sources.input_format == "file"
    subsets = None if whole or job.has_checked_names else overlap([record.name for record in records])
    if (found := repeats(records, whole=whole) or subsets) is None:
        return
    if found.severity == "error" and job.refuses_copies:
        remedy = f"{found.remedy if found is subsets else 'remove the copies'}, or {BY_PATTERN}"
        if job.has_checked_names:  # a deleted download would only be fetched again
            remedy = "leave the copies out with exclude"
        raise CopiedFiles(f"{job.settings.input}: {found.message}; {remedy}")
    job.report(f"warning: {found}")


def _survey(job: _Job) -> Survey:
    """Look at the start of each file, and report what will be read. Raises UserError."""

    def opener(path: Path) -> DocumentReader:
        uncounted = BadRows(job.settings.input, job.bad_rows.limit)  # tokenizing meets these rows again
        return job.opener(path, on_bad=partial(uncounted.add, path))

    found = survey(job.files(), opener, CHUNK_BYTES)
    job.report("reading " + ", ".join(f"{count} file(s) as {name}" for name, count in found.formats.items()))
    if job.sources.skipped:
        job.report(skipped_note(job.sources.skipped))
    for path in () if "file" in found.formats else found.empty:
        job.report(f"warning: {path} holds no documents")
    return found


def _report_documents(job: _Job, found: Survey, manifest: Manifest) -> None:
    is_text = all(name.startswith("text") for name in found.formats)
    if is_text and manifest.counts.documents == len(job.sources.paths):
        job.report("each file is one document; for one document per line, give --format lines")
    elif job.sources.input_format != "text" and "text" in found.formats:
        job.report("each blank line has ended a document; to keep each file whole, give --format file")


def _is_large(job: _Job, groups: Sequence[Group]) -> bool:
    """Return whether the input is worth resumable parts."""
    return len(groups) > 1 and job.sources.size > CHUNK_BYTES


def _workers(job: _Job, groups: Sequence[Group]) -> int:
    """Return the number of worker processes. For a few chunks, the tokenizer's threads finish before those would pay."""
    if job.jobs is None and job.sources.size < _FEW_CHUNKS * CHUNK_BYTES:
        return 0
    return min(job.jobs or len(os.sched_getaffinity(0)), len(groups))


def _documents(job: _Job, tokenizer: CorpusTokenizer) -> Iterator[tuple[int, list[Tokens]]]:
    """Yield (input bytes processed, documents) in order, without workers."""
    paths = job.sources.paths
    reader = GroupReader(job.files(), job.opener, lambda index, *row: job.bad_rows.add(paths[index], *row))
    for batch in tokenizer.encoder().batches(reader.pieces(), BATCH_CHARACTERS):
        yield reader.bytes_read, batch
    yield job.sources.size, []
    _report_skipped(job, reader.skipped)


def _parts(job: _Job, tokenizer: CorpusTokenizer, groups: Sequence[Group], work: Path) -> Parts:
    recipe = Recipe(
        tokenizer=tokenizer.to_json(),
        splits_special_tokens=tokenizer.splits_special_tokens,
        prefix=tokenizer.prefix,
        suffix=tokenizer.suffix,
        dtype=str(tokenizer.dtype),
        text_key=job.sources.text_key,
        setting=job.settings.input,
        input_format=job.sources.input_format,
    )
    hashes = [record.sha256 for record in job.sources.records]
    by_path = dict(zip(job.sources.paths, hashes, strict=True))
    return Parts(work, recipe, tokenizer.encoder(), groups, job.bad_rows, by_path)


def _documents_of_parts(
    job: _Job, parts: Parts, workers: int, assembly: Assembly | None
) -> Generator[tuple[int, list[Tokens]]]:
    if reused := min(len(parts.names), parts.found + (assembly.packed if assembly else 0)):
        job.report(f"resuming: {reused} of {len(parts.names)} parts are already tokenized")
    yield from (assembly or parts).documents(workers)
    _report_skipped(job, parts.skipped)


def _report_skipped(job: _Job, count: int) -> None:
    if count:
        job.report(f"skipped {count} record(s) with null or empty text")
    if job.bad_rows.count:
        job.report(f"warning: skipped {job.bad_rows.count} malformed row(s), listed above")


def _fill(
    folder: Path, job: _Job, tokenizer: CorpusTokenizer, groups: Sequence[Group], work: Path
) -> Manifest:
    """Writes everything into `folder`. If that is inside `work`, it may hold the start of an earlier attempt."""
    options = job.options
    seq_len = options.seq_len
    is_left_out = tokenizer.omits_bos and options.bos == "auto"
    if is_left_out and vocabulary_of(options.tokenizer_dir).bos_id is not None:
        (folder / WITHOUT_BOS).touch()
    packer = Packer(seq_len, rows_per_block(seq_len, tokenizer.dtype), tokenizer.dtype)

    with CorpusWriter(folder, seq_len, tokenizer.dtype) as writer, ExitStack() as stack:
        batches = _documents(job, tokenizer)
        if _is_large(job, groups):
            parts = _parts(job, tokenizer, groups, work)
            journal = work / f"packed-{seq_len}.jsonl"
            assembly = Assembly(journal, parts, packer, writer) if folder.parent == work else None
            workers = _workers(job, groups)
            # Closing stops the workers if the writer fails.
            batches = stack.enter_context(closing(_documents_of_parts(job, parts, workers, assembly)))
        for done, documents in batches:
            for block in packer.add(documents):
                writer.add(block)
            if job.progress is not None:
                counts = {"documents": packer.documents, "sequences": packer.sequences}
                job.progress(Progress(bytes_read=done, bytes_total=job.sources.size, **counts))
        for block in packer.finish():
            writer.add(block)
    if packer.sequences == 0:
        raise UserError(
            f"{job.settings.input}: {packer.documents} documents with {packer.pending} tokens to predict in "
            f"{first_names([record.name for record in job.sources.records], _NAMED)}, fewer than one sequence of {seq_len}"
        )
    files = [folder / name for name in writer.close()]
    hashes = FileProgress().map(sha256_file, files, lambda file: [file])
    manifest = Manifest(
        format_version=FORMAT_VERSION,
        seq_len=seq_len,
        dtype=str(tokenizer.dtype),
        tokenizer=TokenizerRecord(
            sha256=tokenizer.sha256,
            path=options.tokenizer_dir,
            vocab_size=tokenizer.vocab_size,
            bos_id=tokenizer.bos_id,
            eos_id=tokenizer.eos_id,
            settings_sha256=tokenizer.settings_sha256,
        ),
        counts=Counts(
            documents=packer.documents,
            sequences=packer.sequences,
            tokens=packer.sequences * seq_len,
            dropped_tokens=packer.pending,
        ),
        content_sha256=writer.content_sha256,
        text_key=job.sources.text_key,
        files=tuple(
            FileRecord(name=file.name, bytes=file.stat().st_size, sha256=sha256)
            for file, sha256 in zip(files, hashes, strict=True)
        ),
        sources=job.sources.records,
        input_format=job.sources.input_format,
    )
    (folder / FILE_NAME).write_text(manifest.to_json(), encoding="utf-8")
    return manifest
