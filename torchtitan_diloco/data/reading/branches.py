"""Where a branch continues in its sources, and the warnings that commands print before it starts."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.branches import SWITCH, BranchSettings, inheritance
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.carry_over import SampleOrder, carry_over, described
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.run_sources import held_out_placement, retired_sources
from torchtitan_diloco.data.reading.samples import is_verified, reopen
from torchtitan_diloco.data.reading.source_weights import estimated_weights
from torchtitan_diloco.data.reading.streams import NAME_LENGTH
from torchtitan_diloco.data.tokens.listing import is_present
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint
from torchtitan_diloco.store.folder import StepPaths


def branch_positions(point: BranchPoint, order: SampleOrder, keep: bool) -> tuple[dict[str, int], list[str]]:
    """Return the positions from which a branch with ``order`` reads, and warnings. Without ``keep`` it starts at 0."""
    stored = point.positions()
    if stored is None:
        return {}, [
            Finding(
                "the checkpoint has no position in [[data.sources]], so they are read from the beginning",
                "use other data to avoid repeats",
            )
        ] * keep
    positions, warnings = carry_over(stored[0], SampleOrder(**stored[1]), order)
    if keep:
        return positions, warnings
    repeated = [s["path"] for name, s in order.sources.items() if any(n.startswith(name) for n in positions)]
    return {}, [
        Finding(
            f"the earlier run has read from {', '.join(repeated)}, and this run starts at the beginning",
            "set checkpoint.initial_load_model_only = false to continue from the earlier run's data position",
        )
    ] * bool(repeated)


def branch_warnings(views: Sequence[RunConfig]) -> list[str]:
    """Return the warnings that these islands will give, as far as their files are on this machine. Raises UserError."""
    traits = views[0].semi_sync.traits
    found = [warning for view in views for warning in _island_warnings(view)]
    if not (traits.shared_anchor or traits.per_step):
        without = [str(view.island.id) for view in views if not view.checkpoint.initial_load_path]
        if without and not all(view.checkpoint.initial_load_model_only for view in views):
            found.append(
                Finding(
                    f"island {', '.join(without)} does not set it, and reads its data from the beginning",
                    "set it for all islands",
                )
            )
    return [Finding.of(warning).within(SETTING) for warning in dict.fromkeys(found)]


def _island_warnings(config: RunConfig) -> Iterator[str]:
    checkpoint = config.checkpoint
    path = checkpoint.initial_load_path
    if (
        not path
        or checkpoint.initial_load_in_hf
        or not any(Path(path, name).exists() for name in (".metadata", StepPaths.description))
    ):
        return
    point = BranchPoint.read(Path(path))
    yield from point.warnings()
    if config.training.cooldown_tokens:
        yield from point.cooldown_warnings(config.optimizer.lr)
    sources = _ready_sources(config)
    unchecked = set(config.data.paths) - {one["path"] for one in sources.values()}
    for name in () if checkpoint.initial_load_model_only else sorted(filter(is_present, unchecked)):
        yield Finding(
            f"{name} is not verified, so only the job can tell whether it keeps its position",
            "run `data verify` first",
        )
    if config.data.sources and "dataloader" not in checkpoint.exclude_from_loading:
        order = SampleOrder(config.data.seed, config.data.shards, sources)
        yield from branch_positions(point, order, not checkpoint.initial_load_model_only)[1]
    keeps_step = not (checkpoint.initial_load_model_only or "train_state" in checkpoint.exclude_from_loading)
    if keeps_step and checkpoint.initial_load_amendments:
        inherited = inheritance(point, BranchSettings(config.semi_sync, config.optimizer.lr, sources))
        yield from inherited.warnings
        if inherited.in_file:
            yield Finding(
                f"the branch inherits the run's amendments, as if its file had {' and '.join(inherited.in_file)}",
                f"set {SWITCH} = false to drop them",
            )


def _ready_sources(config: RunConfig) -> dict[str, dict[str, Any]]:
    """Describe the sources that are verified on this machine, by name. The island checks the others."""
    sources = {}
    placement = held_out_placement(config)
    retired = retired_sources(config)
    for source, weight in zip(config.data.sources, estimated_weights(config), strict=True):
        with suppress(UserError, OSError):
            if source.path in retired or is_verified(source.path):
                whole = reopen(
                    replace(source, prepare_from="", share=""),
                    config.model.hf_assets_path,
                    config.training.seq_len,
                    retired,
                )
                samples = split(whole, config.data.held_out, placement)[0]
                entry = described(source.path, len(samples)) | {"weight": weight, "setting": source.weight}
                sources[samples.digest[:NAME_LENGTH]] = entry
    return sources
