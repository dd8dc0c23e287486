"""Start a branch from the global model and the run-wide data positions, and record what later branches need."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import product
from typing import Any

import torch
from torchtitan.components.checkpointer import DATALOADER, MODEL, TRAIN_STATE

from torchtitan_diloco.config.branches import BranchSettings, Inheritance, inheritance, source_settings
from torchtitan_diloco.config.schema.diloco import DataSource, SemiSyncConfig
from torchtitan_diloco.config.schema.semi_sync import MergeConfig
from torchtitan_diloco.data.reading.branches import SampleOrder, branch_leases, branch_positions, source_entry
from torchtitan_diloco.data.reading.streams import check_streams
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.fragments import Fragment, TensorSpec, fingerprint, from_layout, layout_of
from torchtitan_diloco.outer.gossip import blocks_of
from torchtitan_diloco.outer.history.amendments import SYNC_EVERY, Amendment
from torchtitan_diloco.outer.history.in_effect import INHERITED, require_exchange
from torchtitan_diloco.outer.history.mixing import Progress
from torchtitan_diloco.outer.history.weights import as_numbers
from torchtitan_diloco.semi_sync.base import SemiSync, Setup
from torchtitan_diloco.semi_sync.data.budget import tokens_before
from torchtitan_diloco.semi_sync.outer_loop import OuterLoop
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.store.branch_point import RECORD, SETTING, BranchPoint, Stored
from torchtitan_diloco.store.outer_state import State, parts_by_tensor, read_range
from torchtitan_diloco.titan.checkpoint.warm_start import WarmStart
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.titan.loaders.upstream import inherit_positions

logger = logging.getLogger(__name__)

Layout = dict[str, Fragment]
"""The content of each stored tensor, by its name."""


def start_branch(checkpoints: WarmStart, method: SemiSync, setup: Setup, step: int) -> int:
    """Replace the island-local state that an initial checkpoint has given by its run's. Call on all ranks.

    Returns the run progress that corresponds to the loaded ``step``. Raises UserError.
    """
    point = checkpoints.branch_point
    warnings = list(checkpoints.warnings)
    if point is not None:
        if point.anchors_only:
            _require_floating_point(checkpoints, setup)
        warnings += [*point.warnings(), *load_global_model(point, setup)]
        wanted = lambda name: (
            not (checkpoints.initial_load_model_only or name in checkpoints.exclude_from_loading)
        )
        if wanted(TRAIN_STATE):
            step = point.progress(step)
            if setup.tokens and (tokens := point.merged_tokens()):
                if tokens >= setup.tokens:
                    raise UserError(
                        f"training.tokens: {point.stored.folder} has merged {tokens:,} tokens already, and they "
                        "count towards the budget; raise training.tokens"
                    )
                method.inherited_tokens = tokens
            if setup.cooldown_start and setup.group.is_gateway:
                warnings += point.cooldown_warnings(_own_settings(checkpoints, setup).lr)
            if checkpoints.inherits_amendments and (point.amended() or setup.stages):
                warnings += _inherit_amendments(checkpoints, point, method, setup, step)
            if isinstance(method, OuterLoop) and isinstance(setup.feed, CorpusDataLoader):
                _plan_first_weights(method, setup, setup.feed.origin, step)
        if DATALOADER not in checkpoints.exclude_from_loading:
            warnings += _seek(point, method, setup, keep=wanted(DATALOADER))
    if checkpoints.changes_optimizer and isinstance(method, OuterLoop):
        method.loop.rewarm.start(setup.rollback_rewarm_steps)
    if checkpoints.began_with is not None:
        warnings = [f"{SETTING}: {warning}" for warning in warnings]
        if setup.group.is_gateway:
            for warning in warnings:
                logger.warning("%s", warning)
        setup.trace.event("branch", step=step, path=checkpoints.began_with, warnings=warnings)
    return step


def _inherit_amendments(
    checkpoints: WarmStart, point: BranchPoint, method: SemiSync, setup: Setup, progress: int
) -> list[str]:
    """Give the run's amendments to the branch's initial outer state, and return the warnings.

    The outer state carries them to the islands that lack the checkpoint, and through restarts.
    """
    found: Inheritance | UserError | None = None
    if setup.group.is_gateway:
        try:
            found = inheritance(point, _own_settings(checkpoints, setup))
        except UserError as error:
            found = error
    inherited: Inheritance | UserError = setup.group.broadcast(found)
    if isinstance(inherited, UserError):
        raise inherited
    for key, pair in inherited.changes.items():
        assert isinstance(method, OuterLoop)
        clock = method.loop.clock
        slot = 0
        if key == SYNC_EVERY:  # the branch's first slot is already scheduled
            slot = clock.reached(clock.own_step(progress)) + 1
            try:
                require_exchange({key: pair}, slot - 1, clock, setup.config.overlap, setup.steps)
            except ValueError:
                inherited.warnings.append(
                    f"the run's {key} was amended to {pair[1]}, which does not fit the branch's fragments, overlap or "
                    f"length, so it uses {pair[0]}"
                )
                continue
        method.inherited_amendments += (Amendment(f"{INHERITED}{key}", slot, {key: pair}),)
    return inherited.warnings


def _plan_first_weights(method: OuterLoop, setup: Setup, origin: Progress, progress: int) -> None:
    """Replace the inherited weights by planned ones, so that the caps count from what the ``origin`` has read."""
    merged = method.inherited_tokens or tokens_before(progress, setup.steps, setup.tokens or 0)
    mixture = method.loop.live_config.mixture(method.inherited_amendments, merged)
    method.inherited_amendments = setup.group.broadcast(mixture.begin_branch(replace(origin, merged=merged)))


def _own_settings(checkpoints: WarmStart, setup: Setup) -> BranchSettings:
    sources = {}
    if isinstance(feed := setup.feed, CorpusDataLoader):
        order = _order_of(feed)
        weights = as_numbers({listed.path: listed.weight for listed in feed.listed()})  # before any cap
        for source, table in zip(feed.sources, feed.tables, strict=True):
            sources[source.name] = source_settings(table, weights[table.path]) | dict(
                order.sources[source.name]
            )
    for listed in setup.sources:
        if not listed.name:
            table = DataSource(path=listed.path, name=listed.stage_name, weight=0.0)
            sources[listed.stage_name] = source_settings(table, 0.0)
    sections = checkpoints.record.settings if checkpoints.record else {}
    return BranchSettings.of(
        sections, setup.config, sources, setup.stages, inherits_mixture=checkpoints.inherits_mixture
    )


def _require_floating_point(checkpoints: WarmStart, setup: Setup) -> None:
    tensors = checkpoints.states[MODEL].state_dict().values()
    if setup.group.any(not all(tensor.is_floating_point() for tensor in tensors if torch.is_tensor(tensor))):
        raise UserError(
            f"{SETTING}: this model has integer tensors, such as hash routing tables, which the milestone "
            f"{checkpoints.began_with} does not hold; give a checkpoint"
        )


def _seek(point: BranchPoint, method: SemiSync, setup: Setup, keep: bool) -> list[str]:
    """Move the loader to the run's positions, and return the warnings."""
    feed = setup.feed
    found = None
    if not isinstance(feed, CorpusDataLoader):
        if keep and setup.batches:
            inherit_positions(point, setup.batches, setup)
        return []
    if setup.group.is_gateway:
        found = branch_positions(point, _order_of(feed), keep)
        if keep and isinstance(method, OuterLoop) and method.loop.data.is_leased:
            method.loop.data.inherited_leases = branch_leases(point, _order_of(feed), feed.seq_len)
    positions, warnings = setup.group.broadcast(found)
    # A shared state also passes on the positions of sources that only other islands hold.
    shared = setup.config.traits.shared_anchor or setup.config.traits.per_step
    held = {source.name for source in feed.sources}
    unknown = {n for n in check_streams(positions, feed.sources) if not shared or n.partition("/")[0] in held}
    if positions:
        feed.assign(feed.positions() | {name: at for name, at in positions.items() if name not in unknown})
        feed.placed = True
    return list(warnings)


def _order_of(feed: CorpusDataLoader) -> SampleOrder:
    state = feed.state_dict()
    entries = {
        source.name: source_entry(table.path, source.samples, is_unread_first=bool(source.unread_first))
        for source, table in zip(feed.sources, feed.tables, strict=True)
    }
    return SampleOrder(state["seed"], state["shards"], entries)


def load_global_model(point: BranchPoint, setup: Setup) -> list[str]:
    """Overwrite the island's parameters with the stored anchors, if there are any. Call on all ranks.

    They are those of another run's checkpoint or milestone, whatever its method, fragments and gateways. Rank 0 holds one
    layer at a time. Returns warnings. Raises UserError if a milestone does not cover the model.
    """
    if not (anchors := point.anchors()):
        return []
    parameters = setup.parameters
    specs = parameters.specs | parameters.omitted
    layout = _stored_layout(point, setup.config, specs, parameters.specs)
    covered = {piece.spec.name for fragment in (layout or {}).values() for piece in fragment.pieces}
    if layout is None:
        problem = "its anchors fit neither [model] nor the fragments of [semi_sync]"
        if point.anchors_only:
            raise UserError(f"{SETTING}: {point.stored.folder}: {problem}; use the settings of its run")
        return [
            f"{problem}, so the branch starts from one island's weights instead of the global model; use the settings "
            "of its run, or `torchtitan-diloco export --format dcp`"
        ]
    if point.anchors_only and (missing := sorted(specs.keys() - covered)):
        raise UserError(
            f"{SETTING}: the milestone {point.stored.folder} lacks {missing[0]}, which its run had frozen or did not "
            "have; give a checkpoint"
        )
    for block in blocks_of(specs[name] for name in covered).values():
        flat = None
        if setup.group.is_gateway:
            for stored, weight in anchors:
                values = _read_block(stored, layout, block).mul_(weight)
                flat = values if flat is None else flat.add_(values)
        parameters.scatter(block, flat)
    return []


def _stored_layout(
    point: BranchPoint,
    config: SemiSyncConfig,
    specs: Mapping[str, TensorSpec],
    trained: Mapping[str, TensorSpec],
) -> Layout | None:
    """Return the layout of the anchors, or None if no layout of these tensors has their fingerprint."""
    description = point.stored.description
    if "gossip" in description:
        for tensors in (specs, trained):
            blocks = blocks_of(tensors.values())
            if fingerprint(list(blocks.values())) == description["gossip"]["layout"]:
                return {f"anchor.{name}": block for name, block in blocks.items()}
        return None
    for fragments in _partitions(point, config, specs, trained):
        if fingerprint(fragments) == description["own"]["layout"]:
            return {f"anchor.{fragment.index}": fragment for fragment in fragments}
    return None


def _partitions(
    point: BranchPoint,
    config: SemiSyncConfig,
    specs: Mapping[str, TensorSpec],
    trained: Mapping[str, TensorSpec],
) -> Iterator[Sequence[Fragment]]:
    """Yield the recorded partition or, since the hub and earlier releases record none, those that the run may have used."""
    with suppress(KeyError):  # no layout is recorded, or it names other tensors
        yield from_layout(point.record["layout"], specs)
    count = len(point.stored.description["outer"]["fragments"])
    modules = point.hub_settings.get("semi_sync.module_fqns_per_fragment") or []

    candidates = [config] + [
        replace(config, fragments=count, fragment_by=by, module_fqns_per_fragment=modules, merge=merge)
        for by in ("tensor", "layer", "sequential")
        for merge in (config.merge, MergeConfig())  # some merge rules keep tensors whole
    ]
    for whole, candidate, tensors in product((False, True), candidates, (specs, trained)):
        with suppress(UserError):  # these settings cannot partition the model
            yield partition(candidate, list(tensors.values()), whole_tensors=whole)


def _read_block(stored: Stored, layout: Layout, block: Fragment) -> torch.Tensor:
    """Assemble the flat float32 values of ``block``, whose pieces are whole tensors."""
    flat = torch.empty(block.numel, dtype=torch.float32)
    files = parts_by_tensor(stored.description["tensors"])
    targets = {piece.spec.name: piece for piece in block.pieces}
    for name, fragment in layout.items():
        paths = {first: stored.folder / file for first, file in files[name].items()}
        for piece in fragment.pieces:
            if piece.numel and (target := targets.get(piece.spec.name)):
                row_length = piece.spec.numel // piece.spec.rows
                start = target.offset + piece.start * row_length
                read_range(paths, piece.offset, flat[start : start + piece.numel])
    return flat


class BranchRecord:
    """Adds to each checkpoint what a branch with other settings cannot derive from its own."""

    def __init__(self, method: SemiSync, setup: Setup) -> None:
        self._method = method
        self._feed = setup.feed
        self._is_gateway = setup.group.is_gateway
        self._fixed: dict[str, Any] = {}
        if self._is_gateway and isinstance(setup.feed, CorpusDataLoader):
            self._fixed["order"] = asdict(_order_of(setup.feed))
        if self._is_gateway and isinstance(method, OuterLoop):
            self._fixed["layout"] = layout_of(method.loop.fragments)

    def added_to(self, state: State, step: int) -> State:
        """Return the method's ``state`` at the island's ``step``, with the record."""
        description, tensors = state
        if not (self._is_gateway and (description or self._fixed)):
            return state
        record: Mapping[str, Any] = {
            **self._fixed,
            "progress": self._method.progress(step),
            "complete": self._method.complete(),
            "positions": self._feed.positions() if self._feed and not description.get("outer") else {},
        }
        return description | {RECORD: record}, tensors
