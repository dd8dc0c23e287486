"""Give a branch its mixture and its stages."""

from collections import Counter
from collections.abc import Mapping, Sequence
from difflib import get_close_matches

from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.schema.fields import as_data
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.stages import stage_names, tables_of, written_plan, wrong_shares
from torchtitan_diloco.data.reading.branches import recorded_corpora
from torchtitan_diloco.data.reading.source_weights import held_out_weights
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import FILE_PLAN, WEIGHTS
from torchtitan_diloco.outer.history.stages import plan_in_effect
from torchtitan_diloco.outer.history.weights import (
    Weight,
    describe_weights,
    fractions,
    is_weight,
    parse_weight,
    weighed,
)
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.model_record import CORPORA
from torchtitan_diloco.workflows.check.stored_run import weights_at
from torchtitan_diloco.workflows.init.branch.document import BranchDraft, Table
from torchtitan_diloco.workflows.init.branch.schedule import run_budget

SOURCES = "data.sources"


def set_mixture(draft: BranchDraft, point: BranchPoint, given: str | None, *, keeps_stages: bool) -> None:
    """Write the ``given`` weights, or else those in effect at the origin. Raises UserError.

    Args:
        keeps_stages: Whether the branch goes through the run's later stages. The ``given`` weights hold in those too.
    """
    draft.drop("stages")
    draft.drop("checkpoint.initial_load_mixture")
    view = _recording_island(draft.run, point)
    if not (view.data.sources and view.data.shared):  # each island inherits the weights of its own sources
        if given is not None:
            raise UserError(
                f"--weights: the islands do not share [[{SOURCES}]]; leave it out, and edit the branch's file"
            )
        return
    names = stage_names(view.data.sources)
    weights = weights_at(view, point) if given is None else _parsed(given, names)
    if weights is None:
        raise UserError(
            f"{SOURCES}: the file lacks a source of the origin's mixture; add it, or give --weights"
        )
    by_name = dict(zip(names, weights, strict=True))
    stages = _later_stages(view, point, with_weights=given is None) if keeps_stages else []
    if (
        given is None and not stages
    ):  # a stage's shares may have left nothing for a source that still has a number
        parts = fractions(by_name)
        by_name = {name: weight if parts[name] else 0.0 for name, weight in by_name.items()}
    is_amended = WEIGHTS in point.amended()
    if is_amended:
        draft.put("checkpoint.initial_load_mixture", False)
    if is_amended or given is not None:
        _write_weights(draft, "weight", by_name)
        draft.drop("data.temperature")  # the weights include its effect
        _keep_held_out_mean(draft, view, point)
    remark = f"It trains on {describe_weights(weighed(by_name))}"
    if view.data.max_epochs:
        remark += " as far as data.max_epochs allows"
    if stages:
        draft.put("stages", stages)
        draft.remarks.append(f"{remark}, and goes through the run's later stages.")
    else:
        _drop_unread_sources(draft)
        draft.remarks.append(f"{remark}.")


def _later_stages(run: RunConfig, point: BranchPoint, *, with_weights: bool) -> list[Table]:
    """Return the tables of the stages that the run has yet to begin, as far as they change anything."""
    plan = written_plan(run)
    # `amend --stages` may have outdated the file.
    plan = plan_in_effect([each for each in point.amendments if each.id != FILE_PLAN], plan)
    budget = run_budget(run, point)
    tables = []
    for stage in tables_of(point.later_stages(plan), run):
        table = {key: value for key, value in as_data(stage).items() if value}
        if not with_weights:
            table.pop("weights", None)
        if table.keys() != {"at_tokens"} and stage.at_tokens < budget:
            tables.append(table)
    return tables


def _write_weights(draft: BranchDraft, key: str, weights: Mapping[str, Weight]) -> None:
    """Give the sources of all islands these weights as ``key``. They go by the names that one of the islands has."""
    for table, config in draft.written(SOURCES):
        names = stage_names(config.data.sources)
        # Sites may keep the same corpora under other names, in the same order.
        if not weights.keys() >= set(names):
            if len(names) != len(weights):
                raise UserError(
                    f"{SOURCES}: the islands list different sources; give all of them the same ones"
                )
            names = list(weights)
        for written, name in zip(table["sources"], names, strict=True):
            written[key] = weights[name]


def _keep_held_out_mean(draft: BranchDraft, run: RunConfig, point: BranchPoint) -> None:
    """Write the weights of the run's mean held-out loss, which would otherwise follow the branch's mixture."""
    data = run.data
    if not data.held_out:
        return
    corpora = recorded_corpora(point, data.paths)
    sizes = [corpora[path]["sequences"] if path in corpora else 0 for path in data.paths]
    weights = held_out_weights(data.sources, sizes if any(sizes) else [1] * len(sizes), data.temperature)
    _write_weights(draft, "held_out_weight", dict(zip(stage_names(data.sources), weights, strict=True)))


def _drop_unread_sources(draft: BranchDraft) -> None:
    """Remove the sources that were only listed for a later stage, so that the sites need not have them."""
    for table, config in draft.written(SOURCES):
        pairs = zip(table["sources"], config.data.sources, strict=True)
        table["sources"] = [
            written
            for written, source in pairs
            if source.weight or source.held_out_weight or written["weight"]
        ]


def _recording_island(run: RunConfig, point: BranchPoint) -> RunConfig:
    """Return the settings of the island whose paths the origin records most of."""
    recorded = point.settings().get(CORPORA, {})
    return max(island_configs(run), key=lambda view: sum(path in recorded for path in view.data.paths))


def _parsed(given: str, names: Sequence[str]) -> list[Weight]:
    """Parse a weight for each source, or NAME=WEIGHT for those that are read. Raises UserError."""
    items = [item.rpartition("=") for item in given.split(",")]
    keys = [name.strip() for name, _, _ in items]
    if not any(keys) and len(keys) == len(names):
        keys = list(names)
    try:
        values = [parse_weight(text) for _, _, text in items]
    except ValueError:
        values = []
    if not (all(keys) and any(values) and all(map(is_weight, values))):
        raise UserError(
            f"--weights {given}: give NAME=WEIGHT,... or a number for each of {', '.join(names)}, with at least one "
            "above 0; a weight may also be a share, such as 30%"
        )
    _require_sources(keys, names)
    weights = dict(zip(keys, values, strict=True))
    if message := next(wrong_shares(weights), None):
        raise UserError(f"--weights {given}: {message}")
    return [weights.get(name, 0.0) for name in names]


def _require_sources(keys: Sequence[str], names: Sequence[str]) -> None:
    """Raise UserError unless each of the ``keys`` of --weights is another one of the sources' ``names``."""
    for key, count in Counter(keys).items():
        if key not in names:
            similar = get_close_matches(key, names, n=1)
            remedy = f"did you mean {similar[0]}?" if similar else f"the sources are {', '.join(names)}"
            raise UserError(f"--weights: the run has no source {key}; {remedy}")
        if count > 1:
            raise UserError(f"--weights: {key} is given twice; keep one of its weights")
