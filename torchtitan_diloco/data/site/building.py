"""Make a source's corpus, or the island's share of it, from ``prepare_from``. `data prepare` and a job both do so here."""

import json
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.patterns import literal
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.building import (
    default_format_of_parts,
    divide,
    divide_named,
    prepare_share,
)
from torchtitan_diloco.data.divided.index import Division, File, is_divided, load_division, typical_part
from torchtitan_diloco.data.manifest import FILE_NAME, FileRecord, load_manifest, missing_corpus_remedy
from torchtitan_diloco.data.preparing.documents import DocumentReader
from torchtitan_diloco.data.preparing.formats import BrokenFile, Format
from torchtitan_diloco.data.preparing.options import check_options
from torchtitan_diloco.data.preparing.parsers import BadRows
from torchtitan_diloco.data.preparing.prepare import Progress, default_format, is_free, prepare
from torchtitan_diloco.data.preparing.sources import Choice, check_fits, check_same_source, first_text_file
from torchtitan_diloco.data.selection import name_below
from torchtitan_diloco.data.site import indexing
from torchtitan_diloco.data.site.download import Contradicted, Downloads, Report, hashes_in
from torchtitan_diloco.data.site.listing import PATH, SETTING, Listing, lacks_downloads, repository_of
from torchtitan_diloco.data.site.origin import Origin, record_origin, recorded_origin
from torchtitan_diloco.data.site.progress import (
    download_folder,
    input_of,
    inputs_of_missing_parts,
    is_unprepared,
)
from torchtitan_diloco.data.tokens.listing import Location
from torchtitan_diloco.errors import Absent, UserError, error_chain

logger = logging.getLogger(__name__)

Watcher = AbstractContextManager[Callable[[Progress], None] | None]


@dataclass(frozen=True, slots=True)
class Builder:
    """Prepares sources for one tokenizer and sequence length. Any number of processes may do so at once.

    The methods raise UserError, and resume when they are called again.

    Attributes:
        jobs: Processes that tokenize; None = one per core.
        max_bad_rows: Malformed rows to skip in each corpus or part.
        accepts_copies: Whether equal input files and overlapping subsets pass, as they must for a run that has begun.
        renews: Whether an outdated index that no job has used is replaced.
        watch: Returns a context with the receiver of one corpus's or part's progress.
    """

    tokenizer: str | Path
    seq_len: int
    jobs: int | None = None
    max_bad_rows: int = 0
    accepts_copies: bool = False
    renews: bool = False
    report: Report = logger.info
    watch: Callable[[], Watcher] = nullcontext

    def is_pending(self, source: DataSource) -> bool:
        """Return whether `build` has anything to make."""
        return is_unprepared(source) or self._is_renewed(source)

    def fetch(self, source: DataSource) -> None:
        """Download the inputs of all that is yet to be prepared, and try the first one. Nothing else needs a connection."""
        is_renewed = self._is_renewed(source)
        if not is_renewed:
            _require_same_input(source)
        self._require_same_options(source)
        if not (is_renewed or is_unprepared(source)):
            return
        with _offering_exclusion(source):
            if address := HubFiles.parse(source.prepare_from):
                self._download(source, address)
            elif not is_divided(source.path):
                whole = source.format == "file"
                if first := first_text_file(source.prepare_from, indexing.local_choice(source), whole=whole):
                    self._try_reading(source, first)

    def build(self, source: DataSource) -> None:
        """Make what is missing, and refuse a corpus that was made from another input or with other options."""
        self.fetch(source)
        if source.has_parts:
            if self.is_pending(source):
                self.ensure_index(source)
                self._prepare_parts(source)
            return
        if is_unprepared(source) and is_free(Path(source.path)):
            self._prepare_whole(source)
        self._require_corpus(source.path)
        manifest = load_manifest(source.path)
        check_fits(manifest, source.path, self.tokenizer, source.row_length(self.seq_len))
        if source.prepare_from and not HubFiles.parse(source.prepare_from):  # `fetch` compares a download
            check_same_source(manifest, source.path, source.prepare_from, indexing.local_choice(source))
            check_options(manifest, source, self.tokenizer)

    def ensure_index(self, source: DataSource) -> None:
        """Divide a source's input, unless its path has an index. Equal inputs give equal indexes at all sites.

        Call `fetch` first, which does so for a dataset on the Hub.
        """
        if HubFiles.parse(source.prepare_from):
            return
        write_index = partial(
            divide,
            source.prepare_from,
            form=source.format or "auto",
            accepts_copies=self.accepts_copies,
            choice=indexing.local_choice(source),
            setting=SETTING,
        )
        with _offering_exclusion(source):
            indexing.ensure_index(source, write_index, renews=partial(self._is_renewed, source))

    def _is_renewed(self, source: DataSource) -> bool:
        return self.renews and indexing.is_outdated(source)

    def _download(self, source: DataSource, address: HubFiles) -> None:
        downloads = Downloads(repository_of(address), download_folder(source, address), PATH, self.report)
        # The download of another selection, such as one for a later stage, may hold the lock for days.
        if downloads.is_busy() and not (lacks_downloads(source) or self._is_renewed(source)):
            return
        with downloads.locked():
            if not self.is_pending(source):  # another process has held the lock
                return
            listing = Listing.stored(source, address) or Listing.fetch(source, address)
            # Either the transfer or the stored list is wrong, so both are repeated.
            with suppress(Contradicted):
                self._download_listed(listing, downloads)
                return
            self._download_listed(Listing.fetch(source, address), downloads)

    def _download_listed(self, listing: Listing, downloads: Downloads) -> None:
        source = listing.source
        if source.has_parts:
            wanted = self._files_of_share(listing)
        else:
            listing.require_one_corpus(accepts_copies=self.accepts_copies)
            wanted = [listing.files[name] for name in listing.texts()]
            record_origin(source)
        missing = downloads.lacking(wanted)
        is_text = not source.has_parts or load_division(source.path).kind == "text"
        # A wrong text_key must show before terabytes arrive, also when the command is repeated.
        has_key = is_text and source.format != "file"  # among whole documents, a binary file is skipped later
        check_first = partial(self._try_reading, source) if has_key and missing else None
        if check_first and missing[0] != wanted[0]:
            check_first(listing.folder / wanted[0].name)
            check_first = None
        downloads.fetch(missing, check_first)

    def _files_of_share(self, listing: Listing) -> list[File]:
        source = listing.source

        def write_index(output: Path) -> Division:
            listing.require_one_corpus(accepts_copies=self.accepts_copies)
            whole = source.format == "file"
            return divide_named(
                listing.files, output, SETTING, listing.where, whole=whole, accepts_copies=self.accepts_copies
            )

        indexing.ensure_index(source, write_index, renews=partial(self._is_renewed, source))
        indexed = inputs_of_missing_parts(source)
        for file in indexed:
            is_listed = all(name in listing.files for name in file.names)
            if not is_listed or file.contradicts(listing.files[file.name]):
                raise UserError(
                    f"{listing.where} lacks the {file.name} that the index in {source.path} has; remove that corpus "
                    "or give another path"
                )
        return [listing.files[name] for file in indexed for name in file.names]

    def _try_reading(self, source: DataSource, file: Path) -> None:
        """Read a file's first document."""
        form = source.format or default_format(Path(source.path), [file])
        on_bad = partial(BadRows(SETTING, self.max_bad_rows).add, file)
        reader = DocumentReader(
            file, text_key=source.text_key, setting=SETTING, input_format=form, on_bad=on_bad
        )
        try:
            with reader:
                next(reader.pieces(), None)
        except BrokenFile as error:
            if error.may_lack_key:  # so would the other files, and excluding this one is no remedy
                error.path = None
            raise

    def _prepare_whole(self, source: DataSource) -> None:
        choice = _choice_of(source)
        if address := HubFiles.parse(source.prepare_from):
            listing = Listing.stored(source, address) or Listing.fetch(source, address)
            choice = replace(choice, names=listing.texts())
        elif source.exclude or recorded_origin(source):
            record_origin(source)
        with _offering_exclusion(source):
            self._tokenize(source, [input_of(source)], Path(source.path), source.format, choice)

    def _prepare_parts(self, source: DataSource) -> None:
        output = Path(source.path)
        form = source.format or default_format_of_parts(output)
        choice = Choice(hashes=_choice_of(source).hashes)  # the index has selected the files

        def tokenize(
            inputs: Sequence[Path], part: Path, check: Callable[[Sequence[FileRecord]], None]
        ) -> None:
            if not part.exists():  # another process may have made it meanwhile
                self._tokenize(source, inputs, part, form, choice, check)

        with _offering_exclusion(source):
            prepare_share([input_of(source)], output, source.share, tokenize, SETTING)

    def _tokenize(
        self,
        source: DataSource,
        inputs: Sequence[str | Path],
        output: Path,
        form: Format | None,
        choice: Choice,
        check: Callable[[Sequence[FileRecord]], None] = lambda records: None,
    ) -> None:
        self.report(f"preparing {output}")
        with self.watch() as progress:
            prepare(
                inputs,
                self.tokenizer,
                source.row_length(self.seq_len),
                output,
                text_key=source.text_key,
                input_format=form,
                bos=source.bos,
                choice=choice,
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
        common = typical_part(source.path)
        if source.prepare_from and is_compared_here and os.path.exists(Path(common, FILE_NAME)):
            manifest = load_manifest(common)
            check_fits(manifest, source.path, self.tokenizer, source.row_length(self.seq_len))
            check_options(manifest, source, self.tokenizer)


def _choice_of(source: DataSource) -> Choice:
    if address := HubFiles.parse(source.prepare_from):
        return Choice(hashes=hashes_in(download_folder(source, address)))
    return indexing.local_choice(source)


def _require_same_input(source: DataSource) -> None:
    """Compare the table with the corpus's origin. A copy has none, but must not hold an excluded file."""
    has_index = is_divided(source.path)
    if not (source.prepare_from and (has_index or os.path.exists(Path(source.path, FILE_NAME)))):
        return
    wanted = Origin.of(source)
    origin = recorded_origin(source)
    remedy = "remove the corpus or give another path"
    if origin is None:
        if source.exclude and (name := _excluded_input(source)):
            raise UserError(f"data.sources.exclude: the corpus {source.path} was made with {name}; {remedy}")
    elif origin.input != wanted.input and (source.has_parts or HubFiles.parse(source.prepare_from)):
        raise UserError(
            f"{SETTING}: the corpus {source.path} was made from {origin.input}, not from {source.prepare_from}; {remedy}"
        )
    elif origin.exclude != wanted.exclude:
        raise UserError(
            f"data.sources.exclude: the corpus {source.path} was made with exclude = {_shown(origin.exclude)}; "
            f"restore that, or {remedy}"
        )


def _excluded_input(source: DataSource) -> str:
    """Return an input file of the corpus that the table excludes, or ""."""
    if is_divided(source.path):
        names = [file.name for file in load_division(source.path).files]
    else:  # a manifest has the name of the input's folder before each file's
        names = [record.name.split("/", 1)[-1] for record in load_manifest(source.path).sources]
    return next(filter(Choice(exclude=tuple(source.exclude or ())).excludes, names), "")


@contextmanager
def _offering_exclusion(source: DataSource) -> Iterator[None]:
    """Add to the error for a broken file how the source's table can leave that file out."""
    try:
        yield
    except UserError as error:
        broken = next(
            (one.path for one in error_chain(error) if isinstance(one, BrokenFile) and one.path), None
        )
        place = Location.of(input_of(source))
        if not broken or place.is_single or not broken.is_relative_to(place.root):
            raise
        excluded = [*(source.exclude or ()), literal(name_below(place.root, broken))]
        advice = f"To leave the file out, give the source at every site: exclude = {_shown(excluded)}"
        raise type(error)(f"{error}\n{advice}") from error


def _shown(patterns: Sequence[str]) -> str:
    return json.dumps(patterns, ensure_ascii=False)
