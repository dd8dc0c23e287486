"""Compare a file with the run that has begun and with its amendments, by the rules that a job would meet after its queue.

The hub's state speaks for the whole run. A checkpoint speaks only for its island, because the other islands may have
changed their settings since. What cannot be read or reached here is left to the job.
"""

import json
import math
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.branches import with_cooldown, with_known_cooldown
from torchtitan_diloco.config.folders import hub_folder, island_folder, run_folder
from torchtitan_diloco.config.parsing.reader import island_configs
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.schema.catalog import run_tokenizer_digest
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.stages import stage_names, tables_of, written_plan
from torchtitan_diloco.config.stored_defaults import resumed_checkpoint
from torchtitan_diloco.config.validation.consistency import (
    agreed_settings,
    must_agree,
)
from torchtitan_diloco.data.divided.index import SHARDS
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.reading.branches import recorded_corpora
from torchtitan_diloco.data.reading.epoch_cap import EpochCap
from torchtitan_diloco.data.reading.file_mixture import file_weights
from torchtitan_diloco.data.reading.held_out import run_name, split
from torchtitan_diloco.data.reading.joined import joined_digest
from torchtitan_diloco.data.reading.listed import (
    REMEDY,
    ListedSource,
    missing_sources,
    names_in_run,
    optional_identities,
)
from torchtitan_diloco.data.reading.run_mixture import OwnMixture, RunMixture
from torchtitan_diloco.data.reading.samples import (
    Identities,
    Placement,
    StandIn,
    held_out_placement,
    is_optional,
    is_verified,
    open_samples,
    recorded_placement,
    spare_sources,
)
from torchtitan_diloco.data.reading.source_weights import (
    wanted_weights_of,
)
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.site.facts import described_corpora
from torchtitan_diloco.data.tokens.listing import is_present, is_token_source
from torchtitan_diloco.errors import Absent, Finding, UserError
from torchtitan_diloco.island.resume_rules import (
    LoopLayout,
    require_same_corpora,
    require_same_model,
    require_same_order,
)
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_commands import fetch_terms
from torchtitan_diloco.net.mark_ids import marks_of_run
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.mark_status import requests_at
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.outer.budget import AgreedBudget, Budget
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    COMPUTED_WEIGHTS,
    LR_SCALE,
    SOURCES,
    STAGES,
    TOKENS,
    WEIGHTS,
    Amendment,
    adopt,
    differences,
)
from torchtitan_diloco.outer.history.in_effect import (
    NOT_CONFIGURED,
    Request,
    requested,
    settings_in_effect,
    wanted_weights,
    with_pending,
)
from torchtitan_diloco.outer.history.lineage import UNKNOWN_ORIGIN, origin_of
from torchtitan_diloco.outer.history.mixing import PlannedMixture
from torchtitan_diloco.outer.history.sources import Added, added_sources, exemptions
from torchtitan_diloco.outer.history.stages import (
    by_run_name,
    describe_plan,
    is_stage,
    plan_to_json,
)
from torchtitan_diloco.outer.history.weights import Weight, describe_weight, fractions
from torchtitan_diloco.outer.samples.leases import ELASTIC
from torchtitan_diloco.outer.slots import ENDLESS
from torchtitan_diloco.outer.spec import CORPUS_FACTS, MANIFEST, OPTIONAL
from torchtitan_diloco.store.amendment_requests import asked
from torchtitan_diloco.store.branch_point import BranchPoint
from torchtitan_diloco.store.folder import HubPaths, StepPaths
from torchtitan_diloco.store.hub_state import stored_manifest
from torchtitan_diloco.store.milestones import tokens_in
from torchtitan_diloco.store.model_record import CORPORA, ModelRecord
from torchtitan_diloco.store.rollbacks import newest_request, read_snapshot
from torchtitan_diloco.workflows.check.hub_defaults import can_ask
from torchtitan_diloco.workflows.check.model import blank_model

COUNT = "semi_sync.num_islands"
GUIDE = "docs/guides/changes.md"
STOP_ALL = f"run `slurm drain` at every site before you submit this file at any ({GUIDE}#other-settings)"
_MALFORMED = (OSError, ValueError, KeyError, TypeError)
_PARTITION = ("model.", "semi_sync.fragment", "semi_sync.module_fqns_per_fragment")
"""Prefixes of the settings that shape the model or its fragments."""

Settings = Mapping[str, Any]
Described = Mapping[str, Any]
"""The JSON of a hub's state, or of a checkpoint's outer state."""
Requests = dict[str, dict[str, Any]]
"""The changes that each requested amendment makes, by its id."""

_AMENDABLE_KEYS = [key for key in AMENDABLE if key not in (*NOT_CONFIGURED, SOURCES)]
"""The amendable settings that have a key in the file."""


@dataclass(frozen=True, slots=True)
class Amended:
    """An island's file and what this machine knows of its run's amendments.

    Attributes:
        adopted: Those of the hub's state, or else of the island's checkpoint.
        pending: The requests that wait at the island or at the hub, by id.
        sources: Those of the file. If they are unknown, amended weights are taken in their order.
        may_be_behind: Whether another site may have amended the run since. No finding is then an error.
        inherited, merged: The merged tokens that a branch has begun with, and about those that the run has now.
    """

    config: RunConfig
    adopted: Sequence[Amendment]
    pending: Mapping[str, Request]
    sources: Sequence[ListedSource] = ()
    may_be_behind: bool = False
    inherited: int = 0
    merged: int = 0

    @property
    def _amendments(self) -> tuple[Amendment, ...]:
        return with_pending(self.adopted, self.pending)

    def in_effect(self) -> dict[str, Any]:
        """Return the values that a job would train with. The weights are those before any cap, in the file's order."""
        in_file = _in_file(self.config)
        values = settings_in_effect(in_file, self._amendments)
        configured = in_file[WEIGHTS]
        weights = values[WEIGHTS]
        if isinstance(weights, dict):
            wanted = wanted_weights(self.adopted)
            weights = list(wanted.values())
            if self.sources:
                names = names_in_run(self.sources, self._amendments)
                own = [names[source.stage_name] for source in self.sources]
                weights = list(map(by_run_name(wanted, names).get, own, configured))
        return values | {WEIGHTS: weights if len(weights) == len(configured) else configured}

    def as_config(self) -> RunConfig:
        """Return the file with the budget, the stages and the weights in effect, which decide how much is read."""
        config = deepcopy(self.config)
        values = self.in_effect()
        config.training.tokens = config.training.tokens and values[TOKENS]
        config.stages = tables_of(values[STAGES], config)
        # Once a stage has begun, the weights in effect are not those with which the run began.
        if values[WEIGHTS] != _in_file(config)[WEIGHTS] and not any(map(is_stage, self._amendments)):
            for source, weight in zip(config.data.sources, values[WEIGHTS], strict=True):
                source.weight = weight
        return config

    def mixture(self) -> RunMixture:
        """Plan as the island's job does, once the run has adopted the pending requests and the file's budget."""
        config = self.config
        weights = file_weights(config)
        sources = [replace(source, weight=weights[source.stage_name]) for source in self.sources]
        own = OwnMixture(written_plan(config), sources, config.training.tokens or 0, EpochCap.of(config))
        pending = {name: self._with_named_weights(request) for name, request in self.pending.items()}
        amendments = with_pending(self.adopted, pending)
        raised = Budget(own.budget).request(amendments)
        return RunMixture(own, adopt(amendments, raised, ENDLESS), self.inherited)

    def _with_named_weights(self, request: Request) -> Request:
        """`amend` gives the weights as a list, in the order of the file's sources."""
        weights = request.get(WEIGHTS)
        if not isinstance(weights, list):
            return request
        return {**request, WEIGHTS: dict(zip(stage_names(self.config.data.sources), weights, strict=False))}

    def findings(self, before: RunConfig | None, file: Path) -> Iterator[Finding]:
        """Yield an error for each edit that would change nothing, and a note for any other value that the run overrides.

        Args:
            before: The file of the island's last job, if that is known.
            file: The path of this file, for the command that a finding names.
        """
        in_effect = self.in_effect()
        amend = f"torchtitan-diloco amend {shlex.quote(str(file))}"
        for key, value in _in_file(self.config).items():
            if _is_same(key, value, in_effect[key]) or (key == TOKENS and not value):
                continue
            fact = f"{key}: {_shown(key, value)} has no effect, because the run has adopted {_shown(key, in_effect[key])}"
            remedy = (
                f"to change the run, use `{amend} {_option(key, value)}`; otherwise write the adopted value"
            )
            if key == TOKENS and self.config.training.cooldown_tokens:
                yield Finding(fact, "a cooldown cannot be shortened")
            elif key == TOKENS and value > in_effect[key] and AgreedBudget.of(self._amendments).last_step:
                yield self._spent(fact, value)
            elif self._is_edited(key, value, before):
                yield self._rejected_edit(fact, remedy)
            elif self._is_staged(key):
                continue  # the file's value is that of the first stage
            elif any(key in each.changes for each in requested(self._amendments)):
                yield Finding(f"{fact} from `amend`", severity="note")  # the remedy would undo that
            else:
                yield Finding(f"{fact} from another file", remedy, severity="note")
        if in_effect[LR_SCALE] != 1 and not self._is_staged(LR_SCALE):
            scaled = f"optimizer.lr: `amend --lr-scale` multiplies it by {in_effect[LR_SCALE]:g}"
            yield Finding(scaled, severity="note")
        yield from self._missing_sources()

    def _missing_sources(self) -> Iterator[Finding]:
        """Warn of the sources that the run reads now or in a later stage, and that the site lacks."""
        if not (self.sources and self.config.data.shared):
            return
        mixtures = list(self.mixture().later_weights.values())
        if isinstance(weights := settings_in_effect({}, self._amendments)[WEIGHTS], dict):
            mixtures.append(weights)
        added = added_sources(self._amendments)
        reasons = [why for weights in mixtures for why in missing_sources(weights, self.sources, added)]
        for why in dict.fromkeys(reasons):
            yield Finding(
                f"data.sources: the island stops when the run reads a source that it lacks: {why}", REMEDY
            )

    def _is_staged(self, key: str) -> bool:
        """Whether a stage has given a setting its value in effect, or the run has computed that."""
        changing = [each for each in self._amendments if key in each.changes]
        return any(is_stage(each) or each.id.startswith(COMPUTED_WEIGHTS) for each in changing[-1:])

    def _rejected_edit(self, fact: str, remedy: str) -> Finding:
        if self.may_be_behind:
            return Finding(
                f"{fact}, unless another site has amended it and this machine has yet to learn of that",
                remedy,
            )
        return Finding(fact, remedy, severity="error")

    def _is_edited(self, key: str, value: Any, before: RunConfig | None) -> bool:
        """Without an earlier file, a value counts as an edit if the run has never had it. It records no file's weights."""
        if before is not None:
            return not _is_same(key, value, _in_file(before)[key])
        value = plan_to_json(value) if key == STAGES else value
        return key != WEIGHTS and all(value not in each.changes.get(key, ()) for each in self.adopted)

    def _spent(self, fact: str, tokens: int) -> Finding:
        """Judge a budget that `amend` has lowered, once that is spent. An unfinished island still needs its job."""
        folder = island_folder(self.config)
        state = read_state(folder)
        is_done = state is not None and state.state == "done" and not has_pending_request(folder)
        return Finding(
            f"{fact} from `amend`, and has spent it",
            f"to train on, write a budget that the run has not had, such as {tokens + 1}; otherwise write the adopted value",
            severity="error" if is_done and not self.may_be_behind else "warning",
        )


def _in_file(config: RunConfig) -> dict[str, Any]:
    return {key: get(config, key) for key in _AMENDABLE_KEYS} | {
        WEIGHTS: list(file_weights(config).values()),
        STAGES: written_plan(config),
    }


def _is_same(key: str, one: Any, other: Any) -> bool:
    """Compare two values of a setting. Weights count only in proportion, and an appended source's as 0 before."""
    if key != WEIGHTS:
        return bool(one == other)
    parts = [fractions(dict(enumerate(weights))).values() for weights in (one, other)]
    return all(math.isclose(*pair) for pair in zip_longest(*parts, fillvalue=0))


def _shown(key: str, value: Any) -> str:
    if key == STAGES:
        return describe_plan(value)
    if key == WEIGHTS:
        return ",".join(map(describe_weight, value))
    return f"{value:,}" if isinstance(value, int) else str(value)


def _option(key: str, value: Any) -> str:
    if key == STAGES:
        return "--stages"
    return f"--weights {_shown(key, value)}" if key == WEIGHTS else f"--{key} {value}"


def hub_state(config: RunConfig) -> dict[str, Any]:
    """Return the manifest of the state of the run's hub; nothing if that is not on this machine."""
    return stored_manifest(hub_folder(config)) if config.transport.traits.uses_hub else {}


def counts_tables(resolved: Resolved) -> bool:
    """Return whether a table that is added for a later site would also raise ``semi_sync.num_islands``."""
    is_implied = resolved.origins[COUNT] == resolved.origins["islands"]
    return bool(resolved.config.islands) and is_implied and resolved.config.data.assignment == ELASTIC


def initial_islands(resolved: Resolved) -> int | None:
    """Return the islands that the run began with, if the hub's state is here and the file has gained tables since."""
    with suppress(*_MALFORMED):  # the hub's state is elsewhere, or damaged
        count = int(hub_state(resolved.config)["terms"]["settings"][COUNT])
        if counts_tables(resolved) and count < resolved.config.semi_sync.num_islands:
            return count
    return None


def run_findings(
    resolved: Resolved, config: RunConfig, *, at_site: bool, may_connect: bool
) -> Iterator[Finding]:
    """Yield an error for each change that a job of one island would be refused for.

    Args:
        config: The island's settings.
        at_site: Whether the corpora and the tokenizer on this machine are those of the island.
        may_connect: Whether to ask the hub, if its state is not on this machine.
    """
    try:
        config = with_cooldown(config)
    except Absent:  # the branch point may be only at the sites
        return
    hub = hub_state(config)
    if not hub and may_connect and can_ask(config):
        try:
            hub = fetch_terms(config)
        except ConnectionError as error:
            yield Finding(f"the file was not compared with the hub's run ({error})", severity="note")
        except UserError as error:  # the hub may be about to restart with this file
            yield Finding(str(error), "jobs cannot train until that is corrected")
    checkpoint = resumed_checkpoint(config) if at_site else None
    marked = _marked_requests(config)
    if not (hub or checkpoint or marked):
        return
    corpora = _corpora(config) if at_site else {}
    if checkpoint and checkpoint[1].settings:
        try:
            yield from _checkpoint_findings(resolved, config, *checkpoint, corpora, has_hub=bool(hub))
        except UserError as error:
            yield Finding.of(error).with_severity("error")
            return  # the hub's remedies would not help
        except _MALFORMED:
            yield Finding(f"the file was not compared with {checkpoint[0]}, which cannot be read")
    with suppress(*_MALFORMED):  # the hub reports a damaged state
        if _is_of_run(hub, config):
            yield from _hub_findings(resolved, config, hub, _known_settings(config, corpora, at_site))
    with suppress(*_MALFORMED):  # the job reports damaged amendments
        folder, record = checkpoint or (None, ModelRecord({}))
        before = msgspec.convert(record.settings, RunConfig) if record.settings else None
        yield from _amended(config, hub, folder, corpora, marked).findings(before, resolved.path)


def config_in_effect(config: RunConfig) -> RunConfig:
    """Return the file with the budget and the weights in effect, as far as this machine knows the run's amendments."""
    with suppress(UserError, *_MALFORMED):  # without readable amendments, the file's values apply
        return _amended_here(config).as_config()
    return config


def mixture_in_effect(config: RunConfig) -> PlannedMixture | None:
    """Return the mixture that the run has had and will have. None unless this machine knows its weights and its sources."""
    with suppress(UserError, *_MALFORMED):
        known = _amended_here(with_known_cooldown(config))
        if known.sources and any(WEIGHTS in each.changes for each in known.adopted):
            return known.mixture().whole_run(known.merged)
    return None


def _amended_here(config: RunConfig) -> Amended:
    checkpoints = filter(None, map(resumed_checkpoint, (config, *island_configs(config))))
    folder, _ = next(checkpoints, (None, None))
    return _amended(config, hub_state(config), folder, _corpora(config), _marked_requests(config))


def weights_at(config: RunConfig, point: BranchPoint) -> list[Weight] | None:
    """Return the weights that a state of the run has in effect for the sources of an island's file, before any cap.

    It needs none of the corpora. None means that the state's weights cannot be matched with these sources.
    """
    paths = config.data.paths
    # A source that the record lacks has had no weight, unless an amendment identifies it.
    unseen: dict[str, Mapping[str, Any]] = {path: {"digest": "", "sequences": 0} for path in paths}
    corpora = unseen | recorded_corpora(point, paths)
    amended = point.amended().get(WEIGHTS)
    if amended is None:
        sizes = [corpora[path]["sequences"] for path in paths]
        return wanted_weights_of(
            config.data.sources, sizes if any(sizes) else [1] * len(paths), config.data.temperature
        )
    sources = _listed(config, corpora)
    names = names_in_run(sources, point.amendments).values()
    if any(weight and name not in names for name, weight in amended[1].items()):
        return None
    return list(Amended(config, point.amendments, {}, sources).in_effect()[WEIGHTS])


def _is_of_run(hub: Described, config: RunConfig) -> bool:
    return bool(hub and hub["terms"]["run_id"] == config.job.name and config.semi_sync.traits.shared_anchor)


def _amended(
    config: RunConfig, hub: Described, checkpoint: Path | None, corpora: Identities, marked: Requests
) -> Amended:
    """Gather the amendments. Pending requests count, so that a file passes once `amend` has asked for its values."""
    outer: Described = {}
    pending = asked(island_folder(config))
    if _is_of_run(hub, config):
        outer = hub["state"]
        entries = hub.get("requests", ())
        with suppress(OSError):  # the hub's folder is on this machine
            entries = json.loads(HubPaths(hub_folder(config)).amendments.read_bytes())
        pending |= {each["id"]: each["changes"] for each in entries if each["status"] == "pending"}
    elif checkpoint and (snapshot := read_snapshot(checkpoint, 0)):
        outer = snapshot.outer
    elif marked:
        # The marks may be those of a run that the user is about to repeat.
        return Amended(config, (), marked | pending, may_be_behind=True)
    adopted = agreed_in(outer) if outer else ()
    # A rollback undoes amendments, but only once the island's next job has followed it.
    if has_pending_request(island_folder(config)) and (rollback := newest_request(run_folder(config))):
        undone = {each.id for each in adopted}
        pending = {name: request for name, request in pending.items() if name not in undone}
        adopted = agreed_in(rollback.outer)
    sources = _listed(config, corpora) if corpora.keys() >= set(config.data.paths) else []
    may_be_behind = len(config.island_ids) > 1 and not _is_of_run(hub, config)
    origin = origin_of(outer) or UNKNOWN_ORIGIN
    merged = tokens_in(outer, {}) if outer else 0
    return Amended(config, adopted, pending, sources, may_be_behind, origin.tokens, merged)


def _listed(config: RunConfig, corpora: Identities) -> list[ListedSource]:
    """Describe the file's sources that are among the ``corpora``. Another check looks for an optional one's files."""
    paths = config.data.paths
    return [
        ListedSource(
            path=path,
            stage_name=stage_name,
            name=run_name(corpora[path], config.data.held_out, held_out_placement(config)),
            sequences=corpora[path]["sequences"],
            has_files=is_optional(corpora, path) or is_present(path),
            is_optional=is_optional(corpora, path),
        )
        for path, stage_name in zip(paths, stage_names(config.data.sources), strict=True)
        if path in corpora
    ]


def staged_sources(config: RunConfig) -> Added:
    """Identify the optional sources to which the file's stages give weight, as far as they are verified here."""
    seen = [source for source in _listed(config, _corpora(config)) if source.name]
    return optional_identities(seen, [stage.weights for stage in written_plan(config)])


def _marked_requests(config: RunConfig) -> Requests:
    """Return the amendments that the Lighthouse has stored on this machine, without budgets, which a file may raise."""
    key = RunKey.if_present(config.transport)
    marks = marks_of_run(MarkKeeper(run_folder(config)).stored(key), config.job.name, key) if key else []
    requests = requests_at(marks, max((mark.generation for mark in marks), default=0))
    return {
        name: {setting: each[setting] for setting in each.keys() - {TOKENS}}
        for name, each in requests.items()
    }


def _corpora(config: RunConfig) -> Identities:
    """Identify the sources for which that needs no preparation and no pass over their tokens."""
    found: dict[str, Any] = {}
    for source in config.data.sources:
        with suppress(UserError, OSError):  # other checks report a missing or damaged corpus
            if not (source.has_parts or is_token_source(source.path)):
                manifest = load_manifest(source.path)
                rows = config.training.seq_len // source.row_length(config.training.seq_len)
                digest = joined_digest(manifest.digest, rows)
                found[source.path] = {"digest": digest, "sequences": manifest.counts.sequences // rows}
            elif (source.has_parts or not source.prepare_from) and is_verified(source.path):
                samples = open_samples(
                    replace(source, share="", prepare_from=""),
                    config.model.hf_assets_path,
                    config.training.seq_len,
                )
                found[source.path] = {"digest": samples.digest, "sequences": len(samples)}
    spare = spare_sources(config)
    for path, identity in spare.items():  # a job takes the files of an optional source, whatever they are
        found[path] = {**identity, **found.get(path, {})} if is_optional(spare, path) else identity
    return found


def _shared_settings(config: RunConfig) -> dict[str, Any]:
    """Return the settings that islands compare, except those that neither a hub nor a checkpoint records."""
    return {key: value for key, value in agreed_settings(config).items() if not key.startswith("transport.")}


def _known_settings(config: RunConfig, corpora: Identities, at_site: bool) -> dict[str, Any]:
    """Return as many of the settings that the island sends to its hub as this machine can tell."""
    known = _shared_settings(config)
    with suppress(UserError, OSError):  # other checks report a missing tokenizer
        known |= {"model.tokenizer": run_tokenizer_digest(config)} if at_site else {}
    if config.data.sources:
        known["data.shared"] = config.data.shared
        with suppress(KeyError):  # a source has not been identified
            known |= described_corpora(config, corpora)
    return known


def _hub_findings(
    resolved: Resolved, config: RunConfig, hub: Described, known: Settings
) -> Iterator[Finding]:
    theirs = hub["terms"]["settings"]
    mine = {**{key: value for key, value in theirs.items() if not must_agree(key)}, **known}
    amendments = agreed_in(hub["state"])
    if config.data.shared and MANIFEST not in known:
        mine |= _corpora_by_path(config, theirs, len(settings_in_effect({}, amendments)[WEIGHTS]))
    changed = differences(mine, theirs, exemptions(amendments))
    if COUNT in changed and counts_tables(resolved):
        yield _added_table(theirs[COUNT], mine[COUNT])
    elif changed:
        yield _hub_verdict(config, hub, mine, exemptions(amendments))


def _corpora_by_path(config: RunConfig, theirs: Settings, weighed: int) -> Settings:
    """Stand in for the digests of sources that are not here. Nothing if the run may have the same sources.

    ``weighed`` is the number of sources in the amended weights, which include those that were added.
    """
    facts = theirs.get(CORPUS_FACTS, {})
    digests = theirs.get(MANIFEST, ())
    fewest = sum(not facts.get(digest, {}).get(OPTIONAL) for digest in digests)
    weighted = sum(bool(source.weight) for source in config.data.sources)
    if fewest <= len(config.data.sources) and weighted <= max(len(digests), weighed):
        return {}
    # The corpora differ, whatever their digests.
    by_path = {each["path"]: digest for digest, each in facts.items()}
    return {
        MANIFEST: [by_path.get(path, path) for path in config.data.paths],
        CORPUS_FACTS: {one.path: {"path": one.path, OPTIONAL: not one.weight} for one in config.data.sources},
    }


def _hub_verdict(config: RunConfig, hub: Described, mine: Settings, exempt: Collection[str]) -> Finding:
    """Judge changed settings as the hub does if no other island is training."""
    from torchtitan_diloco.net.hub_messages import RunSpec  # slow: imports torch

    stored = RunSpec.from_json(hub["terms"])
    spec = replace(stored, settings=mine)
    why = stored.disagreement(spec, exempt)
    try:
        spec.require_change_of(stored, why, amend=config.island.amend)
    except RequestError:
        remedy = f"set that back, or follow {GUIDE}#other-settings"
        return Finding(f"the hub would refuse this file: {why}", remedy, severity="error")
    return Finding(f"the hub takes this file only while no other island trains: {why}", STOP_ALL)


def _added_table(was: int, now: int) -> Finding:
    return Finding(
        f"{COUNT}: the run has {was}, and the [[islands]] tables make it {now}",
        f"write num_islands = {was} under [semi_sync], which stays the same when a site joins or retires ({GUIDE})",
        severity="error",
    )


def _checkpoint_findings(
    resolved: Resolved,
    config: RunConfig,
    folder: Path,
    record: ModelRecord,
    corpora: Identities,
    *,
    has_hub: bool,
) -> Iterator[Finding]:
    """Raise UserError if the island could not resume. Without ``has_hub``, also warn of what its peers compare."""
    before = msgspec.convert(record.settings, RunConfig)
    before.debug.seed = config.debug.seed  # not recorded
    if config.model.hf_fields:
        fields = hf_config.transformers_identity(hf_config.fields_of(config.model))
        require_same_model(
            record.identity, {f"model.{name}": value for name, value in fields.items()}, folder
        )
    theirs = _shared_settings(before)
    mine = _shared_settings(config)
    has_loop = config.semi_sync.traits.shared_anchor and before.semi_sync.traits.shared_anchor
    has_loop = has_loop and StepPaths(folder).description.exists()
    description = json.loads(StepPaths(folder).description.read_bytes()) if has_loop else {}
    amendments = agreed_in(description["outer"]) if "outer" in description else ()
    if CORPORA in record.settings and "dataloader" not in config.checkpoint.exclude_from_loading:
        yield from _data_findings(config, before, record.settings, corpora)
    changed = differences(mine, theirs, exemptions(amendments))
    _require_same_layout(config, folder, record, description, changed)
    if has_hub:
        return
    required = [path for path in config.data.paths if not is_optional(corpora, path)]
    if config.data.shared and len(required) > len(before.data.sources):
        changed.append("data.sources")
    if COUNT in changed and counts_tables(resolved):
        yield _added_table(theirs[COUNT], mine[COUNT])
    elif changed and config.semi_sync.num_islands > 1 and not config.semi_sync.traits.standalone:
        keys = ", ".join(changed)
        yield Finding(f"the islands must agree on {keys}, and {folder} has other values", STOP_ALL)


def _data_findings(
    config: RunConfig, before: RunConfig, saved: Settings, here: Identities
) -> Iterator[Finding]:
    if not (config.data.sources and saved[CORPORA]):
        return
    require_same_order(saved["data"], config.data.seed, config.data.shards)
    if before.training.seq_len == config.training.seq_len:
        here = {**saved[CORPORA], **here}  # a purged corpus may be on its way back
        if absent := [source.path for source in config.data.sources if source.path not in here]:
            yield Finding(
                f"data.sources: {absent[0]} is new, and cannot be compared with the run until it is prepared and verified",
                "a run resumes only on the same tokens (docs/guides/data.md#change-the-data-of-a-run)",
            )
            return
    required = {path: one for path, one in saved[CORPORA].items() if not one.get(OPTIONAL)}
    earlier = _sources(before, required, recorded_placement(saved))
    streams = [stream for source in earlier for stream in source.streams]
    require_same_corpora(streams, _sources(config, here, held_out_placement(config)))


def _sources(config: RunConfig, corpora: Identities, placement: Placement) -> list[Source]:
    """Return the known sources under the names that the data loader gives them."""

    def cut(table: DataSource) -> Source:
        whole = StandIn(table.path, corpora[table.path]["digest"], corpora[table.path]["sequences"])
        samples, _ = split(whole, config.data.held_out, placement)
        shards = SHARDS if table.has_parts else config.data.shards
        return Source.cut(samples.digest, len(samples), shards=shards, seed=config.data.seed)

    return [cut(table) for table in config.data.sources if corpora.get(table.path, {}).get("digest")]


def _require_same_layout(
    config: RunConfig, folder: Path, record: ModelRecord, description: Described, changed: Collection[str]
) -> None:
    """Compare the model and its outer loop. Building the model takes seconds, so that needs one of its settings to differ."""
    model = None
    if any(key.startswith(_PARTITION) for key in changed):
        model = blank_model(config)
        from torchtitan_diloco.titan.model.identity import architecture  # slow: imports TorchTitan

        require_same_model(record.identity, architecture(model.spec), folder)
    if "own" not in description:
        return
    sync = config.semi_sync
    layout = LoopLayout(
        fragments=len(description["outer"]["fragments"]),
        fingerprint=description["own"]["layout"],
        intervals=(config.island.own_sync_every or sync.sync_every, sync.sync_every),
        is_leased=config.data.assignment == ELASTIC,
        has_budget=bool(config.training.tokens),
    )
    if model and not config.model.freeze:  # only the job knows whether frozen parameters are exchanged
        from torchtitan_diloco.outer.fragments import fingerprint  # slow: imports torch
        from torchtitan_diloco.semi_sync.partition import partition

        fragments = partition(sync, model.specs)
        layout = replace(layout, fragments=len(fragments), fingerprint=fingerprint(fragments))
    try:
        layout.require_fit(description)
    except ValueError as error:
        raise UserError(f"checkpoint.folder: the outer state of {folder} does not fit: {error}") from None
