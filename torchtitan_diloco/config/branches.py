"""Derive a branch's settings from its branch point: the amendments that it inherits, and a cooldown's schedule.

A branch continues the run as it was amended. A setting to which the branch's file gives another value than the run's file
did is the user's choice for the branch, so its amendment is not inherited.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.diloco import DataSource, SemiSyncConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.stages import stage_names
from torchtitan_diloco.config.stored_defaults import resumed_record
from torchtitan_diloco.config.validation.budget import COOLDOWN
from torchtitan_diloco.errors import Absent, Finding, UserError
from torchtitan_diloco.outer.history.amendments import BATCH_SCALE, LR_SCALE, SYNC_EVERY, WEIGHTS
from torchtitan_diloco.outer.history.in_effect import NOT_CONFIGURED
from torchtitan_diloco.outer.history.stages import (
    Plan,
    by_run_name,
    describe_stage,
    stage_request,
    weights_after,
)
from torchtitan_diloco.outer.history.weights import as_numbers, is_share
from torchtitan_diloco.store.branch_point import SETTING, BranchPoint, former_names

SWITCH = "checkpoint.initial_load_amendments"

MIN_COOLDOWN_STEPS = 10
"""Steps of the schedule that a cooldown must span."""


@dataclass(frozen=True, slots=True)
class BranchSettings:
    """The amendable settings in a branch's own configuration.

    Attributes:
        lr: ``optimizer.lr``; None if the trainer was not configured from a TOML file.
        sources: Name -> ``path``, ``text`` (see ``SampleOrder``) and ``weight`` of each of the island's sources, and
            as ``setting`` and ``name`` the values of its keys ``weight`` and ``name``. One that the site has never
            had goes by its name in stages.
        stages: Those in its file.
        is_shared: ``data.shared``.
        inherits_mixture: ``checkpoint.initial_load_mixture``.
        temperature, max_epochs: Those keys of ``data``.
    """

    semi_sync: SemiSyncConfig
    lr: float | None
    sources: Mapping[str, Mapping[str, Any]]
    stages: Plan = field(default_factory=list)
    is_shared: bool = True
    inherits_mixture: bool = True
    temperature: float | None = field(default=None, kw_only=True)
    max_epochs: float | None = field(default=None, kw_only=True)

    @classmethod
    def of(
        cls,
        sections: Mapping[str, Any],
        semi_sync: SemiSyncConfig,
        sources: Mapping[str, Mapping[str, Any]],
        stages: Plan,
        *,
        inherits_mixture: bool,
    ) -> "BranchSettings":
        """Take the other attributes from the ``sections`` "optimizer" and "data", as a model record has them."""
        data = sections.get("data", {})
        return cls(
            semi_sync,
            sections.get("optimizer", {}).get("lr"),
            sources,
            stages,
            data.get("shared", False),
            inherits_mixture,
            temperature=data.get("temperature"),
            max_epochs=data.get("max_epochs"),
        )


def source_settings(table: DataSource, weight: float) -> dict[str, Any]:
    """Return what an entry of `BranchSettings.sources` has from the source's table, and the ``weight`` that it gives."""
    return {"path": table.path, "weight": weight, "setting": table.weight, "name": table.name}


@dataclass(slots=True)
class Inheritance:
    """The amendments with which a branch begins.

    Attributes:
        changes: Setting -> [the configured value, the inherited value].
        in_file: For each of those, the keys and values that would have the same effect in the branch's file.
        warnings: One for each amendment whose effect the branch loses.
    """

    changes: dict[str, list[Any]] = field(default_factory=dict)
    in_file: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def inheritance(point: BranchPoint, own: BranchSettings) -> Inheritance:
    """Compare the amended run with the branch's settings. Raises UserError if the branch's method cannot be amended."""
    found = Inheritance()
    traits = own.semi_sync.traits
    _apply_stages(found, point.missed_stages(own.stages), own)
    for key, (first, last) in point.amended().items():
        if key in found.changes or (key == WEIGHTS and not own.inherits_mixture):
            continue
        if key == LR_SCALE:
            _inherit_lr_scale(found, last, point, own.lr)
        elif key == BATCH_SCALE:
            _inherit_batch_scale(found, last, own)
        elif key == WEIGHTS:
            _inherit_weights(found, last, point, own)
        elif traits.shared_anchor and (key == SYNC_EVERY or not traits.plain_average):
            _inherit_value(found, key, first, last, own.semi_sync)
    if found.changes and not traits.shared_anchor:
        raise UserError(
            f'{SETTING}: the run was amended, and semi_sync.method = "{own.semi_sync.method}" cannot inherit '
            f"amendments; set {' and '.join(found.in_file)}, or set {SWITCH} = false to drop them"
        )
    return found


def _apply_stages(found: Inheritance, stages: Plan, own: BranchSettings) -> None:
    """Begin with the settings of stages that the branch would otherwise pass, as one at the end of the run's budget."""
    names = stage_names(
        [DataSource(path=each["path"], name=each.get("name", "")) for each in own.sources.values()]
    )
    run_names = dict(zip(names, own.sources, strict=True))
    configured = {**NOT_CONFIGURED, SYNC_EVERY: own.semi_sync.sync_every}
    in_file = {
        name: source["setting"] if is_share(source.get("setting")) else source["weight"]
        for name, source in zip(names, own.sources.values(), strict=True)
    }
    for stage in stages:
        weights = as_numbers(weights_after(in_file, own.stages[: own.stages.index(stage) + 1]))
        found.in_file.append(f"the settings of the stage {describe_stage(stage)}")
        for key, value in stage_request(stage, by_run_name(weights, run_names)).items():
            found.changes[key] = [configured[key], value]


def _inherit_value(found: Inheritance, key: str, first: object, last: object, config: SemiSyncConfig) -> None:
    configured = reduce(getattr, key.split(".")[1:], config)
    if configured == last:
        return
    if configured == first:
        found.changes[key] = [configured, last]
        found.in_file.append(f"{key} = {last}")
    else:
        found.warnings.append(
            Finding(
                f"the run's {key} was amended to {last}, and the branch sets it to {configured}",
                f"set it to {last} to follow the run",
            )
        )


def _inherit_lr_scale(found: Inheritance, scale: float, point: BranchPoint, lr: float | None) -> None:
    if scale == 1:
        return
    trained = point.configured_lr()
    if trained is None or lr is None:
        found.warnings.append(
            Finding(
                f"the run was amended with --lr-scale {scale:g}, but its optimizer.lr is not recorded, so the branch does "
                "not inherit the factor",
                "make sure that the branch's optimizer.lr includes it",
            )
        )
    elif lr == trained:
        found.changes[LR_SCALE] = [1.0, scale]
        found.in_file.append(f"optimizer.lr = {trained * scale:g}")
    else:
        found.warnings += _lost_lr_scale(lr, trained * scale, scale, point)


def _lost_lr_scale(lr: float, peak: float, scale: float, point: BranchPoint) -> Iterator[Finding]:
    """Warn unless a branch's ``lr`` is the run's amended ``peak`` rate, or the rate that the run has at the origin."""
    last = peak * point.schedule_factor(point.progress(0))
    if any(math.isclose(lr, rate, rel_tol=1e-4) for rate in (peak, last)):
        return
    remedy = f"set it to {peak:g} to follow the run"
    if last != peak:
        remedy += f"'s schedule, or to {last:g} for a decay that begins at the run's last rate"
    yield Finding(
        f"the run's learning rate was amended to {peak:g}, and the branch sets optimizer.lr = {lr:g}, which is used "
        f"without the factor of {scale:g}",
        remedy,
    )


def _inherit_batch_scale(found: Inheritance, scale: int, own: BranchSettings) -> None:
    if scale == 1:
        return
    if own.sources:
        found.changes[BATCH_SCALE] = [1, scale]
        found.in_file.append(f"{scale} times its training.global_batch_size")
    else:
        found.warnings.append(
            Finding(
                f"a stage has multiplied the run's batch by {scale}, which needs [[data.sources]]",
                "make sure that the branch's training.global_batch_size includes the factor",
            )
        )


def _inherit_weights(
    found: Inheritance, amended: Mapping[str, float], point: BranchPoint, own: BranchSettings
) -> None:
    """Inherit the mixture as a whole. Sources that the branch adds keep the share that its file gives them."""
    former = _former_names(amended, point, own.sources)
    recorded = point.settings().get("data", {})
    if not former:
        if not (recorded.get("shared", True) or own.is_shared):  # it may be for another island's sources
            if own.semi_sync.traits.shared_anchor:
                found.changes[WEIGHTS] = [{}, dict(amended)]
        elif own.sources:
            found.warnings.append(
                Finding(
                    "the run's mixture was amended, but the branch has other sources, or another training.seq_len or "
                    "data.held_out, so it uses the weights in its file",
                    "check those weights",
                )
            )
        return
    if len(former) < min(len(amended), len(own.sources)):
        others = ", ".join(source["path"] for name, source in own.sources.items() if name not in former)
        found.warnings.append(
            Finding(
                f"the run's mixture was amended, but {others} matches none of its sources, so it has the share that the "
                "branch's file gives it",
                "check its weight",
            )
        )
    configured = {name: own.sources[name]["weight"] for name in former}
    weights = {name: amended[before] for name, before in former.items()}
    if any(weights.values()):
        factor = sum(configured.values()) / sum(weights.values())
        scaled = {name: weight * factor for name, weight in weights.items()}
        weights = scaled if len(own.sources) > len(former) else weights
        compared = weights if own.stages else scaled  # the numbers of a later stage are relative to these
        if all(math.isclose(compared[name], configured[name], rel_tol=1e-5) for name in former):
            return
    elif not any(configured.values()):
        return
    listed = ", ".join(f"{weights[name]:g} for {own.sources[name]['path']}" for name in former)
    tables = recorded.get("sources", [])
    by_path = {table["path"]: table["weight"] for table in tables}
    by_place = dict(zip(amended, (table["weight"] for table in tables), strict=False))
    is_computed_alike = (own.temperature, own.max_epochs) == (
        recorded.get("temperature"),
        recorded.get("max_epochs"),
    )
    if is_computed_alike and all(
        own.sources[name]["setting"] == by_path.get(own.sources[name]["path"], by_place.get(before, 1.0))
        for name, before in former.items()
    ):
        found.changes[WEIGHTS] = [{}, weights]
        found.in_file.append(f"{WEIGHTS} = {listed}")
    else:
        found.warnings.append(
            Finding(
                f"the run's {WEIGHTS} was amended to {listed}, and the branch uses the other weights that its file sets",
                "set the amended weights to follow the run",
            )
        )


def _former_names(
    amended: Mapping[str, float], point: BranchPoint, own: Mapping[str, Mapping[str, Any]]
) -> dict[str, str]:
    """Map the name of each source in the branch to its name in the amendment."""
    stored = point.record.get("order", {}).get("sources")
    if stored is None:  # a hub's milestone has only the tables, whose order the amendment follows
        data = point.settings().get("data", {})
        tables = data.get("sources", [])
        is_aligned = data.get("shared") and len(tables) == len(amended)
        stored = dict(zip(amended, tables, strict=True)) if is_aligned else {}
    absent = {
        name: before for name, before in point.added_names().items() if name in own and before in amended
    }
    return former_names({name: stored.get(name, {}) for name in amended}, own) | absent


def is_branch(config: RunConfig) -> bool:
    """Return whether any island starts from a checkpoint or milestone, as opposed to random or Hugging Face weights."""
    checkpoints = [view.checkpoint for view in (config, *island_configs(config))]
    return any(each.initial_load_path and not each.initial_load_in_hf for each in checkpoints)


def with_known_cooldown(config: RunConfig) -> RunConfig:
    """Like `with_cooldown` for a whole run, of whose islands only one may have its origin on this machine."""
    for view in island_configs(config) if config.training.cooldown_tokens else ():
        with suppress(Absent):
            return with_cooldown(config, _merged_before(view))
    return with_cooldown(config)


def with_cooldown(config: RunConfig, merged: int = 0) -> RunConfig:
    """Return a copy of an island's configuration in which ``training.cooldown_tokens`` has taken effect.

    It becomes a token budget, and a learning-rate decay that starts at the branch point. Raises UserError.

    Args:
        merged: The tokens at the branch point, if the caller knows them.
    """
    config = deepcopy(config)
    training = config.training
    if not (length := training.cooldown_tokens):
        return config
    merged = merged or _merged_before(config)
    budget = merged + length
    start = training.steps * merged // budget
    if training.steps - start < MIN_COOLDOWN_STEPS:
        raise UserError(
            f"training.steps: the cooldown would span {training.steps - start} of the schedule's {training.steps} "
            f"steps; raise training.steps to at least {-(-MIN_COOLDOWN_STEPS * budget // length)}"
        )
    if config.lr_scheduler.warmup_steps > start:
        raise UserError(
            f"lr_scheduler.warmup_steps: the cooldown starts at step {start} of the schedule; set warmup_steps to at "
            f"most {start}"
        )
    training.tokens = Count(budget)
    config.lr_scheduler.decay_ratio = (training.steps - start) / training.steps
    return config


def _merged_before(config: RunConfig) -> int:
    """Return the tokens at the branch point. The island's checkpoints record them, since the origin may be pruned."""
    if (record := resumed_record(config)) is not None:
        saved = record.settings.get("training", {})
        if not saved.get("cooldown_tokens"):
            raise UserError(
                f"{COOLDOWN}: this run did not start as a cooldown; give the branch another job.name"
            )
        # A file can only raise a budget.
        if (config.training.cooldown_tokens or 0) < saved["cooldown_tokens"]:
            raise UserError(
                f"{COOLDOWN}: a running cooldown cannot be shortened; set it to at least {saved['cooldown_tokens']}, "
                "or start another branch"
            )
        return int(saved["tokens"] - saved["cooldown_tokens"])
    path = config.checkpoint.initial_load_path
    if not (path and Path(path).is_dir()):
        raise Absent(
            f"{COOLDOWN}: every island needs the checkpoint or milestone in {SETTING}, and this one has "
            f"{f'no folder {path}' if path else 'none'}; copy it here"
        )
    if not (merged := BranchPoint.read(Path(path)).merged_tokens()):
        raise UserError(
            f"{COOLDOWN}: {path} is not a checkpoint or milestone of a run with a token budget; give one, or set "
            "training.steps and lr_scheduler.decay_ratio instead"
        )
    return merged
