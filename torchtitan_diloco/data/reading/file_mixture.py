"""The mixture that an island's file plans, from the start of its run or from a branch's origin."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.reading.epoch_cap import EpochCap
from torchtitan_diloco.data.reading.source_weights import (
    are_weights_known,
    stored_sequences,
    stored_sizes,
    wanted_weights_of,
)
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.mixing import Caps, PlannedMixture, Progress, plan_mixture
from torchtitan_diloco.outer.history.stages import weights_after
from torchtitan_diloco.outer.history.weights import Weight
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import ORIGIN_PROGRESS


def file_weights(config: RunConfig) -> dict[str, Weight]:
    """Return the weights before any stage or cap, by the sources' names in stages. See `stored_sizes` for unknown sizes."""
    data = config.data
    weights = wanted_weights_of(data.sources, stored_sizes(config), data.temperature)
    return dict(zip(stage_names(data.sources), weights, strict=True))


def file_mixture(config: RunConfig) -> PlannedMixture:
    """Plan the mixture of a file that ``as_branch`` has resolved. It has no caps unless the corpora are on this machine."""
    training = config.training
    budget = training.tokens or 0
    origin = origin_progress(config)
    begin = budget - training.cooldown_tokens if budget and training.cooldown_tokens else origin.merged
    plan = written_plan(config)
    # Without its origin at hand, a cooldown is taken to begin with the stage that its run has reached.
    weights = weights_after(file_weights(config), [stage for stage in plan if stage.at_tokens <= begin])
    if not any(weights.values()):  # such an island reads its sources equally
        weights = dict.fromkeys(weights, 1.0)
    caps = _caps(config)
    start = Progress(begin, origin.read)
    later = [stage for stage in plan if stage.at_tokens > begin]
    return PlannedMixture(start, plan_mixture(weights, later, caps, start), caps)


def _caps(config: RunConfig) -> Caps:
    data = config.data
    if not data.max_epochs:
        return Caps()
    sizes = [stored_sequences(path, config.training.seq_len) for path in data.paths]
    if not are_weights_known(data, sizes):
        return Caps()
    by_name = dict(zip(stage_names(data.sources), sizes, strict=True))
    return EpochCap.of(config).caps(by_name, config.training.tokens or 0)


def origin_progress(config: RunConfig) -> Progress:
    """Return what the origin of a branch with caps has read, as far as this machine knows. For any other run, it is nothing.

    The branch's checkpoints keep it, since the origin may be pruned. Those of release 1.1.0 lack it.
    """
    if not (config.data.max_epochs and _views_with_origin(config)):
        return Progress()
    from torchtitan_diloco.data.reading.samples import saved_settings  # slow: imports Arrow

    if saved := list(saved_settings(config)):
        return _recorded_progress(saved)
    return _progress_in_origin(config)


def read_by_origin(config: RunConfig) -> Mapping[str, float]:
    """Return the tokens that a branch's origin has read of each source, with or without caps, if this machine knows."""
    return origin_progress(config).read or _progress_in_origin(config).read


def _views_with_origin(config: RunConfig) -> list[RunConfig]:
    return [view for view in (config, *island_configs(config)) if view.checkpoint.initial_load_path]


def _progress_in_origin(config: RunConfig) -> Progress:
    if not (views := _views_with_origin(config)):
        return Progress()
    from torchtitan_diloco.data.reading.branches import keeps_step, tokens_read  # slow: imports Arrow
    from torchtitan_diloco.store.branch_point import BranchPoint

    for view in filter(keeps_step, views):
        folder = Path(view.checkpoint.initial_load_path or "")
        with suppress(UserError):  # the island that loads it reports damage
            if StepPaths(folder).description.exists():
                point = BranchPoint.read(folder)
                return Progress(point.merged_tokens() or 0, tokens_read(point, config))
    return Progress()


def _recorded_progress(records: Sequence[Mapping[str, object]]) -> Progress:
    """An island that has never had the origin records none."""
    found = [msgspec.convert(each[ORIGIN_PROGRESS], Progress) for each in records if ORIGIN_PROGRESS in each]
    return max(found, key=lambda progress: len(progress.read), default=Progress())
