"""Resolve a branch as its job does, so that estimates use its own length and the mixture that it trains on."""

from contextlib import suppress
from copy import deepcopy
from pathlib import Path

from torchtitan_diloco.config.branches import is_branch, with_known_cooldown
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.stages import stage_names, written_plan
from torchtitan_diloco.data.reading.file_mixture import file_weights
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.stages import by_run_name, weights_after
from torchtitan_diloco.outer.history.weights import Weight, with_shares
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
    merged = point.merged_tokens() or 0
    weights = _with_written_shares(inherited_weights(view, point), view, merged)
    for sources in (
        config.data.sources,
        *(table.settings.get("data.sources", []) for table in config.islands),
    ):
        for source in sources:
            source.weight = weights.get(source.path, source.weight)
    if 0 < merged < (budget := config.training.tokens or 0):
        config.training.cooldown_tokens = Count(budget - merged)
        config.stages = [stage for stage in config.stages if stage.at_tokens > merged]
    return config


def _with_written_shares(inherited: dict[str, float], view: RunConfig, merged: int) -> dict[str, Weight]:
    """Return the ``inherited`` weights, by path, with the shares that the file has at ``merged`` tokens, as the job does."""
    if not inherited:
        return {}
    names = dict(zip(view.data.paths, stage_names(view.data.sources), strict=True))
    own = file_weights(view)
    written = weights_after(own, [stage for stage in written_plan(view) if stage.at_tokens <= merged])
    weights = with_shares(own | by_run_name(inherited, names), written)
    return {path: weights[name] for path, name in names.items()}
