"""Detect from the settings alone that a run evaluates on its training data, or its islands on different data."""

import os

from torchtitan_diloco.config.parsing.islands import island_configs
from torchtitan_diloco.config.schema.run import RunConfig, ValidationConfig
from torchtitan_diloco.config.schema.titan_names import is_dataset
from torchtitan_diloco.errors import Finding

NOT_HELD_OUT = "so its loss is not a held-out loss"
HOLD_OUT = "use a separate corpus, or data.held_out"


def held_out_warnings(config: RunConfig) -> list[Finding]:
    """Return a warning if an island validates on its training.dataset, and if the islands' samples differ."""
    found = []
    for own in island_configs(config):
        training, validation = own.training, own.validation
        if not validation.enable:
            continue
        paths = {path and os.path.realpath(path) for path in (training.dataset_path, validation.dataset_path)}
        # The user's own loader may tell its two sets apart by another field.
        is_known = is_dataset(training.dataset) or training.dataset_path
        if is_known and not own.data.sources and training.dataset == validation.dataset and len(paths) == 1:
            found.append(
                Finding(
                    f'validation.dataset: "{training.dataset}" is also training.dataset, {NOT_HELD_OUT}',
                    HOLD_OUT,
                )
            )
    return [*dict.fromkeys(found), *_different_samples(config)]


def _different_samples(config: RunConfig) -> list[Finding]:
    """Compare the islands' tables. Paths differ between sites, so `status` compares the data itself."""
    sizes, data, own_sources = {}, set(), set()
    for table, own in zip(config.islands, island_configs(config), strict=False):
        validation, p = own.validation, own.parallelism
        if not validation.enable:
            continue
        ranks = table.nodes * (table.ranks or 1)
        readers = max(
            1, ranks // (p.tensor_parallel_degree * p.pipeline_parallel_degree * p.context_parallel_degree)
        )
        batches = max(0, validation.steps) * own.training.local_batch_size * readers
        sizes[table.id] = validation.sequences or batches or "all"
        data.add((validation.dataset, bool(validation.dataset_path)))
        if not (
            own.data.shared or validation.dataset_path or validation.dataset != ValidationConfig().dataset
        ):
            own_sources.add(frozenset(os.path.basename(os.path.normpath(s.path)) for s in own.data.sources))
    consequence = "so their held-out losses are not comparable"
    if len(data) > 1 or (config.data.held_out and len(own_sources) > 1):
        return [
            Finding(
                f"validation.dataset_path: the islands validate on different data, {consequence}",
                "give all of them the same corpus",
            )
        ]
    if len(set(sizes.values())) > 1:
        listed = ", ".join(f"island {island}: {size}" for island, size in sizes.items())
        return [
            Finding(
                f"validation.sequences: the islands validate on different numbers of sequences ({listed}), {consequence}",
                "set it for the whole run, instead of validation.steps",
            )
        ]
    return []
