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
from pathlib import Path
from typing import get_args

from torchtitan_diloco import assets
from torchtitan_diloco.config.schema.diloco import Bos, InputFormat
from torchtitan_diloco.config.tokenizer import WITHOUT_BOS, tokenizer_sha256
from torchtitan_diloco.data.file_progress import FileProgress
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
    missing_corpus_remedy,
    sha256_file,
    verify,
    verify_sizes,
)
from torchtitan_diloco.data.preparing.formats import Format, is_code
from torchtitan_diloco.data.preparing.packing import Packer, Tokens
from torchtitan_diloco.data.preparing.parsers import BadRows
from torchtitan_diloco.data.preparing.parts import Parts, Recipe, identity
from torchtitan_diloco.data.preparing.sources import (
    BATCH_CHARACTERS,
    CHUNK_BYTES,
    Chunk,
    SettingNames,
    Sources,
    check_fits,
    check_same_source,
    cut_into_chunks,
    is_saved_dataset,
    skipped_note,
    workers_for,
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
from torchtitan_diloco.data.stamp import Stamp, mark_verified, open_corpus, source_stamp, verify_once
from torchtitan_diloco.data.tokens.reader import vocabulary_of
from torchtitan_diloco.errors import Absent, UserError, os_reason
from torchtitan_diloco.util.files import appearing_folder, exclusive, publish, remove_leftovers, write_whole

logger = logging.getLogger(__name__)

__all__ = ["Manifest", "Progress", "SettingNames", "ensure_prepared", "load_manifest", "prepare", "verify"]

_SETTINGS = "settings.txt"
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
    tokenizer_dir: str
    tokenizer_sha256: str
    seq_len: int
    settings: SettingNames
    progress: Callable[[Progress], None] | None = field(default=None)
    jobs: int | None = None
    report: Callable[[str], None]
    bad_rows: BadRows
    omits_bos: bool = False
    is_bos_default: bool = False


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
    check_inputs: Callable[[Sequence[FileRecord]], None] = lambda records: None,
) -> Manifest:
    """Tokenises and packs `inputs` into the folder `output`, in memory that does not grow with the number of documents.

    Args:
        inputs: files (see DocumentReader), folders, glob patterns, ``hf:DATASET`` or ``bundled:NAME``, in order.
        tokenizer_dir: folder, file or Hub name of a Hugging Face tokenizer, or ``bundled:NAME``.
        seq_len: inputs per sequence; rows hold one token more (see packing).
        output: folder to make. Nothing is done if it was already made from the same files and arguments. If another
            process is making it, the call waits.
        input_format: overrides format detection for all files; None = see `default_format`.
        report: receives messages about detected formats and skipped records.
        max_bad_rows: malformed rows to skip and report, in all files together.
        bos: see ``data.sources.bos``.
        check_inputs: receives the inputs' sizes and hashes before anything is tokenised, and may raise.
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
    _require_apart(inputs, target, settings)
    hashing = Stamp(target / "inputs", []).progress()
    sources = Sources.find(inputs, text_key, settings.input, input_format or "auto", hashing)
    job = _Job(
        sources=replace(sources, input_format=input_format or default_format(target, sources.paths)),
        tokenizer_dir=str(tokenizer_dir),
        tokenizer_sha256=tokenizer_sha256(assets.resolve(tokenizer_dir), setting=settings.tokenizer),
        seq_len=seq_len,
        settings=settings,
        progress=progress,
        jobs=jobs,
        report=report,
        bad_rows=BadRows(settings.input, max_bad_rows, report),
        omits_bos=_omits_bos(bos, tokenizer_dir),
        is_bos_default=bos == "auto",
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
    hashing.finish()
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


def _omits_bos(bos: Bos, tokenizer_dir: str | Path) -> bool:
    return bos != "always" and not vocabulary_of(tokenizer_dir).adds_bos


def _work_folder(target: Path) -> Path:
    return target.parent / f".{target.name}.parts"


def _kept(target: Path) -> str:
    work = _work_folder(target)
    return f". The finished parts in {work} will be reused" if os.path.isdir(work) else ""


def _require_same_settings(work: Path, job: _Job) -> None:
    """Note the settings of an attempt. Raise UserError if other ones would discard what an earlier attempt has packed."""
    file = work / _SETTINGS
    settings = f"sequence length {job.seq_len} and the tokenizer with hash {job.tokenizer_sha256[:12]}"
    settings += " without BOS" * job.omits_bos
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
        if not _is_free(target):
            return _existing(target, job)
        work = _work_folder(target)
        chunks = cut_into_chunks(job.sources)
        try:
            if locked and _is_large(job, chunks):
                _require_same_settings(work, job)
                remove_leftovers(target)
                folder = claim_output(work)
                manifest = _fill(folder, job, chunks, work)
                publish(folder, target)
            else:  # without locks, only the parts are shared with other attempts
                with appearing_folder(target, clean=locked) as folder:
                    manifest = _fill(folder, job, chunks, work)
        except OSError as error:
            if locked or error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            return _existing(target, job)  # without locks, another process was faster
        shutil.rmtree(work, ignore_errors=True)
        mark_verified(target, manifest)
        return manifest


def ensure_prepared(
    path: str | Path,
    prepare_from: str,
    tokenizer_dir: str | Path,
    seq_len: int,
    *,
    text_key: str = "text",
    progress: Callable[[Progress], None] | None = None,
    input_format: Format | None = None,
    bos: Bos = "always",
) -> Manifest:
    """The manifest of the corpus at `path`, which is prepared first from `prepare_from` if it is not there.

    Safe to call in any number of processes at once. The tokenizer must be the one the corpus was made with.

    Raises UserError as `prepare` does, and when the corpus is absent and `prepare_from` empty, or does not
    fit the arguments.
    """
    settings = SettingNames()
    if _is_free(Path(path)):
        if prepare_from:
            return prepare(
                [prepare_from],
                tokenizer_dir,
                seq_len,
                path,
                text_key=text_key,
                progress=progress,
                input_format=input_format,
                bos=bos,
            )
        raise Absent(
            f"{settings.output}: no prepared corpus at {path}; set data.sources.prepare_from, or run\n"
            f"  torchtitan-diloco data prepare --input FILE --tokenizer {tokenizer_dir} --seq-len {seq_len} "
            f"--output {path}"
        )
    if not (Path(path) / FILE_NAME).exists():
        raise Absent(
            f"{settings.output}: no prepared corpus at {path}: "
            f"{missing_corpus_remedy(path, tokenizer=tokenizer_dir, seq_len=seq_len)}"
        )
    manifest = load_manifest(path)
    check_fits(manifest, path, tokenizer_dir, seq_len)
    if prepare_from:
        check_same_source(manifest, path, prepare_from)
        check_options(manifest, path, tokenizer_dir, text_key=text_key, input_format=input_format, bos=bos)
    return manifest


def check_options(
    manifest: Manifest,
    path: str | Path,
    tokenizer_dir: str | Path,
    *,
    text_key: str,
    input_format: Format | None,
    bos: Bos,
) -> None:
    """Raise UserError if a source with ``prepare_from`` asks for other options than its corpus was made with."""
    # The defaults accept any corpus, because `data prepare` may have made it with other options.
    has_bos = manifest.tokenizer.bos_id is not None
    differs = {
        ("text_key", "text"): text_key not in ("text", manifest.text_key),
        ("format", "none" if manifest.input_format == "whole-code" else "auto"): input_format
        not in (None, "auto", manifest.input_format),
        ("bos", "always"): bos == "tokenizer" and _omits_bos(bos, tokenizer_dir) and has_bos,
    }
    for key, default in filter(differs.get, differs):
        raise UserError(
            f"data.sources.{key}: the corpus {path} was prepared with another value; "
            f'set {key} = "{default}" to use that corpus, or give another path'
        )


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


def _is_free(target: Path) -> bool:
    """Whether a folder can be put at `target`: nothing is there, or an empty folder."""
    return not target.exists() or (target.is_dir() and not any(target.iterdir()))


def _existing(target: Path, job: _Job) -> Manifest:
    if not holds_corpus_files(target) and not is_manifest(target / FILE_NAME):
        what = "holds something other than a prepared corpus" if target.is_dir() else "is a file"
        raise UserError(f"{job.settings.output}: {target} {what}; give another folder")
    found = verify_sizes(target, setting=job.settings.output)
    if (found.sources, found.seq_len, found.text_key, found.tokenizer.sha256) != (
        job.sources.records,
        job.seq_len,
        job.sources.text_key,
        job.tokenizer_sha256,
    ):
        raise UserError(
            f"{job.settings.output}: {target} holds another corpus (other input, tokenizer or sequence length); "
            "remove it or give another folder"
        )
    if found.input_format != job.sources.input_format:
        how = (
            "without --format"
            if found.input_format == "whole-code"
            else f"with --format {found.input_format}"
        )
        raise UserError(
            f"{job.settings.output}: {target} was prepared {how}; remove it or give another folder"
        )
    vocabulary = vocabulary_of(job.tokenizer_dir)
    is_optional = vocabulary.bos_id is not None and not vocabulary.adds_bos
    if is_optional and job.omits_bos != (found.tokenizer.bos_id is None):
        raise UserError(
            f"{job.settings.output}: {target} was prepared with another --bos; remove it or give another folder"
        )
    verify_once(target, setting=job.settings.output)
    job.report(f"{target} is up to date")
    return found


def _output_problem(error: OSError, target: Path, setting: str) -> str:
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return f"{setting}: not enough space to write {target} ({error.strerror}); free some space or give a folder elsewhere"
    return f"{setting}: cannot write {target}: {os_reason(error)} ({error.filename})"


def _is_large(job: _Job, chunks: Sequence[Chunk]) -> bool:
    """Return whether the input is worth worker processes and resumable parts."""
    return len(chunks) > 1 and job.sources.size > CHUNK_BYTES


def _documents(job: _Job, tokenizer: CorpusTokenizer) -> Iterator[tuple[int, list[Tokens]]]:
    """Yield (input bytes processed, documents) in order, without workers."""
    encoder, done, skipped = tokenizer.encoder(), 0, 0
    for path, record in zip(job.sources.paths, job.sources.records, strict=True):
        with job.sources.open(path, job.bad_rows) as reader:
            for batch in encoder.batches(reader.pieces(), BATCH_CHARACTERS):
                yield done + reader.bytes_read, batch
        done, skipped = done + record.bytes, skipped + reader.skipped
        yield done, []
    _report_skipped(job, skipped)


def _parts(job: _Job, tokenizer: CorpusTokenizer, chunks: Sequence[Chunk], work: Path) -> Parts:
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
    return Parts(work, recipe, chunks, identity(recipe, chunks, hashes), job.bad_rows, by_path)


def _documents_of_parts(
    job: _Job, parts: Parts, workers: int, assembly: Assembly | None
) -> Generator[tuple[int, list[Tokens]], None, None]:
    if reused := min(len(parts.names), parts.found + (assembly.packed if assembly else 0)):
        job.report(f"resuming: {reused} of {len(parts.names)} parts are already tokenized")
    yield from (assembly or parts).documents(workers)
    _report_skipped(job, parts.skipped)


def _report_skipped(job: _Job, count: int) -> None:
    if count:
        job.report(f"skipped {count} record(s) with null or empty text")
    if job.bad_rows.count:
        job.report(f"warning: skipped {job.bad_rows.count} malformed row(s), listed above")


def _fill(folder: Path, job: _Job, chunks: Sequence[Chunk], work: Path) -> Manifest:
    """Writes everything into `folder`. If that is inside `work`, it may hold the start of an earlier attempt."""
    formats = job.sources.formats()
    job.report("reading " + ", ".join(f"{count} file(s) as {name}" for name, count in formats.items()))
    if job.sources.skipped:
        job.report(skipped_note(job.sources.skipped))
    # An empty shard is a failed download, but an empty __init__.py is normal.
    for path in () if "file" in formats else job.sources.empty_files(job.bad_rows.limit):
        job.report(f"warning: {path} holds no documents")
    tokenizer = CorpusTokenizer(
        assets.resolve(job.tokenizer_dir), setting=job.settings.tokenizer, omits_bos=job.omits_bos
    )
    if job.omits_bos and job.is_bos_default and vocabulary_of(job.tokenizer_dir).bos_id is not None:
        (folder / WITHOUT_BOS).touch()
    packer = Packer(job.seq_len, rows_per_block(job.seq_len, tokenizer.dtype), tokenizer.dtype)

    with CorpusWriter(folder, job.seq_len, tokenizer.dtype) as writer, ExitStack() as stack:
        batches = _documents(job, tokenizer)
        if _is_large(job, chunks):
            parts = _parts(job, tokenizer, chunks, work)
            journal = work / f"packed-{job.seq_len}.jsonl"
            assembly = Assembly(journal, parts, packer, writer) if folder.parent == work else None
            workers = workers_for(list(chunks), job.jobs)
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
            f"{', '.join(record.name for record in job.sources.records)}, fewer than one sequence of {job.seq_len}"
        )
    if packer.documents == len(job.sources.paths) and all(name.startswith("text") for name in formats):
        job.report("each file is one document; for one document per line, give --format lines")
    elif job.sources.input_format != "text" and "text" in formats:
        job.report("each blank line has ended a document; to keep each file whole, give --format file")
    files = [folder / name for name in writer.close()]
    hashes = FileProgress().map(sha256_file, files, lambda file: [file])
    manifest = Manifest(
        format_version=FORMAT_VERSION,
        seq_len=job.seq_len,
        dtype=str(tokenizer.dtype),
        tokenizer=TokenizerRecord(
            sha256=job.tokenizer_sha256,
            path=job.tokenizer_dir,
            vocab_size=tokenizer.vocab_size,
            bos_id=tokenizer.bos_id,
            eos_id=tokenizer.eos_id,
        ),
        counts=Counts(
            documents=packer.documents,
            sequences=packer.sequences,
            tokens=packer.sequences * job.seq_len,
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
