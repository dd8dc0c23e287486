"""Check the files that a run reads: whether they are here, whole and large enough, and held out where they should be."""

import glob
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.parsing.expansion import Unexpanded, island_paths, unexpanded
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.catalog import lacks_tokenizer_files
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.tokenizer import WITHOUT_BOS, tokenizer_folder
from torchtitan_diloco.config.validation.warnings import HOLD_OUT, NOT_HELD_OUT
from torchtitan_diloco.data.divided.index import PARTS, is_divided, load_division, part_folder, typical_part
from torchtitan_diloco.data.manifest import FILE_NAME, load_manifest, verify_sizes
from torchtitan_diloco.data.reading.checks import optional_source_warning
from torchtitan_diloco.data.reading.corpus_size import require_batch
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.store.migrations.chat import EARLIER
from torchtitan_diloco.store.model_record import BOS, CORPORA
from torchtitan_diloco.util.files import nearest_there

_BRING = "copy it here, or correct the path"
FETCH = "run `torchtitan-diloco data prepare` with the run's file first"
_SMALL_BYTES = 8 << 20
"""Conversations of this size are encoded in seconds."""


def absent_paths(config: RunConfig) -> Iterator[Finding]:
    """Yield a warning for each missing local path and incomplete corpus. URLs are not checked."""
    yield from map(Finding.of, unexpanded(config, island_paths(config)))
    try:
        if not (isinstance(config.model.hf_assets_path, Unexpanded) or lacks_tokenizer_files(config)):
            tokenizer_folder(config.model.hf_assets_path)
    except UserError as e:
        yield Finding(str(e), FETCH if config.model.hf_assets_repo else _BRING)
    yield from absent_sources(config)
    for i, source in enumerate(config.data.sources):
        if warning := optional_source_warning(config, i):
            yield warning
        if source.weight and os.path.isfile(Path(source.path, FILE_NAME)):
            try:
                verify_sizes(source.path, setting=f"data.sources[{i}].path")
            except UserError as error:  # as with an absent corpus, a copy may be under way
                yield Finding.of(error)
    for key, path in (
        ("checkpoint.initial_load_path", config.checkpoint.initial_load_path),
        ("training.dataset_path", None if config.data.sources else config.training.dataset_path),
        ("parallelism.pipeline_parallel_schedule_csv", config.parallelism.pipeline_parallel_schedule_csv),
    ):
        if path and "://" not in path and _absent(path):
            yield Finding(f'{key}: "{path}" does not exist', _BRING)


def absent_sources(config: RunConfig) -> Iterator[Finding]:
    """Yield a warning for each source that is neither here, nor can be prepared here."""
    for i, source in enumerate(config.data.sources):
        if not (
            source.weight and _absent(source.path)
        ):  # the run's checkpoints may stand in for one without weight
            continue
        if not source.prepare_from:
            yield from _absent_corpus(source.path, f"data.sources[{i}].path")
        elif lacks_input(source):
            yield Finding(f'data.sources[{i}].prepare_from: "{source.prepare_from}" does not exist', _BRING)


def unsupplied_sources(config: RunConfig) -> Iterator[Finding]:
    """Yield an error for each absent source of which no copy has begun, unless the job's own set-up may provide it."""
    for i, source in enumerate(config.data.sources):
        awaited = source.prepare_from or source.path
        if isinstance(awaited, Unexpanded) or _may_appear_in_job(config, awaited):
            continue
        alone = replace(config, data=replace(config.data, sources=[source]))
        if (absent := next(absent_sources(alone), None)) and not _has_begun(awaited):
            yield Finding(
                absent.message.replace("[0]", f"[{i}]", 1)
                + ", so the job would fail after its wait in the queue",
                f"{absent.remedy}. A copy that has begun is enough, and so is the empty folder of a corpus",
                severity="error",
            )


def _may_appear_in_job(config: RunConfig, path: str) -> bool:
    """A container has absolute paths of its own, and ``slurm.setup`` may stage a corpus, also on a node's own disk."""
    if config.slurm.image and os.path.isabs(path):
        return True
    if not config.slurm.setup:
        return False
    devices = {nearest_there(Path(one)).stat().st_dev for one in (path, config.job.dump_folder)}
    return len(devices) > 1 or any(Path(path).name in line for line in config.slurm.setup)


def _has_begun(path: str) -> bool:
    """A pattern's or a file's folder may be waiting for the copy, and rsync gives a file a hidden name at first."""
    from torchtitan_diloco.data.tokens.listing import Location  # slow: imports NumPy

    place = Location.of(path)
    if not place.is_single:
        return place.root != Path() and os.path.isdir(place.root)
    name = glob.escape(Path(path).name)
    is_file = bool(Path(path).suffix)
    is_empty = is_file and os.path.isdir(place.root) and not any(place.root.glob("*"))
    return is_empty or any(any(place.root.glob(pattern)) for pattern in (f"{name}.*", f".{name}.??????"))


def lacks_input(source: DataSource) -> bool:
    """Return whether a source's ``prepare_from`` names nothing that this machine has or can download."""
    made_from = source.prepare_from
    found = made_from.startswith(("bundled:", "hf:")) or any(glob.iglob(made_from, recursive=True))
    return not found and _absent(made_from)


def _absent_corpus(path: str, key: str) -> Iterator[Finding]:
    """A Megatron prefix or a pattern names files without being one."""
    from torchtitan_diloco.data.tokens.listing import is_present, is_token_source  # slow: imports NumPy

    if not is_token_source(path):
        yield Finding(f'{key}: folder "{path}" does not exist', "make it with `data prepare`")
    elif not is_present(path):
        yield Finding(f'{key}: "{path}" does not exist', _BRING)


def _absent(path: str) -> bool:
    try:
        return not isinstance(path, Unexpanded) and not resolve(path).exists()
    except (OSError, ValueError, UserError):
        return True


def lost_bos(config: RunConfig) -> Iterator[Finding]:
    """Yield an error for each corpus that `data prepare` has made again without the BOS token that the run has had."""
    for i, source in enumerate(config.data.sources):
        folder = typical_part(source.path)
        if source.prepare_from or not source.weight or not os.path.exists(Path(folder, WITHOUT_BOS)):
            continue
        record = resumed_record(config)
        if not (record and record.settings.get(BOS, True)):
            continue
        recorded = record.settings.get(CORPORA, {}).get(source.path, {})
        sequences = load_manifest(folder).counts.sequences
        if is_divided(source.path):
            sequences = load_division(source.path).scaled(sequences)
        if recorded.get("sequences", 0) > sequences:
            yield Finding(
                f"data.sources[{i}].path: {source.path} lacks the BOS token, and is shorter than the run's corpus",
                "remove it, and prepare it again with --bos always",
                severity="error",
            )


def require_full_batches(config: RunConfig, ranks: int, sequences: int) -> None:
    """Raise UserError unless an island's share of the sources' ``sequences`` fills a batch of all its ranks."""
    layout = config.parallelism
    per_replica = (
        layout.tensor_parallel_degree * layout.pipeline_parallel_degree * layout.context_parallel_degree
    )
    require_batch(
        path=", ".join(config.data.paths),
        sequences=sequences,
        seq_len=config.training.seq_len,
        num_islands=config.semi_sync.num_islands,
        dp_ranks=max(1, ranks // per_replica),
        local_batch_size=config.training.local_batch_size,
    )


def require_conversations(config: RunConfig, *, is_launch: bool) -> None:
    """Check an island's files of conversations, and log those that are too long. Raises UserError.

    Only a launch requires that the files are here, and takes the time to encode a large one.
    """
    if not (config.training.dataset_path or config.validation.dataset_path):
        return
    from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer  # slow: imports NumPy
    from torchtitan_diloco.data.reading.chat import Conversations, chat_files

    if config.training.chat_encoding == EARLIER:  # that encoding needs TorchTitan, so the islands check
        return
    for file in chat_files(config):
        if is_launch or (_is_small(file.path) and _has_tokenizer(config)):
            tokenizer = open_tokenizer(tokenizer_folder(config.model.hf_assets_path))
            Conversations(file, tokenizer, config.training.seq_len)


def _is_small(path: str) -> bool:
    return os.path.isfile(resolve(path)) and resolve(path).stat().st_size <= _SMALL_BYTES


def _has_tokenizer(config: RunConfig) -> bool:
    return os.access(resolve(config.model.hf_assets_path) / "tokenizer.json", os.R_OK)


def overlap_warnings(config: RunConfig, corpus: str, setting: str) -> list[Finding]:
    """Return a warning for each source that is ``corpus``, is a copy of it, or has an input file in common with it."""
    marks = _marks(corpus)
    paths = dict.fromkeys(source.path for own in island_configs(config) for source in own.data.sources)
    return [
        Finding(f"{setting}: {corpus} holds data of the training source {path}, {NOT_HELD_OUT}", HOLD_OUT)
        for path in paths
        if marks & _marks(path)
    ]


def _marks(corpus: str) -> set[str]:
    """Identify a corpus by its path and, if it is on this machine, by its contents and input files."""
    from torchtitan_diloco.data.tokens.listing import find_files, is_token_source  # slow: imports NumPy

    marks = set()
    with suppress(UserError, OSError, ValueError):  # the corpus is elsewhere, or other checks report it
        marks.add(os.path.realpath(corpus).removesuffix(".bin").removesuffix(".idx"))
        if is_divided(corpus):
            return marks.union(*(_marks(str(part_folder(corpus, number))) for number in range(PARTS)))
        if is_token_source(corpus):
            return marks | {os.path.realpath(file) for file in find_files(corpus)}
        manifest = load_manifest(corpus)
        marks.add(manifest.content_sha256)
        marks |= {f"{file.sha256} {manifest.text_key}" for file in manifest.sources if file.bytes}
    return marks
