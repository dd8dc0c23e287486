"""The run-wide state in a checkpoint or milestone from which another run starts: the global model and the data positions."""

import json
import os
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.outer.budget import AgreedBudget, merged_tokens
from torchtitan_diloco.outer.description import amendments_of, leases_of
from torchtitan_diloco.outer.history.amendments import (
    LR_SCALE,
    WEIGHTS,
    Amendment,
    amended,
    history,
    in_order,
)
from torchtitan_diloco.outer.history.in_effect import wanted_weights
from torchtitan_diloco.outer.history.lineage import UNKNOWN_ORIGIN, origin_of
from torchtitan_diloco.outer.history.sources import run_names
from torchtitan_diloco.outer.history.stages import Plan, due_stages, later_stages
from torchtitan_diloco.outer.history.weights import as_numbers
from torchtitan_diloco.outer.samples.assignment import split
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.outer.spec import MANIFEST
from torchtitan_diloco.store import milestones
from torchtitan_diloco.store.commit_marker import Files, read_marker
from torchtitan_diloco.store.folder import ANY_ISLAND, ANY_STEP, RunPaths, StepPaths, island_of
from torchtitan_diloco.store.migrations.checkpoints import key_of_lr
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.schedule import Schedule

SETTING = "checkpoint.initial_load_path"
RECORD = "for_branches"
"""Key in ``outer.json`` for what only a branch needs: ``progress``, ``complete``, ``positions``, ``layout`` and ``order``."""

Sources = Mapping[str, Mapping[str, Any]]
"""Name -> ``path`` and ``text``, as far as they are known; see ``SampleOrder``."""

_SOURCE_KEYS: tuple[Callable[[Mapping[str, Any]], Any], ...] = (
    lambda source: source.get("text"),
    lambda source: source.get("path") and os.path.abspath(source["path"]),
)


@dataclass(frozen=True, slots=True)
class Stored:
    """A checkpoint or milestone. ``description`` is its ``outer.json``; both are empty for a plain TorchTitan checkpoint."""

    folder: Path
    files: Files
    description: Mapping[str, Any]
    milestone: milestones.Milestone | None = None

    @classmethod
    def read(cls, folder: Path) -> "Stored":
        """Raises ValueError if it is damaged."""
        milestone = milestones.read_milestone(folder) if milestones.is_milestone(folder) else None
        has_marker = StepPaths(folder).commit_marker.exists()
        files = milestone.files if milestone else read_marker(folder).files if has_marker else {}
        try:
            description = json.loads(StepPaths(folder).description.read_bytes())
        except (OSError, ValueError) as error:
            if StepPaths.description in files or not isinstance(error, FileNotFoundError):
                raise ValueError(f"{StepPaths.description} cannot be read ({error})") from error
            description = {}
        return cls(folder, files, description, milestone)


@dataclass(frozen=True, slots=True)
class BranchPoint:
    """The state from which a branch starts.

    Attributes:
        peers: Under gossip, the other islands' states of the same round, as far as they are on this file system.
    """

    stored: Stored
    peers: list[Stored] = field(default_factory=list)

    @classmethod
    def read(cls, folder: Path) -> "BranchPoint":
        """Read the metadata. Raises UserError if it is damaged or a milestone lacks files."""
        try:
            stored = Stored.read(folder)
        except ValueError as error:
            raise UserError(
                f"{SETTING}: {folder} is damaged: {error}; copy it again, or give another one"
            ) from error
        if stored.milestone is not None:
            try:
                stored.milestone.require_files()
            except UserError as error:
                raise UserError(f"{SETTING}: {error}") from error
        return cls(stored, list(_gossip_peers(stored)) if "gossip" in stored.description else [])

    @property
    def record(self) -> Mapping[str, Any]:
        """The entry `RECORD`, which the hub and earlier releases do not write."""
        return dict(self.stored.description.get(RECORD, {}))

    @property
    def hub_settings(self) -> Mapping[str, Any]:
        """The run's agreed settings by dotted key, if the hub wrote this milestone."""
        milestone = self.stored.milestone
        return milestone.hub["spec"]["settings"] if milestone and milestone.hub else {}

    @property
    def anchors_only(self) -> bool:
        """Whether this is a milestone without TorchTitan's files."""
        return self.stored.milestone is not None and self.stored.milestone.outer is not None

    def progress(self, step: int) -> int:
        """Return the run progress, given the ``step`` that TorchTitan has loaded, which is the island's own."""
        description = self.stored.description
        if self.stored.milestone is not None:
            return self.stored.milestone.step
        own, run = description.get("own", {}).get("sync_every", (1, 1))
        if settings := description.get("settings"):
            own, run = settings["island.own_sync_every"], settings["semi_sync.sync_every"]
        return int(self.record.get("progress", step * run // own))

    def merged_tokens(self) -> int | None:
        """Return the tokens in the global model if its run has a token budget, whose schedule follows them."""
        description = self.stored.description
        folder = self.stored.folder
        if "outer" not in description:
            return None if "origin" in description else description.get("tokens")  # "none" counts its own
        entries = description["outer"]["fragments"]
        if not self.budget():
            return None
        from torchtitan_diloco.outer.tensor_files import locate
        from torchtitan_diloco.store.outer_state import parts_by_tensor  # slow: imports torch

        parts = parts_by_tensor(description["tensors"])
        sizes = [
            sum(locate(folder / file)[1] for file in parts[f"anchor.{i}"].values())
            for i in range(len(entries))
        ]
        return merged_tokens([entry["tokens"] for entry in entries], sizes)

    def budget(self) -> int | None:
        """Return the token budget that the run has agreed on, if it has one."""
        return AgreedBudget.of(self.amendments).tokens

    def amended(self) -> dict[str, tuple[Any, Any]]:
        """Return the first and the latest value of each amended setting. The token budget is not among them.

        The latest weights are those before any cap, as numbers.
        """
        amendments = self.amendments
        values = {key: history(amendments, key, None) for key in sorted(amended(amendments))}
        ends = {key: (each[0][1], each[-1][1]) for key, each in values.items()}
        if WEIGHTS in ends:
            ends[WEIGHTS] = ends[WEIGHTS][0], as_numbers(wanted_weights(amendments))
        return ends

    def added_names(self) -> dict[str, str]:
        """Map the names in stages of the sources that the run has gained to those in its amended weights."""
        return run_names(self.amendments)

    def missed_stages(self, plan: Plan) -> Plan:
        """Return the stages of a branch's plan that lie before its first token, and that the run has not begun."""
        origin = origin_of(self.stored.description.get("outer", {})) or UNKNOWN_ORIGIN
        return due_stages(plan, self.amendments, self.merged_tokens() or 0, origin.tokens) if plan else []

    def later_stages(self, plan: Plan) -> Plan:
        """Return the stages of a plan that the run has yet to begin."""
        origin = origin_of(self.stored.description.get("outer", {})) or UNKNOWN_ORIGIN
        return later_stages(plan, self.amendments, origin.tokens)

    def settings(self) -> Mapping[str, Any]:
        """Return the settings in the model record, which releases before 0.4.0 do not write. Raises UserError."""
        record = ModelRecord.read(self.stored.folder, self.stored.files, SETTING, tokenizer=False)
        return record.settings if record else {}

    def configured_lr(self) -> float | None:
        """Return the run's ``optimizer.lr``."""
        if recorded := self.settings().get("optimizer"):
            return float(recorded["lr"])
        key = key_of_lr(self._titan_keys())
        return float(self._titan_values([key])[key]) if key else None

    def schedule(self) -> Schedule | None:
        """Return the run's learning-rate schedule, if it is recorded. Raises UserError."""
        return Schedule.of(self.settings(), self.budget())

    def schedule_factor(self, progress: int) -> float:
        """Return the share of its peak rate that the run's schedule has reached, at this run ``progress``."""
        schedule = self.schedule()
        return schedule.rate(schedule.position(progress, self.merged_tokens())) if schedule else 1.0

    def lr_scale(self) -> float:
        """Return the factor that amendments have put on the schedule."""
        return float(self.amended().get(LR_SCALE, (1.0, 1.0))[1])

    def cooldown_warnings(self, lr: float | None) -> Iterator[str]:
        """Warn if a cooldown from ``lr`` undoes a decay."""
        schedule = self.schedule()
        if not (schedule and schedule.budget) or lr != self.configured_lr() or schedule.least >= 1:
            return
        decayed = schedule.decayed(schedule.position(0, self.merged_tokens()))
        if decayed > 0.01:
            yield Finding(
                f"the run was {decayed:.0%} through its {schedule.decay_type} decay, and the cooldown starts again "
                f"from optimizer.lr = {lr:g}",
                "to avoid the jump, set it to the run's last rate",
            )

    def anchors(self) -> list[tuple[Stored, float]]:
        """Return the states whose weighted mean is the global model; none if TorchTitan's files hold it."""
        description = self.stored.description
        if "gossip" not in description:
            return [(self.stored, 1.0)] if "outer" in description else []
        states = (
            [self.stored]
            if self.record.get("complete")
            else sorted(self._islands, key=lambda one: one.folder.resolve())
        )
        tokens = [max(1, one.description["gossip"]["anchor_counts"][1]) for one in states]
        return [(one, count / sum(tokens)) for one, count in zip(states, tokens, strict=True)]

    def positions(self) -> tuple[dict[str, int], Mapping[str, Any]] | None:
        """Return the run's stream positions and the fields of its sample order; None without ``[[data.sources]]``.

        Samples that were read after the last merge are not in the global model, so they do not count.
        """
        description = self.stored.description
        settings = self.hub_settings
        order = self.record.get("order")
        own = self.record.get("positions")
        if MANIFEST in settings:
            order = {"seed": settings["data.seed"], "shards": settings["data.shards"]}
        if order is None:
            if (loader := self._loader_state()) is None:
                return None
            order, own = loader, json.loads(loader.pop("positions"))
        if "gossip" in description:
            sources = {n: s for one in self._islands for n, s in _order_of(one).get("sources", {}).items()}
            return self._gossip_positions(), {**order, "sources": sources}
        if "outer" in description:
            return run_positions(description["outer"]), order
        return dict(description.get("positions", own)), order

    def samples_read(self) -> dict[str, int]:
        """Count the merged samples of each source over all epochs, by its name in the run."""
        streams, _ = self.positions() or ({}, {})
        counts = Counter[str]()
        for name, position in streams.items():
            counts[split(name)[0]] += position
        # The positions also pass over the unread samples between leases.
        table = leases_of(self.stored.description.get("outer", {}))
        pools = table.pools if table else {}
        return dict(counts) | {source: pool.count_consumed() for source, pool in pools.items()}

    def warnings(self) -> Iterator[str]:
        """Yield the ways in which this state is not the run's global one."""
        description = self.stored.description
        if "outer" in description and not any(one["version"] for one in description["outer"]["fragments"]):
            yield Finding(
                "it was saved before the first sync, so the global model has none of its training",
                "give a later checkpoint",
            )
        if "gossip" in description and (absent := self._gossip_islands - len(self._islands)) > 0:
            model = "" if self.record.get("complete") else "the model is not the mean of all anchors, and "
            yield Finding(
                f"under gossip each island saves only its own state, and that of {absent} other island(s) is not here: "
                f"{model}their data positions are estimated",
                f"copy their checkpoints of this round to the same place in their {ANY_ISLAND.path} folders",
            )

    @property
    def amendments(self) -> tuple[Amendment, ...]:
        """Those that the run has adopted, in order."""
        entries = self.stored.description.get("outer", {}).get("fragments", ())
        return in_order(amendment for entry in entries for amendment in amendments_of(entry))

    @property
    def _islands(self) -> list[Stored]:
        return [self.stored, *self.peers]

    @property
    def _gossip_islands(self) -> int:
        return int(self.stored.description["settings"]["semi_sync.num_islands"])

    def _gossip_positions(self) -> dict[str, int]:
        """Join the islands' positions. Shard k of an absent island is assumed to be as far as the nearest known one."""
        known = {name: at for one in self._islands for name, at in one.description["data"][1].items()}
        if len(self._islands) >= self._gossip_islands:
            return known
        estimated: dict[str, int] = {}
        for name, at in known.items():
            source, _, shard = name.rpartition("/")
            first = int(shard) - int(shard) % self._gossip_islands
            estimated |= {f"{source}/{k}": at for k in range(first, first + self._gossip_islands)}
        return estimated | known

    def _loader_state(self) -> dict[str, Any] | None:
        """Read the state of ``CorpusDataLoader`` from TorchTitan's files."""
        keys = {f"dataloader.{key}" for key in ("positions", "seed", "shards")}
        if not keys <= self._titan_keys():
            return None
        return {key.removeprefix("dataloader."): value for key, value in self._titan_values(keys).items()}

    def _titan_keys(self) -> set[str]:
        """Return the flat keys in TorchTitan's files."""
        if self.anchors_only:
            return set()
        from torchtitan_diloco.store.dcp_metadata import stored_keys

        return stored_keys(str(self.stored.folder), SETTING)

    def _titan_values(self, keys: Iterable[str]) -> dict[str, Any]:
        """Read values other than tensors from TorchTitan's files."""
        import torch.distributed.checkpoint as dcp

        state: dict[str, Any] = dict.fromkeys(keys)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="torch.distributed is")
            try:
                dcp.load(state, checkpoint_id=str(self.stored.folder), no_dist=True)
            except dcp.CheckpointException as error:
                raise UserError(f"{SETTING}: {self.stored.folder} is damaged; copy it again") from error
        return state


def _order_of(stored: Stored) -> Mapping[str, Any]:
    return dict(stored.description.get(RECORD, {}).get("order", {}))


def _gossip_peers(stored: Stored) -> Iterator[Stored]:
    """Find the other islands' states of the same round, at the same place in their folders."""
    folder = stored.folder.resolve()
    island = next((parent for parent in folder.parents if island_of(parent) is not None), None)
    if island is None:
        return
    for other in RunPaths.of_island(island).island_folders().values():
        # Islands with their own sync interval reach a round at different steps.
        steps = (other / folder.parent.relative_to(island)).glob(ANY_STEP) if other != island else ()
        for candidate in sorted(steps, key=lambda path: (path.name != folder.name, path.name)):
            with suppress(ValueError, KeyError):  # a damaged checkpoint, or one without gossip state
                peer = Stored.read(candidate)
                theirs = peer.description["gossip"]
                own = stored.description["gossip"]
                if peer.files and all(theirs[key] == own[key] for key in ("round", "layout")):
                    yield peer
                    break


def former_names(old: Sources, new: Sources) -> dict[str, str]:
    """Match a branch's sources, ``new``, with distinct ones of its run: by name, or else by text, or else by path.

    A source's name changes with its files, and with how it is cut. The result maps new names to old ones.
    """
    found = {name: name for name in new if name in old}
    for key in _SOURCE_KEYS:
        free = {key(old[name]): name for name in sorted(old.keys() - found.values()) if key(old[name])}
        for name, source in new.items():
            if name not in found and key(source) in free:
                found[name] = free.pop(key(source))
    return {name: found[name] for name in new if name in found}
