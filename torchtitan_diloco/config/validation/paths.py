"""Find missing paths: a warning during validation, an error at startup."""

import glob
from collections.abc import Iterator

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.own_tokenizer import lacks_tokenizer_files
from torchtitan_diloco.config.parsing.expansion import Unexpanded, island_paths, unexpanded
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.errors import Finding, UserError

_BRING = "copy it here, or correct the path"


def absent_paths(config: RunConfig) -> Iterator[Finding]:
    """Yield a message for each missing local path; URLs are not checked."""
    yield from map(Finding.of, unexpanded(config, island_paths(config)))
    try:
        if not (isinstance(config.model.hf_assets_path, Unexpanded) or lacks_tokenizer_files(config)):
            tokenizer_folder(config.model.hf_assets_path)
    except UserError as e:
        yield Finding(str(e), _BRING)
    for i, source in enumerate(config.data.sources):
        if not source.weight:  # the run's checkpoints may stand in for it
            continue
        made_from = source.prepare_from
        found = made_from.startswith(("bundled:", "hf:")) or any(glob.iglob(made_from, recursive=True))
        if made_from and not found and _absent(made_from) and _absent(source.path):
            yield Finding(f'data.sources[{i}].prepare_from: "{made_from}" does not exist', _BRING)
        elif not made_from and _absent(source.path):
            yield from _absent_corpus(source.path, f"data.sources[{i}].path")
    for key, path in (
        ("checkpoint.initial_load_path", config.checkpoint.initial_load_path),
        ("training.dataset_path", None if config.data.sources else config.training.dataset_path),
        ("parallelism.pipeline_parallel_schedule_csv", config.parallelism.pipeline_parallel_schedule_csv),
    ):
        if path and "://" not in path and _absent(path):
            yield Finding(f'{key}: "{path}" does not exist', _BRING)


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
