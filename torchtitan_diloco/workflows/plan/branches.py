"""Resolve a branch as its job does, so that estimates use its own length and the mixture that it trains on."""

from contextlib import suppress
from copy import deepcopy
from pathlib import Path

from torchtitan_diloco.config.branches import is_branch, with_known_cooldown
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.folder import StepPaths


def as_branch(config: RunConfig) -> RunConfig:
    """Return the settings for estimates, as far as this machine has the origin. A run that is no branch keeps its own.

    ``training.cooldown_tokens`` is then the branch's own part of ``training.tokens``, even if it does not decay. The
    sources have the weights that the job begins with, and only the stages after the origin remain.
    """
    if not is_branch(config):
        return config
    with suppress(UserError):  # the checks report an origin that is absent or damaged
        config = with_known_cooldown(config)
        for view in island_configs(config):
            path = view.checkpoint.initial_load_path
            if path and StepPaths(path).description.exists():
                return _continuing(config, view, BranchPoint.read(Path(path)))
    return config


def _continuing(config: RunConfig, view: RunConfig, point: BranchPoint) -> RunConfig:
    """``view`` is the island that has the origin."""
    from torchtitan_diloco.data.reading.branches import inherited_weights, keeps_step  # slow: imports Arrow

    if not keeps_step(view):
        return config
    config = deepcopy(config)
    weights = inherited_weights(view, point)
    for sources in (
        config.data.sources,
        *(table.settings.get("data.sources", []) for table in config.islands),
    ):
        for source in sources:
            source.weight = weights.get(source.path, source.weight)
    merged = point.merged_tokens() or 0
    if 0 < merged < (budget := config.training.tokens or 0):
        config.training.cooldown_tokens = Count(budget - merged)
        config.stages = [stage for stage in config.stages if stage.at_tokens > merged]
    return config
