"""Check a configuration's corpora before a job is submitted, from manifests, headers and stamps. Skips absent corpora."""

import os
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

from torchtitan_diloco import assets
from torchtitan_diloco.config.branches import with_cooldown
from torchtitan_diloco.config.parsing.expansion import Unexpanded
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.resolved import shown
from torchtitan_diloco.config.schema.run import DataSource, RunConfig, ValidationConfig
from torchtitan_diloco.data.divided.index import is_divided, typical_part
from torchtitan_diloco.data.manifest import FILE_NAME, load_manifest
from torchtitan_diloco.data.reading.listed import GUIDE
from torchtitan_diloco.data.site.progress import is_unprepared
from torchtitan_diloco.errors import Finding, UserError

_VALIDATION = "validation.dataset_path"
_TEXT_SUFFIXES = frozenset({".txt", ".jsonl", ".parquet"})


def corpus_problems(config: RunConfig) -> Iterator[str]:
    """Yield a message for each corpus that is damaged, or was made for another sequence length or tokenizer."""
    tokenizer = config.model.hf_assets_path
    lengths = {
        f"data.sources[{i}].path": source.row_length(config.training.seq_len)
        for i, source in enumerate(config.data.sources)
    }
    for setting, path in _token_sources(config):
        try:
            _check_token_files(config, path, setting)
        except UserError as error:
            yield Finding.of(error)
    for setting, path in _corpora(config):
        if not os.access(Path(path, FILE_NAME), os.R_OK):
            continue
        from torchtitan_diloco.data.preparing.sources import check_fits, check_seq_len

        try:
            manifest = load_manifest(path, setting=setting)
            seq_len = lengths.get(setting) or manifest.row_length(config.training.seq_len)
            if os.access(assets.resolve(tokenizer) / "tokenizer.json", os.R_OK):
                check_fits(manifest, path, tokenizer, seq_len)
            else:
                check_seq_len(manifest, path, seq_len)
            _require_validation_sequence(config, setting, manifest.counts.tokens)
        except UserError as error:
            yield Finding.of(error)


def share_problems(config: RunConfig) -> Iterator[Finding]:
    """Yield a finding for each divided corpus of which this machine does not hold the island's share, verified."""
    for i, source in enumerate(config.data.sources):
        is_known = not isinstance(source.path, Unexpanded)  # only the job may have the path's variables
        if is_unprepared(source):  # its preparation checks it
            continue
        if is_known and (source.share or is_divided(source.path)) and not is_spare(config, source):
            try:
                _check_share(config, source, f"data.sources[{i}].path")
            except UserError as error:
                yield Finding.of(error)


def _check_share(config: RunConfig, source: DataSource, setting: str) -> None:
    from torchtitan_diloco.data.divided.parts import (
        DividedCorpus,
        checked_parts,  # slow: imports Arrow
    )
    from torchtitan_diloco.data.reading.held_out import split
    from torchtitan_diloco.data.reading.samples import is_verified, open_samples, require_share

    require_share(source)
    # Only its hash tells a file from another of the same size.
    if not all(map(is_verified, checked_parts(source.path, source.share, setting).values())):
        raise UserError(
            f"{setting}: this island's share of {source.path} has not been verified here; run `torchtitan-diloco data "
            f"verify {shlex.quote(source.path)} --share {shlex.quote(source.share)}`"
        )
    if os.access(assets.resolve(config.model.hf_assets_path) / "tokenizer.json", os.R_OK):
        whole = cast(
            DividedCorpus, open_samples(source, config.model.hf_assets_path, config.training.seq_len)
        )
        if whole.suspicions and _refuses_suspects(config, typical_part(source.path)):
            raise UserError(whole.suspicions)
        cast(DividedCorpus, split(whole, config.data.held_out)[0]).layout()


def option_problems(config: RunConfig) -> Iterator[str]:
    """Yield a message for each source with ``prepare_from`` whose corpus was prepared with other options."""
    tokenizer = config.model.hf_assets_path
    for source in config.data.sources:
        files = Path(source.path, FILE_NAME), assets.resolve(tokenizer) / "tokenizer.json"
        if (
            not source.prepare_from
            or is_spare(config, source)
            or not all(os.path.isfile(file) for file in files)
        ):
            continue
        from torchtitan_diloco.data.preparing.options import check_options  # slow: imports the tokenizers

        try:
            manifest = load_manifest(source.path)
        except UserError:  # ``corpus_problems`` reports it
            continue
        try:
            check_options(manifest, source, tokenizer)
        except UserError as error:
            yield Finding.of(error)


def unprepared_sources(config: RunConfig) -> Iterator[Finding]:
    """Yield a finding for each source that exists here, but is neither a prepared corpus nor token files."""
    for i, source in enumerate(config.data.sources):
        path = source.path
        is_made = is_divided(path) or os.path.lexists(Path(path, FILE_NAME))
        if source.prepare_from or source.has_parts or is_made or not os.access(path, os.R_OK):
            continue
        from torchtitan_diloco.data.tokens.listing import is_token_source  # slow: imports NumPy

        if is_token_source(path) or is_spare(config, source):
            continue
        start = f"data.sources[{i}].path: no prepared corpus at {path}"
        remedy = f"set prepare_from = {shown(path)} and give a new folder as path, or run `torchtitan-diloco data prepare`"
        if os.path.isfile(path) or _holds_only_text(Path(path)):
            yield Finding(f"{start}, which holds raw data", remedy, severity="error")
        else:  # a job may be queued while its corpus is being copied
            yield Finding(
                f"{start}, which has no {FILE_NAME}", f"finish copying it or, for raw data, {remedy}"
            )


def _holds_only_text(folder: Path) -> bool:
    entries = list(folder.glob("*"))
    return bool(entries) and all(_TEXT_SUFFIXES.intersection(entry.suffixes) for entry in entries)


def _check_token_files(config: RunConfig, path: str, setting: str) -> None:
    """Check the files' headers and, if they have been verified, their ids. Raises UserError."""
    from torchtitan_diloco.data.tokens.reader import (
        require_tokenizer,  # slow: imports Arrow
        vocabulary_of,
    )
    from torchtitan_diloco.data.tokens.source import TokenSource

    source = TokenSource(path, setting)
    files = source.describe()
    if (suspicions := source.suspicions(files)) and _refuses_suspects(config, path):
        raise UserError(suspicions)
    tokenizer = config.model.hf_assets_path
    if os.access(assets.resolve(tokenizer) / "tokenizer.json", os.R_OK):
        require_tokenizer(files, vocabulary_of(tokenizer), tokenizer, setting)
    _require_validation_sequence(config, setting, sum(file.tokens for file in files) - 1)


def _require_validation_sequence(config: RunConfig, setting: str, inputs: int) -> None:
    """Raise UserError if the corpus in ``setting`` is that of the validation, and its ``inputs`` fill no sequence."""
    if setting == _VALIDATION and inputs < config.training.seq_len:
        raise UserError(
            f"{setting}: {config.validation.dataset_path} has fewer tokens than one sequence of training.seq_len "
            f"{config.training.seq_len}; give a larger corpus"
        )


def _refuses_suspects(config: RunConfig, path: str) -> bool:
    from torchtitan_diloco.data.reading.samples import is_new  # slow: imports Arrow

    return any(typical_part(one.path) == path and one.weight for one in config.data.sources) and is_new(
        config
    )


def document_warnings(config: RunConfig) -> list[str]:
    """Return the warnings about the contents of an island's token files, and how their documents begin and end."""
    found: list[str] = list(_absent_but_needed(config))
    sources = list(_token_sources(config))
    if not sources and len(config.data.sources) < 2:
        return found
    from torchtitan_diloco.data.reading.framing import framing_warnings  # slow: imports Arrow
    from torchtitan_diloco.data.tokens.reader import tokenizer_warnings, vocabulary_of
    from torchtitan_diloco.data.tokens.source import TokenSource, duplicates

    for setting, path in sources:
        with suppress(UserError):  # see `corpus_problems`
            source = TokenSource(path, setting)
            files = source.describe()
            if not _refuses_suspects(config, path):
                suspicions = Finding.of(source.suspicions(files))
                found += [Finding(line, suspicions.remedy) for line in suspicions.message.splitlines()]
            found += [Finding.of(one).within(setting) for one in duplicates(files)]
            vocabulary = vocabulary_of(config.model.hf_assets_path)
            found += [Finding.of(one).within(setting) for one in tokenizer_warnings(files, vocabulary)]
    return [*found, *framing_warnings(config)]


def _absent_but_needed(config: RunConfig) -> Iterator[Finding]:
    for i, source in enumerate(config.data.sources):
        if source.weight or source.prepare_from:
            continue
        from torchtitan_diloco.data.tokens.listing import is_present  # slow: imports NumPy

        if not (is_present(source.path) or is_spare(config, source)):
            yield (
                Finding(
                    f"data.sources[{i}].path: {source.path} does not exist, and is needed despite its weight of 0, because "
                    "no checkpoint here records it",
                    "copy it, or remove its table in a new run or a branch",
                )
            )


def is_spare(config: RunConfig, source: DataSource) -> bool:
    """Return whether a job can start without a source's files, since it is optional or retired."""
    if source.weight:
        return False
    from torchtitan_diloco.data.reading.samples import spare_sources  # slow: imports Arrow

    return source.path in spare_sources(config)


def is_retired(config: RunConfig, source: DataSource) -> bool:
    """Return whether the island is done with a source's files."""
    if source.weight:
        return False
    from torchtitan_diloco.data.reading.samples import is_optional, spare_sources  # slow: imports Arrow

    spare = spare_sources(config)
    return source.path in spare and not is_optional(spare, source.path)


def optional_source_warning(config: RunConfig, number: int) -> Finding | None:
    """Return a warning if the source at this index is optional, and a job could not read it. It reads no tokens."""
    source = config.data.sources[number]
    if not is_spare(config, source) or is_retired(config, source) or isinstance(source.path, Unexpanded):
        return None
    if not (problem := _why_unreadable(config, source)):
        return None
    return Finding(
        f"data.sources[{number}].path: {problem}",
        f"bring it here before the run gives it weight, or the island stops then ({GUIDE})",
    )


def _why_unreadable(config: RunConfig, source: DataSource) -> str:
    from torchtitan_diloco.data.divided.parts import checked_parts  # slow: imports Arrow
    from torchtitan_diloco.data.reading.samples import is_verified, open_optional, spare_sources
    from torchtitan_diloco.data.tokens.listing import is_present

    if is_unprepared(source):
        return f"{source.path} has yet to be prepared from {source.prepare_from}"
    if not is_present(source.path):
        return f"{source.path} does not exist"
    try:
        is_parted = source.has_parts or is_divided(source.path)
        folders = checked_parts(source.path, source.share).values() if is_parted else [Path(source.path)]
        if all(map(is_verified, folders)):  # `unverified_corpora` reports the others
            recorded = spare_sources(config)[source.path]
            open_optional(config, replace(source, prepare_from=""), recorded["digest"])
    except (UserError, OSError) as error:
        return f"{source.path} cannot be read ({error})"
    return ""


def unverified_corpora(config: RunConfig) -> Iterator[Finding]:
    """Yield a warning for each corpus that the first job would have to read in full."""
    for setting, path in _corpora(config, without=is_retired):
        from torchtitan_diloco.data.reading.samples import is_verified  # slow: imports Arrow

        with suppress(UserError, OSError):  # absent or incomplete: it may still be in transfer
            if not is_verified(path):
                yield (
                    Finding(
                        f"{setting}: {path} has not been verified here, so the first job will read all of it",
                        f"run `torchtitan-diloco data verify {shlex.quote(path)}` first",
                    )
                )


def initial_load_warnings(config: RunConfig) -> list[str]:
    """Return a warning for each part of its run's state that a branch cannot take from ``initial_load_path``."""
    views = island_configs(config)
    if not any(view.checkpoint.initial_load_path for view in views):
        return []
    from torchtitan_diloco.data.reading.branches import branch_warnings  # slow: imports Arrow

    try:
        found = branch_warnings(views)
    except UserError as error:  # an island with a checkpoint of its own does not need it
        found = [Finding.of(error)]
    for view in views:  # the origin of one island may be elsewhere, which must not hide the others' warnings
        try:
            with_cooldown(view)
        except UserError as error:
            found.append(Finding.of(error))
    return found


def _token_sources(config: RunConfig) -> Iterator[tuple[str, str]]:
    """Yield (setting, path) of the corpora that are token files on this machine."""
    is_dataset = config.validation.dataset != ValidationConfig().dataset
    for setting, path in _corpora(config):
        from torchtitan_diloco.data.tokens.listing import is_present, is_token_source  # slow: imports NumPy

        if (
            not (is_dataset and setting.startswith("validation"))
            and is_token_source(path)
            and is_present(path)
        ):
            yield setting, path


def _corpora(
    config: RunConfig, without: Callable[[RunConfig, DataSource], bool] = is_spare
) -> Iterator[tuple[str, str]]:
    """Yield (setting, path) of the training and validation data. `share_problems` checks the other parts of a share."""
    for i, source in enumerate(config.data.sources):
        if not without(config, source):
            yield f"data.sources[{i}].path", typical_part(source.path)
    if config.validation.enable and config.validation.dataset_path:
        yield _VALIDATION, config.validation.dataset_path
