"""Make a source's corpus, or the island's share of it, from ``prepare_from``. `data prepare` and a job both do so here."""

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.building import (
    default_format_of_parts,
    divide,
    divide_named,
    prepare_share,
    unlisted_files,
)
from torchtitan_diloco.data.divided.index import TooFewFiles, is_divided, load_division, typical_part
from torchtitan_diloco.data.divided.parts import NAMED
from torchtitan_diloco.data.manifest import FILE_NAME, FileRecord, load_manifest, missing_corpus_remedy
from torchtitan_diloco.data.preparing.formats import Format
from torchtitan_diloco.data.preparing.options import check_options
from torchtitan_diloco.data.preparing.prepare import Progress, is_free, prepare
from torchtitan_diloco.data.preparing.sources import check_fits, check_same_source
from torchtitan_diloco.data.selection import BY_PATTERN, listed_text, token_files
from torchtitan_diloco.data.site.download import SETTING, Report, download_files, stored_listing
from torchtitan_diloco.data.site.progress import input_of, inputs_of_missing_parts, is_unprepared
from torchtitan_diloco.errors import Absent, UserError, unwritable
from torchtitan_diloco.util.files import exclusive, write_whole
from torchtitan_diloco.util.units import first_names

logger = logging.getLogger(__name__)

Watcher = AbstractContextManager[Callable[[Progress], None] | None]


@dataclass(frozen=True, slots=True)
class Builder:
    """Prepares sources for one tokenizer and sequence length. Any number of processes may do so at once.

    The methods raise UserError, and resume when they are called again.

    Attributes:
        jobs: Processes that tokenize; None = one per core.
        max_bad_rows: Malformed rows to skip in each corpus or part.
        accepts_copies: Whether equal input files pass, as they must for a run that has begun.
        watch: Returns a context with the receiver of one corpus's or part's progress.
    """

    tokenizer: str | Path
    seq_len: int
    jobs: int | None = None
    max_bad_rows: int = 0
    accepts_copies: bool = False
    report: Report = logger.info
    watch: Callable[[], Watcher] = nullcontext

    def fetch(self, source: DataSource) -> None:
        """Download the inputs of all that is yet to be prepared. Nothing else needs a connection."""
        self._require_same_options(source)
        files = HubFiles.parse(source.prepare_from)
        if files is None or not is_unprepared(source):
            return
        folder = Path(input_of(source))
        _create(folder.parent)
        with exclusive(folder):
            listed = {file.name: file for file in stored_listing(files, folder)}
            whole = source.format == "file"
            where = f"{SETTING}: {files}"
            if source.has_parts:
                arguments = listed, Path(source.path), SETTING, str(files), BY_PATTERN
                _ensure_index(source, partial(divide_named, *arguments, whole=whole))
                names = [name for file in inputs_of_missing_parts(source) for name in file.names]
            elif token_files(listed) and not whole:
                raise UserError(
                    f"{where} has token files; set divided = true, or download them and give their folder as path"
                )
            else:
                names = listed_text(list(listed), where, BY_PATTERN, whole=whole)
                _record_origin(source)
            if foreign := [name for name in names if name not in listed]:
                raise UserError(
                    f"{where} lacks {foreign[0]}, which the index in {source.path} has; remove that corpus "
                    "or give another path"
                )
            download_files(files, [listed[name] for name in names], folder, self.report)

    def build(self, source: DataSource) -> None:
        """Make what is missing, and refuse a corpus that was made from another input or with other options."""
        self.fetch(source)
        is_missing = is_unprepared(source)
        if source.has_parts:
            if is_missing:
                self.ensure_index(source)
                self._prepare_parts(source)
            return
        if is_missing and is_free(Path(source.path)):
            self._tokenize(source, [input_of(source)], Path(source.path), source.format)
        self._require_corpus(source.path)
        manifest = load_manifest(source.path)
        check_fits(manifest, source.path, self.tokenizer, self.seq_len)
        if source.prepare_from and not HubFiles.parse(source.prepare_from):  # `fetch` compares a download
            check_same_source(manifest, source.path, source.prepare_from)
            check_options(manifest, source, self.tokenizer)

    def ensure_index(self, source: DataSource) -> None:
        """Divide a source's input, unless its path has an index. Equal inputs give equal indexes at all sites.

        Call `fetch` first.
        """
        arguments = input_of(source), Path(source.path), source.format or "auto"
        _ensure_index(source, partial(divide, *arguments, accepts_copies=self.accepts_copies))

    def _prepare_parts(self, source: DataSource) -> None:
        output = Path(source.path)
        form = source.format or default_format_of_parts(output)

        def tokenize(
            inputs: Sequence[Path], part: Path, check: Callable[[Sequence[FileRecord]], None]
        ) -> None:
            if not part.exists():  # another process may have made it meanwhile
                self._tokenize(source, inputs, part, form, check)

        prepare_share([input_of(source)], output, source.share, tokenize)

    def _tokenize(
        self,
        source: DataSource,
        inputs: Sequence[str | Path],
        output: Path,
        form: Format | None,
        check: Callable[[Sequence[FileRecord]], None] = lambda records: None,
    ) -> None:
        self.report(f"preparing {output}")
        with self.watch() as progress:
            prepare(
                inputs,
                self.tokenizer,
                self.seq_len,
                output,
                text_key=source.text_key,
                input_format=form,
                bos=source.bos,
                check_inputs=check,
                jobs=self.jobs,
                max_bad_rows=self.max_bad_rows,
                accepts_copies=self.accepts_copies,
                progress=progress,
                report=self.report,
            )

    def _require_corpus(self, path: str) -> None:
        problem = f"data.sources.path: no prepared corpus at {path}"
        if is_free(Path(path)):
            raise Absent(
                f"{problem}; set {SETTING}, or run\n"
                f"  torchtitan-diloco data prepare --input FILE --tokenizer {self.tokenizer} --seq-len {self.seq_len} "
                f"--output {path}"
            )
        if not Path(path, FILE_NAME).exists():
            remedy = missing_corpus_remedy(path, tokenizer=self.tokenizer, seq_len=self.seq_len)
            raise Absent(f"{problem}: {remedy}")

    def _require_same_options(self, source: DataSource) -> None:
        """Compare a divided or downloaded corpus with its table. `build` does so for the others."""
        is_compared_here = source.has_parts or HubFiles.parse(source.prepare_from)
        if not (source.prepare_from and is_compared_here):
            return
        common = typical_part(source.path)
        has_manifest = os.path.exists(Path(common, FILE_NAME))
        origin = _origin_file(source)
        if (has_manifest or is_divided(source.path)) and origin.exists():
            earlier = os.fsdecode(origin.read_bytes())
            if earlier != _input_name(source):
                raise UserError(
                    f"{SETTING}: the corpus {source.path} was made from {earlier}, not from {source.prepare_from}; "
                    "remove the corpus or give another path"
                )
        if has_manifest:
            manifest = load_manifest(common)
            check_fits(manifest, source.path, self.tokenizer, self.seq_len)
            check_options(manifest, source, self.tokenizer)


def check_divided_input(source: DataSource, *, is_new_run: bool) -> None:
    """Warn of files that the index of a divided source lacks, or raise UserError if it is not too late to divide again.

    Absent files are fine, because a site needs only those of the parts that it has yet to make.
    """
    if not (source.prepare_from and is_divided(source.path)) or HubFiles.parse(source.prepare_from):
        return
    names = unlisted_files(source.prepare_from, load_division(source.path), whole=source.format == "file")
    if not names:
        return
    problem = (
        f"{SETTING}: {source.prepare_from} has new or changed files ({first_names(names, NAMED)}), which the "
        f"divided corpus {source.path} lacks"
    )
    # An index from elsewhere may leave files out on purpose.
    if is_new_run and _origin_file(source).exists():
        raise UserError(f"{problem}; give the source another path at every site, or move those files away")
    logger.warning("%s; to train on them, make them a source of their own", problem)


def _input_name(source: DataSource) -> str:
    """A folder may move, but another address on the Hub has other files."""
    return str(HubFiles.parse(source.prepare_from) or Path(source.prepare_from).name)


def _origin_file(source: DataSource) -> Path:
    """Return the file with the `_input_name` of a corpus that this site has made. A copied corpus has none."""
    corpus = Path(source.path)
    return corpus.parent / f".{corpus.name}.prepare_from"


def _record_origin(source: DataSource) -> None:
    try:
        write_whole(_origin_file(source), [os.fsencode(_input_name(source))])
    except OSError as error:
        raise unwritable(_origin_file(source), error) from None


def _ensure_index(source: DataSource, write_index: Callable[[], object]) -> None:
    output = Path(source.path)
    _create(output.parent)
    with exclusive(output):
        if is_divided(output):
            return
        try:
            write_index()
        except TooFewFiles as error:
            raise UserError(f"{source.path}: {error}, without divided = true") from error
        _record_origin(source)


def _create(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise unwritable(folder, error) from None
