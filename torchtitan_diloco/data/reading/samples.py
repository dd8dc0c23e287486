"""Verify and open the corpora of an island's ``[[data.sources]]``, in any supported format, as its run knows them."""

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from torchtitan_diloco import assets
from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.data.corpus import Samples, Sequences
from torchtitan_diloco.data.divided.index import EVERYTHING, is_divided, load_division, typical_part
from torchtitan_diloco.data.divided.parts import DividedCorpus, checked_parts, repeats_across_parts
from torchtitan_diloco.data.reading.corpus_size import require_vocabulary
from torchtitan_diloco.data.reading.joined import JoinedRows
from torchtitan_diloco.data.selection import CopiedFiles
from torchtitan_diloco.data.site.building import Builder
from torchtitan_diloco.data.site.due_sources import due_paths, is_small
from torchtitan_diloco.data.site.indexing import check_divided_input
from torchtitan_diloco.data.site.progress import is_unprepared
from torchtitan_diloco.data.stamp import has_stamp, open_corpus, verify_once
from torchtitan_diloco.data.tokens.listing import is_token_source, reads_token_files
from torchtitan_diloco.data.tokens.reader import TokenCorpus, open_token_corpus
from torchtitan_diloco.data.tokens.source import TokenSource
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.outer.spec import OPTIONAL
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, StepPaths
from torchtitan_diloco.store.migrations.settings import resolved_choices
from torchtitan_diloco.store.model_record import CORPORA, ModelRecord

logger = logging.getLogger(__name__)

Identities = Mapping[str, Mapping[str, Any]]
"""The path of each source of a run -> its ``digest``, its number of ``sequences``, and `OPTIONAL` if that applies."""

_UNSEEN = {"digest": "", "sequences": 0, OPTIONAL: True}
"""The identity of an optional source whose files the site has yet to have."""
_ORIGIN_SETTING = "checkpoint.initial_load_path"

Where = Literal["blocks", "end"]
"""``data.held_out_from``, which loading a file never leaves at "auto"."""
Settings = Mapping[str, Any]

_kept: dict[tuple[str, str], Samples] = {}
"""The sources of `keep_open`, by absolute path and digest."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The place of the held-out text in each source.

    Attributes:
        where: "blocks" represent a source whose files differ. Releases up to 0.5.0 held out the "end".
        seq_len: ``data.origin_seq_len``, unless that is the run's own length.
    """

    where: Where
    seq_len: int | None = None


AT_END = Placement("end")


@dataclass(frozen=True, slots=True)
class StandIn:
    """Takes the place of a source of weight 0 without files, so that the run keeps its identity and positions.

    It is empty if the site has never had the files.
    """

    path: str
    digest: str
    sequences: int
    vocab_size: int = 0

    def __len__(self) -> int:
        return self.sequences

    def read(self, ids: npt.NDArray[np.int64]) -> Sequences:
        raise Absent(
            f"data.sources.path: {self.path} is missing or has changed, but this island still has to read it; restore "
            "it, or give it the weight 0 with `amend --weights` too"
        )


def open_sources(config: RunConfig) -> dict[str, Samples]:
    """Open and check the island's sources, by path. Raises UserError, and for suspect files only in a new run."""
    spare = spare_sources(config)
    opened = {}
    keep_open({})
    for source in config.data.sources:
        if is_optional(spare, source.path):
            opened[source.path] = _open_optional(config, source, spare[source.path])
            continue
        require_share(source)
        if source.has_parts and source.weight and _is_first_rank():  # it looks at each file
            check_divided_input(source, is_new_run=is_new(config))
        try:
            samples = _open_for_run(config, source, spare)
        except UserError as error:
            raise type(error)(f"{error}{_retirement_hint(config, source)}") from error
        if source.weight and (suspicions := getattr(samples, "suspicions", "")) and is_new(config):
            raise UserError(suspicions)
        opened[source.path] = samples
    return opened


def _is_first_rank() -> bool:
    return os.environ.get("RANK", "0") == "0"


def _open_optional(config: RunConfig, source: DataSource, recorded: Mapping[str, Any]) -> Samples:
    """Take whatever files are here, so that a site can replace a wrong copy. The run's weights name the right one."""
    # Another rank must not repeat a preparation that has failed on the first.
    table = source if _is_first_rank() else replace(source, prepare_from="")
    try:
        _require_not_deferred(config, source, recorded["digest"])
        return open_optional(config, table, recorded["digest"])
    except UserError as error:
        if _is_first_rank():
            logger.warning(
                "%s cannot be read, so the island stops once it gets weight: %s", source.path, error
            )
        return StandIn(source.path, recorded["digest"], recorded["sequences"])


def _require_not_deferred(config: RunConfig, source: DataSource, recorded_digest: str) -> None:
    """Keep a job's GPUs from waiting for an optional source, unless the island cannot go on without it."""
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return
    is_taken_on = IslandPaths(island_folder(config)).preparing_later.exists()
    if is_unprepared(source):
        takes_long = not source.prepare_from.startswith(assets.PREFIX)
    else:
        takes_long = is_taken_on and not is_verified(source.path)
    if not takes_long:
        return
    # `data prepare` may be working on another source than one that the island has already had.
    if is_taken_on and not recorded_digest:
        raise Absent("`data prepare` has not finished it")
    if source.path not in due_paths(config) and not is_small(source):
        raise Absent("a job does not prepare it before then; run `torchtitan-diloco data prepare`")


def open_optional(config: RunConfig, source: DataSource, recorded_digest: str) -> Samples:
    """Open an optional source. Raises UserError, also for suspect files unless an earlier job has taken them."""
    require_share(source)
    if recorded_digest:
        samples = _open_for_run(config, source, {})
    else:  # its input is judged as that of a new run
        samples = open_samples(source, config.model.hf_assets_path, config.training.seq_len)
    if samples.digest != recorded_digest and (suspicions := getattr(samples, "suspicions", "")):
        raise UserError(suspicions)
    return samples


def _open_for_run(config: RunConfig, source: DataSource, known: Identities) -> Samples:
    tokenizer_dir = config.model.hf_assets_path
    seq_len = config.training.seq_len
    try:
        return reopen(source, tokenizer_dir, seq_len, known)
    except CopiedFiles:
        if is_new(config):
            raise
    # A run that has begun must be able to prepare its corpus again, as after a purge.
    Builder(tokenizer_dir, seq_len, accepts_copies=True).build(source)
    return reopen(source, tokenizer_dir, seq_len, known)


def require_share(source: DataSource) -> None:
    """Raise UserError for a divided corpus of which the table does not say what the site stores."""
    if not source.share and is_divided(source.path):
        raise UserError(
            f"data.sources.divided: is not set, but {source.path} is a divided corpus; give another path, or set it "
            f'and give this island the data.share that `plan` proposes, or "{EVERYTHING}" if its site stores everything'
        )


def _retirement_hint(config: RunConfig, source: DataSource) -> str:
    if not source.weight:
        return (
            "\nA source of weight 0 may be absent only if a checkpoint here records it; in a new run or a branch, "
            "remove its table"
        )
    if len(config.data.sources) > 1 and not is_new(config):
        return "\nTo continue without this source, set weight = 0 in its table (docs/guides/data.md#retire-a-source)"
    return ""


def keep_open(opened: Mapping[str, Samples]) -> None:
    """Let `reopen` return these sources, by path, instead of any earlier ones. Opening one costs a ``stat`` per file."""
    _kept.clear()
    _kept.update({(os.path.abspath(path), samples.digest): samples for path, samples in opened.items()})


def reopen(source: DataSource, tokenizer_dir: str | Path, seq_len: int, known: Identities) -> Samples:
    """Like `open_samples`, for a run that has opened the ``known`` sources before. It may return a `StandIn`."""
    if (identity := known.get(source.path)) is None:
        return open_samples(source, tokenizer_dir, seq_len)
    if (samples := _kept.get((os.path.abspath(source.path), identity["digest"]))) is not None:
        return samples
    if source.weight:
        return open_samples(source, tokenizer_dir, seq_len)
    with suppress(UserError):  # a source of weight 0 may be gone
        samples = open_samples(replace(source, prepare_from=""), tokenizer_dir, seq_len)
        if samples.digest == identity["digest"]:
            return samples
    return StandIn(source.path, identity["digest"], identity["sequences"])


def open_samples(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> Samples:
    """The samples of a source, which is prepared and checked first. Raises UserError as ``source_digest`` does."""
    if source.has_parts or is_divided(source.path):
        return _open_divided(source, tokenizer_dir, seq_len)
    if reads_token_files(source):
        corpus = _open_tokens(source, tokenizer_dir, seq_len)
        if len(corpus) == 0:
            raise UserError(
                f"data.sources.path: {source.path} has {corpus.tokens} tokens, fewer than one sequence of "
                f"training.seq_len {seq_len}"
            )
        return corpus
    source_digest(source, tokenizer_dir, seq_len)
    rows = open_corpus(Path(source.path))
    return rows if rows.manifest.seq_len == seq_len else JoinedRows(rows, seq_len)


def source_digest(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> str:
    """Digest of a source, which is prepared and checked first where that has not been done.

    Raises UserError when it is absent, damaged, or was made for another tokenizer or sequence length.
    """
    if source.has_parts or is_divided(source.path):
        return _open_divided(source, tokenizer_dir, seq_len).digest
    if reads_token_files(source):
        return _open_tokens(source, tokenizer_dir, seq_len).digest
    Builder(tokenizer_dir, seq_len).build(source)
    return verify_once(source.path).digest


def _open_divided(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> DividedCorpus:
    """Without a share, only the common part is opened, which is enough for the identity and the held-out text."""
    if source.has_parts:
        Builder(tokenizer_dir, seq_len).build(source)
    folders = checked_parts(source.path, source.share, scan=True)
    parts = {
        number: open_samples(DataSource(path=str(folder), seq_len=source.seq_len), tokenizer_dir, seq_len)
        for number, folder in folders.items()
    }
    division = load_division(source.path)
    corpus = DividedCorpus(source.path, division, parts)
    # As for an undivided corpus, equal texts are judged once, when their hashes become known.
    is_judged = division.kind != "tokens" and all(file.sha256 for file in division.files)
    if source.share and not (corpus.suspicions or is_judged):
        corpus.suspicions = repeats_across_parts(source.path, folders, source.share)
    return corpus


def _open_tokens(source: DataSource, tokenizer_dir: str | Path, seq_len: int) -> TokenCorpus:
    if source.prepare_from:
        raise UserError(
            f"data.sources.prepare_from: {source.path} names token files, which are used as they are; remove the "
            "setting, or give a new folder as path"
        )
    return open_token_corpus(source.path, tokenizer_dir, seq_len)


def is_verified(path: str | Path) -> bool:
    """Return whether a job can use the corpus without reading all of it. Raises UserError if files are missing.

    Of a divided corpus, this covers the common part.
    """
    path = typical_part(str(path))
    return TokenSource(path).is_verified() if is_token_source(path) else has_stamp(Path(path))


def require_embeddings(samples: Samples, path: str, *, size: int, written: bool) -> None:
    """Like `require_vocabulary` for an opened source. Of token files, the one with the largest id is named."""
    if isinstance(samples, TokenCorpus):
        path = str(max(samples.files, key=lambda file: file.largest).path)
    require_vocabulary(path=path, needed=samples.vocab_size, size=size, written=written)


def identities(config: RunConfig, opened: Mapping[str, Samples]) -> dict[str, dict[str, Any]]:
    """Identify the result of `open_sources`."""
    spare = spare_sources(config)
    found: dict[str, dict[str, Any]] = {}
    for path, samples in opened.items():
        found[path] = {"digest": samples.digest, "sequences": len(samples)}
        if is_optional(spare, path):
            found[path][OPTIONAL] = True
    return found


def spare_sources(config: RunConfig) -> Identities:
    """Return the sources of weight 0 without whose files a job can start.

    A source is *optional* if the island's file has never given it weight, and the islands share elastic data. Any other
    is *retired* if a checkpoint here identifies it.
    """
    paths = [source.path for source in config.data.sources if not source.weight]
    if not paths:
        return {}
    recorded: dict[str, Mapping[str, Any]] = {}
    for settings in (*saved_settings(config), *origin_settings(config)):
        if CORPORA in settings and settings["training"]["seq_len"] == config.training.seq_len:
            recorded = {path: one for path, one in settings[CORPORA].items() if path in paths} | recorded
    if config.data.has_optional_sources:
        return {path: recorded.get(path, _UNSEEN) for path in paths}
    return {path: {**one, OPTIONAL: False} for path, one in recorded.items() if one["digest"]}


def is_optional(known: Identities, path: str) -> bool:
    return bool(known.get(path, {}).get(OPTIONAL))


def added_sources(config: RunConfig, now: Identities) -> list[str]:
    """Return the paths of the sources with weight that the island's checkpoint does not know."""
    record = resumed_record(config)
    saved = record.settings.get(CORPORA, now) if record else now
    digests = {one["digest"] for one in saved.values()}
    return [one.path for one in config.data.sources if one.weight and now[one.path]["digest"] not in digests]


def is_new(config: RunConfig) -> bool:
    """Return whether nothing here shows that the run has begun."""
    islands = _island_folders(config).values()
    has_ledger = any(os.path.exists(IslandPaths(folder).ledger) for folder in islands)
    return not has_ledger and next(saved_settings(config), None) is None


def held_out_placement(config: RunConfig) -> Placement:
    where: Where = "end" if config.data.held_out_from == "end" else "blocks"
    length = config.data.origin_seq_len
    return Placement(where, None if length == config.training.seq_len else length)


def recorded_placement(settings: Settings) -> Placement:
    where: Where = resolved_choices(settings)["data.held_out_from"]
    length = settings.get("data", {}).get("origin_seq_len")
    return Placement(where, None if length == settings.get("training", {}).get("seq_len") else length)


def saved_settings(config: RunConfig) -> Iterator[Settings]:
    """Yield the settings in the newest checkpoint of this island, and then of the others in its run folder."""
    for number in dict.fromkeys([config.island.id, *_island_folders(config)]):
        with suppress(OSError):  # another island may be deleting a checkpoint
            if record := resumed_record(replace(config, island=replace(config.island, id=number))):
                yield record.settings


def _island_folders(config: RunConfig) -> dict[int, Path]:
    with suppress(OSError, UserError):  # the run may have no folder on this machine
        return RunPaths(run_folder(config)).island_folders()
    return {}


def origin_settings(config: RunConfig) -> Iterator[Settings]:
    """Yield the settings of the run that this one branches from. Only one island may have its checkpoint."""
    paths = [
        config.checkpoint.initial_load_path,
        *(table.settings.get(_ORIGIN_SETTING) for table in config.islands),
    ]
    for folder in map(Path, filter(None, paths)):
        with suppress(OSError, UserError):  # the island that loads it reports damage
            if record := ModelRecord.read(folder, {}, _ORIGIN_SETTING, tokenizer=False):
                yield record.settings
            elif StepPaths(folder).description.exists():
                yield {}
