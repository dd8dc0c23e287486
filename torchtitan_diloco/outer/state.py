"""The canonical outer state of a run: anchor, momentum, version, lineage and counters, unsharded and named."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import torch

from torchtitan_diloco.outer.budget import AgreedBudget, ending, highest_budget, is_spent, merged_tokens
from torchtitan_diloco.outer.buffers import is_averaged, split_at
from torchtitan_diloco.outer.delta import StepNorms
from torchtitan_diloco.outer.description import (
    FORMAT,
    FragmentDescription,
    StateDescription,
    agreed_in,
    amendments_of,
    extra_names,
    leases_of,
    parse_description,
)
from torchtitan_diloco.outer.digest import Checksum, digest, is_finite, link
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.history import rollback
from torchtitan_diloco.outer.history.amendments import Amendment, Changes, adopt, in_order
from torchtitan_diloco.outer.history.lineage import (
    Head,
    Origin,
    Takeover,
    describe_origin,
    extend,
    has_more,
    have_diverged,
    origin_of,
    require_one_beginning,
    takeovers_of,
    takes_precedence,
    turn_of,
    weights_digest,
    with_origin_of,
)
from torchtitan_diloco.outer.history.rollback import Rollback, combined_lineage, generation_of, rollbacks_of
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.kernels.tiles import Turns, spread
from torchtitan_diloco.outer.merge.rules import ConsensusSums
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.base import Average, CarriedStep, OuterOptimizer
from torchtitan_diloco.outer.optim.registry import MOMENTUM_BUFFER
from torchtitan_diloco.outer.partial_checksum import PartialChecksum
from torchtitan_diloco.outer.registry import PluginError
from torchtitan_diloco.outer.samples.assignment import Holds, split
from torchtitan_diloco.outer.samples.leases import Leases, Request
from torchtitan_diloco.outer.slots import MOMENTS, SlotClock
from torchtitan_diloco.outer.tensor_files import offload
from torchtitan_diloco.util.phases import timed


@dataclass(frozen=True, slots=True)
class FragmentState:
    """One fragment as of its last committed slot. Flat tensors are replaced, never changed in place.

    Attributes:
        lineage: Hash chain over the committed slots, starting from "" or the value set by ``OuterState.begin``.
        tokens: Tokens committed so far.
        trail: Recent lineage hashes (see ``outer.history.lineage``).
        amendments: Amendments adopted by this fragment's slots.
        extra: Further tensors of the anchor's size, by name: the optimizer's other state and the averaged inner moments.
        consensus, norms: Measured by the last slot. They are neither stored nor healed.
        last_merges: Over gloo, the slot that last merged a delta of each island. After a crash, the island looks up its
            open slots here, because no hub holds its receipts.
    """

    anchor: torch.Tensor
    momentum: torch.Tensor | None
    version: int
    digest: str
    lineage: str = ""
    tokens: int = 0
    trail: str = ""
    amendments: tuple[Amendment, ...] = ()
    extra: Mapping[str, torch.Tensor] = field(default_factory=dict)
    consensus: ConsensusSums | None = None
    norms: StepNorms | None = field(default=None, compare=False)
    last_merges: Mapping[str, int] = field(default_factory=dict)

    def buffers(self) -> dict[str, torch.Tensor]:
        """Return all tensors other than the anchor, by name."""
        return ({} if self.momentum is None else {MOMENTUM_BUFFER: self.momentum}) | dict(self.extra)

    def describe(self) -> FragmentDescription:
        entry = FragmentDescription(
            version=self.version,
            digest=self.digest,
            lineage=self.lineage,
            tokens=self.tokens,
            trail=self.trail,
        )
        if self.amendments:
            entry["amendments"] = [amendment.to_json() for amendment in self.amendments]
        if self.extra:
            entry["extra"] = sorted(self.extra)
        if self.last_merges:
            entry["last_merges"] = dict(sorted(self.last_merges.items()))
        return entry


@dataclass(frozen=True, slots=True)
class OuterStepResult:
    """The result of an outer step, which takes effect when its slot commits.

    Attributes:
        digest: Digest of the new anchor.
        merged: Checksum of the merged delta. The momentum can differ even if the anchors round to the same bits.
        finite: Whether the anchor and the extra tensors are finite.
        extra: The entries of ``FragmentState.extra`` that the slot replaces.
    """

    anchor: torch.Tensor
    momentum: torch.Tensor | None
    digest: str
    merged: str
    finite: bool
    extra: Mapping[str, torch.Tensor] = field(default_factory=dict)
    consensus: ConsensusSums | None = None
    norms: StepNorms | None = field(default=None, compare=False)


OuterStep = Callable[[Merged], OuterStepResult]
"""Compute the outer step from a fragment's merged delta, overwriting it. Callable from any thread. See ``step_into``."""


class StateStorage:
    """Holds an outer state's tensors in this process. ``semi_sync.gateways.storage`` shards them over several ranks.

    Attributes:
        scratch: Folder for the state that a heal is replacing; None keeps it in memory.
        before_replace: Called with the description of a state, before any of it is downloaded.
    """

    def __init__(self, scratch: Path | None = None) -> None:
        self.scratch = scratch
        self.before_replace: Callable[[Mapping[str, Any]], None] = lambda description: None

    def new_values(self, fragment: int) -> torch.Tensor | None:
        """Return an uninitialized tensor of the anchor's size, or None if ordinary memory will do."""
        return None

    def new_payload(self, fragment: int, slot: int, nbytes: int) -> torch.Tensor | None:
        """Like ``new_values``, for a slot's encoded result."""
        return None

    def digest(self, anchor: torch.Tensor) -> str:
        return digest(anchor)

    @timed("merge")
    def outer_step(self, optimizer: OuterOptimizer, state: FragmentState, merged: Merged) -> OuterStepResult:
        delta = merged.delta
        new = {name: buffer_pool.empty(delta.numel(), delta.dtype) for name in optimizer.state_names}
        return step_into(new, optimizer, state, merged)

    def offload(self, state: FragmentState) -> None:
        """Free the memory of a fragment whose replacement has arrived. Its tensors stay readable."""
        self.offload_tensors((state.anchor, *state.buffers().values()))

    def offload_tensors(self, tensors: Iterable[torch.Tensor]) -> None:
        if self.scratch is not None:
            for tensor in tensors:
                self._offload(tensor, self.scratch)

    def _offload(self, tensor: torch.Tensor, folder: Path) -> None:
        offload(tensor, folder)

    def release(self) -> None:
        """Return unused buffers to the operating system."""
        buffer_pool.release()

    def wait_for_rank_zero(self) -> None:
        """Keep the ranks that hold tensors alive while rank 0 serves them to peers. Call on all ranks."""


@dataclass(slots=True)
class OuterState:
    """The state shared by all islands.

    Attributes:
        slot: The next slot to attempt.
        positions: Stream positions at the last committed slot (see ``samples.assignment``).
        members: The islands of that slot and their shards (None until the first commit).
        hand_over: Whether shards are reassigned at committed slots, rather than kept by the initial members.
        clock: The run's slot clock, which dates the end of a run with a token budget.
        rollbacks: The run's rollbacks, oldest first.
        leases: With elastic data, the table as of that slot. ``positions`` then lacks the sources in the table.
        origin, takeovers: See ``outer.history.lineage``.
    """

    fragments: Sequence[Fragment]
    optimizer: OuterOptimizer
    states: list[FragmentState]
    slot: int = 0
    positions: dict[str, int] = field(default_factory=dict)
    members: dict[int, Holds | None] = field(default_factory=dict)
    hand_over: bool = True
    storage: StateStorage = field(default_factory=StateStorage, compare=False, repr=False)
    clock: SlotClock | None = field(default=None, compare=False, repr=False)
    rollbacks: tuple[Rollback, ...] = ()
    leases: Leases | None = None
    origin: Origin | None = None
    takeovers: tuple[Takeover, ...] = ()

    @classmethod
    def found(
        cls,
        fragments: Sequence[Fragment],
        optimizer: OuterOptimizer,
        anchors: Sequence[torch.Tensor],
        islands: int = 1,
        hand_over: bool = True,
        storage: StateStorage | None = None,
        clock: SlotClock | None = None,
    ) -> "OuterState":
        """Create a run's initial state, with every fragment at version 0 and ``islands`` initial members."""
        storage = storage or StateStorage()
        states = [FragmentState(a, None, 0, storage.digest(a)) for a in anchors]
        return cls(
            fragments,
            optimizer,
            states,
            members=dict.fromkeys(range(islands)),
            hand_over=hand_over,
            storage=storage,
            clock=clock,
        )

    def begin(
        self,
        progress: int,
        slot: int,
        positions: Mapping[str, int],
        tokens: int = 0,
        inherited: Sequence[Amendment] = (),
    ) -> None:
        """Mark this initial state as pretrained, starting at ``progress``, before ``slot``, with streams at ``positions``.

        Pretrained weights count as ``tokens``, and at least as one, so that they take precedence over random weights.
        A branch's ``inherited`` amendments enter the lineage, so that islands which differ in them settle on one state.
        If the state has ``leases`` already, they take the place of the positions of their sources.
        """
        self.slot = slot
        self.positions = {name: position for name, position in positions.items() if position}
        if self.leases is not None:
            self._set_leases(self.leases)
        self.origin = Origin(
            weights_digest(state.digest for state in self.states), tokens=tokens, step=progress
        )
        # No slot has adopted the token budget yet, but the first outer steps already need it.
        budget = adopt((), self.clock.budget.request(()), 0) if self.clock and self.clock.budget else ()
        self.states = [
            replace(
                state,
                tokens=max(1, tokens),
                amendments=(*budget, *inherited),
                lineage=link("", progress, i, state.digest, [], (), [each.to_json() for each in inherited]),
            )
            for i, state in enumerate(self.states)
        ]

    @property
    def turn(self) -> int:
        """Number of committed slots, which drives shard rotation."""
        return sum(state.version for state in self.states)

    @property
    def sizes(self) -> list[int]:
        """Number of elements of each fragment."""
        return [fragment.numel for fragment in self.fragments]

    @property
    def amendments(self) -> tuple[Amendment, ...]:
        """The amendments that the run has adopted."""
        return in_order(amendment for state in self.states for amendment in state.amendments)

    def committed_positions(self) -> dict[str, int]:
        """Return the positions of the streams and of the leases."""
        return self.positions | (self.leases.positions if self.leases else {})

    def outer_step(self, fragment: int, slot: int) -> OuterStep:
        """Return a slot's outer step, bound to the fragment's current state. ``step_into`` computes that step."""
        state = self.states[fragment]
        optimizer = self.optimizer.at(slot, self.amendments, state.tokens).on(self.fragments[fragment])
        return partial(_adapted_step, self.storage, optimizer, state)

    def commit(
        self,
        slot: int,
        fragment: int,
        advance: OuterStepResult,
        participants: list[int],
        tokens: int,
        positions: Mapping[str, int],
        members: Mapping[int, Holds],
        asked: Mapping[str, Changes] = MappingProxyType({}),
        requests: Mapping[int, Request] = MappingProxyType({}),
        recorded: Sequence[int] = (),
    ) -> FragmentState:
        """Commit a slot, creating a new anchor version.

        Args:
            advance: The outer step result, computed from the fragment's current state.
            positions: Positions of the streams that were read.
            members: All recipients of the result, with their shards.
            asked: Requested amendments, by id.
            requests: The members' requests for leases, with elastic data.
            recorded: The islands for which ``FragmentState.last_merges`` gets this slot.
        """
        old = self.states[fragment]

        # Amendments take effect a round later, when every island has learned of them.
        effective = slot + len(self.states)
        amendments = adopt(old.amendments, asked, effective)
        end_of_run = self._ending(slot, fragment, tokens, amendments)
        amendments = adopt(amendments, end_of_run, effective)
        adopted = [amendment.to_json() for amendment in amendments[len(old.amendments) :]]

        lineage = link(old.lineage, slot, fragment, advance.digest, participants, members, adopted)
        committed = FragmentState(
            anchor=advance.anchor,
            momentum=advance.momentum,
            version=old.version + 1,
            digest=advance.digest,
            lineage=lineage,
            tokens=old.tokens + tokens,
            trail=extend(old.trail, lineage),
            amendments=amendments,
            extra={**old.extra, **advance.extra},
            consensus=advance.consensus,
            norms=advance.norms,
            last_merges={**old.last_merges, **dict.fromkeys(map(str, recorded), slot)},
        )
        self.states[fragment] = committed
        self._commit_samples(positions, members, requests)
        self.slot = max(self.slot, slot + 1)
        return committed

    def _commit_samples(
        self, positions: Mapping[str, int], members: Mapping[int, Holds], requests: Mapping[int, Request]
    ) -> None:
        """Record which samples a slot has merged, and who reads the next ones."""
        if requests:
            self._set_leases((self.leases or Leases()).commit(requests, members, positions, self.positions))
        else:
            self.positions |= positions
        if self.hand_over:
            self.members = dict(members)

    def _set_leases(self, leases: Leases) -> None:
        self.leases = leases
        self.positions = {
            name: at for name, at in self.positions.items() if split(name)[0] not in leases.pools
        }

    def _ending(
        self, slot: int, fragment: int, tokens: int, adopted: Sequence[Amendment]
    ) -> dict[str, Changes]:
        """Return the amendment that ends the run, if the slot that is about to commit spends the token budget."""
        if self.clock is None or self.clock.budget is None:
            return {}
        amendments = in_order((*self.amendments, *adopted))
        agreed = AgreedBudget.of(amendments)
        counts = [state.tokens + tokens * (i == fragment) for i, state in enumerate(self.states)]
        if not agreed.tokens or agreed.last_step or not is_spent(agreed.tokens, counts, self.sizes, tokens):
            return {}
        return ending(agreed.tokens, self.clock.amended(amendments).end_after(slot))

    @property
    def merged_tokens(self) -> int:
        """Committed tokens, averaged over the parameters."""
        return merged_tokens([s.tokens for s in self.states], self.sizes)

    @property
    def inherited_tokens(self) -> int:
        """The merged tokens that the run began with, as a branch does."""
        return self.origin.tokens if self.origin else 0

    @property
    def tokens_total(self) -> int:
        """Committed tokens, summed over the fragments."""
        return sum(state.tokens for state in self.states)

    @property
    def generation(self) -> int:
        """The generation of the latest rollback, or 0."""
        return self.rollbacks[-1].generation if self.rollbacks else 0

    @property
    def standing(self) -> int:
        """The generation and the committed tokens as one number. The history with the higher takes precedence."""
        return rollback.standing(self.generation, self.tokens_total)

    @property
    def lineage(self) -> str:
        """The combined lineage of all fragments; empty before the first committed slot."""
        return combined_lineage(state.lineage for state in self.states)

    @property
    def heads(self) -> tuple[Head, ...]:
        """The end of each fragment's history. Empty for a single fragment, whose lineage says it all."""
        return tuple(Head.of(state.describe()) for state in self.states) if len(self.states) > 1 else ()

    def fail(self, slot: int) -> None:
        """Consume a failed slot without changing anything else."""
        self.slot = max(self.slot, slot + 1)

    def copy(self) -> "OuterState":
        """Return a snapshot that later commits do not affect. Tensors are shared, not copied."""
        return replace(
            self, states=list(self.states), positions=dict(self.positions), members=dict(self.members)
        )

    def tensors(self) -> dict[str, torch.Tensor]:
        """All tensors by name: ``anchor.<fragment>`` and the buffers, such as ``momentum.<fragment>``."""
        named = {f"anchor.{i}": s.anchor for i, s in enumerate(self.states)}
        named |= {f"{name}.{i}": t for i, s in enumerate(self.states) for name, t in s.buffers().items()}
        return named

    def describe(self) -> dict[str, Any]:
        """Everything but the tensors, as JSON data."""
        description = StateDescription(
            format=FORMAT,
            slot=self.slot,
            positions=dict(sorted(self.positions.items())),
            members={
                str(island): None if holds is None else dict(holds)
                for island, holds in sorted(self.members.items())
            },
            fragments=[state.describe() for state in self.states],
        )
        if self.rollbacks:
            description["format"], description["rollbacks"] = (
                rollback.FORMAT,
                rollback.to_json(self.rollbacks),
            )
        if self.leases is not None:
            description.update({"format": rollback.FORMAT, "leases": self.leases.description})
        return dict(description) | describe_origin(self.origin, self.takeovers)

    def restore(
        self,
        description: Mapping[str, Any],
        tensors: Mapping[str, torch.Tensor],
        digest_of: Callable[[torch.Tensor], str] | None = None,
    ) -> None:
        """Load the results of ``describe`` and ``tensors``, from this island or another.

        Raises ValueError, and changes nothing, when a tensor is missing, has another length or dtype, or an anchor does
        not match its digest.
        """
        described = parse_description(description, len(self.fragments))
        states, digest_of = [], digest_of or self.storage.digest
        for i, (fragment, entry) in enumerate(zip(self.fragments, described["fragments"], strict=True)):
            anchor, momentum = tensors.get(f"anchor.{i}"), tensors.get(f"momentum.{i}")
            dtype = self.states[i].anchor.dtype
            extra = self._extra(i, entry, tensors)
            for name, tensor in (("anchor", anchor), ("momentum", momentum), *extra.items()):
                if tensor is not None and (tensor.dtype != dtype or tensor.shape != (fragment.numel,)):
                    raise ValueError(f"{name} of fragment {i} is {tensor.dtype} {tuple(tensor.shape)}")
            if anchor is None or digest_of(anchor) != entry["digest"]:
                raise ValueError(f"anchor of fragment {i} is missing or does not match its digest")
            if self.optimizer.keeps_momentum and momentum is None and entry["version"] > 0:
                raise ValueError(f"momentum of fragment {i} is missing")
            history = (
                entry["version"],
                entry["digest"],
                entry["lineage"],
                entry["tokens"],
                entry.get("trail", ""),
            )
            merges = entry.get("last_merges", {})
            states.append(
                FragmentState(anchor, momentum, *history, amendments_of(entry), extra, last_merges=merges)
            )
        self.states, self.slot, self.positions = states, described["slot"], described["positions"]
        self.members = {int(island): holds for island, holds in described["members"].items()}
        self.rollbacks = rollbacks_of(described)
        self.leases = leases_of(described)
        self.origin = origin_of(described)
        self.takeovers = takeovers_of(described)

    def _extra(
        self, i: int, entry: FragmentDescription, tensors: Mapping[str, torch.Tensor]
    ) -> dict[str, torch.Tensor]:
        """Select a fragment's extra tensors. Raises ValueError if one is missing or belongs to another optimizer."""
        names = extra_names(entry)
        if entry["version"] > 0 and {*names} - {*MOMENTS} != {*self.optimizer.state_names} - {
            MOMENTUM_BUFFER
        }:
            raise PluginError(
                "it holds the state of another outer optimizer; set semi_sync.outer.name back, or install the version "
                "of its plug-in that wrote the state"
            )
        try:
            return {name: tensors[f"{name}.{i}"] for name in names}
        except KeyError as error:
            raise ValueError(f"tensor {error} is missing") from None


def _adapted_step(
    storage: StateStorage, optimizer: OuterOptimizer, state: FragmentState, merged: Merged
) -> OuterStepResult:
    # Only an optimizer's own first step can create a state other than the momentum, which begins at zero.
    has_state = state.version > 0 or set(optimizer.state_names) <= {MOMENTUM_BUFFER}
    if merged.is_carried and has_state:
        return storage.outer_step(CarriedStep.replacing(optimizer), state, merged)
    # The adaptive step's rate and momentum depend on the weights, which only the merge knows.
    return storage.outer_step(optimizer.adapted(merged.heaviest), state, merged)


def _update_rules(optimizer: OuterOptimizer, start: int, stop: int) -> Iterator[tuple[slice, OuterOptimizer]]:
    """Split a range of a fragment into slices of the fragment, each with the optimizer that updates it."""
    for low, high in split_at(optimizer.buffer_edges, start, stop):
        if is_averaged(optimizer.buffer_edges, low):
            yield slice(low, high), Average()
        else:
            for part, at_its_rate in optimizer.by_rate(low, high):
                yield slice(low + part.start, low + part.stop), at_its_rate


class _OrderedChecksum:
    """Takes the tiles of a whole fragment from several threads, and hashes them in their order."""

    def __init__(self) -> None:
        self.checksum = Checksum()
        self._turns = Turns()

    def add(self, first: int, values: np.ndarray) -> None:
        with self._turns.take(first, len(values)):
            self.checksum.add(values)

    def cancel(self) -> None:
        self._turns.cancel()


def step_into(
    new: dict[str, torch.Tensor], optimizer: OuterOptimizer, state: FragmentState, merged: Merged
) -> OuterStepResult:
    """Finish the merge, take the outer step and hash both results, on all threads.

    ``state`` stays as it is, because the slot may still fail. The new anchor overwrites the merged delta.

    Args:
        new: Receives the optimizer's new state, such as the momentum.
    """
    of_delta = _OrderedChecksum()
    of_anchor = _OrderedChecksum()
    norms, finite = step_tiles(new, optimizer, state, merged, of_delta, of_anchor)
    momentum = new.pop(MOMENTUM_BUFFER, None)
    extra = {**new, **merged.moments}
    for tensor in extra.values():  # the islands must agree on these too
        of_delta.checksum.add(tensor.numpy())
        finite &= is_finite(tensor)
    return OuterStepResult(
        anchor=merged.delta,
        momentum=momentum,
        digest=of_anchor.checksum.digest(),
        merged=of_delta.checksum.hex(),
        finite=finite,
        extra=extra,
        consensus=merged.consensus,
        norms=norms,
    )


def step_tiles(
    new: Mapping[str, torch.Tensor],
    optimizer: OuterOptimizer,
    state: FragmentState,
    merged: Merged,
    delta_checksum: _OrderedChecksum | PartialChecksum,
    anchor_checksum: _OrderedChecksum | PartialChecksum,
    first: int = 0,
) -> tuple[StepNorms, bool]:
    """Do the work of ``step_into`` on each tile. Return the norms, and whether the new anchor is finite.

    Args:
        first: The offset of the tensors in their fragment, if they hold only a part of it.
    """
    values = merged.delta
    array = values.numpy()
    old = {name: tensor for name, tensor in state.buffers().items() if name in new}
    # Whole tensors are stepped one by one, each on all of torch's threads, which bounds their temporaries.
    tiles = [(slice(0, merged.whole().numel()), [])] if optimizer.whole_tensors else merged.take_tiles()

    def merge_step_and_hash(number: int) -> tuple[StepNorms, bool]:
        # These are fused, so that a tile passes through memory once and stays in the CPU's cache.
        tile, merges = tiles[number]
        norms = StepNorms()
        try:
            for merge in merges:
                merge()  # ``Plan.sum_tile`` writes the weighted mean of the islands' deltas to values[tile]
            delta_checksum.add(tile.start, array[tile])
            for part, rule in _update_rules(optimizer, first + tile.start, first + tile.stop):
                here = slice(part.start - first, part.stop - first)
                measured = rule.measured_update(
                    state.anchor[here],
                    values[here],
                    {name: tensor[here] for name, tensor in old.items()},
                    {name: tensor[here] for name, tensor in new.items()},
                    state.version + 1,
                )
                norms.add(measured)
            anchor_checksum.add(tile.start, array[tile])
        except BaseException:
            delta_checksum.cancel()
            anchor_checksum.cancel()
            raise
        # If the anchor's change is finite, so is the new anchor.
        return norms, math.isfinite(norms.update_sq) or is_finite(values[tile])

    norms = StepNorms()
    finite = True
    for tile_norms, is_tile_finite in spread(merge_step_and_hash, range(len(tiles)), values.numel()):
        norms.add(tile_norms)
        finite &= is_tile_finite
    return norms, finite


def is_over(run: Mapping[str, Any], clock: SlotClock | None) -> bool:
    """Return whether the run has no slot left on ``clock`` in which islands could adopt another history.

    Only a rollback changes a finished run's final state.
    """
    return clock is not None and bool(run["slot"] >= clock.amended(agreed_in(run)).slots)


def keeps_own(mine: Mapping[str, Any], theirs: Mapping[str, Any], clock: SlotClock | None) -> bool:
    """Return whether a newcomer's history takes precedence, so that it keeps it instead of loading the run's."""
    is_rolled_back = generation_of(mine) > generation_of(theirs)
    # A site whose file still has the earlier budget serves the earlier final model.
    is_lengthened = highest_budget(agreed_in(mine)) > highest_budget(agreed_in(theirs))
    return is_rolled_back or (has_more(mine, theirs) and (is_lengthened or not is_over(theirs, clock)))


def to_hold(
    mine: Mapping[str, Any], theirs: Mapping[str, Any], whole: bool, clock: SlotClock | None = None
) -> dict[str, Any]:
    """Choose the state to keep, given the local and an offered description.

    With ``whole``, the island is joining and loads the entire offered state, unless it is ahead of the run, in which case the
    others heal from it (see ``keeps_own``). Raises UserError if the initial weights differ.
    """
    require_one_beginning(mine, theirs)
    return dict(theirs) if whole and not keeps_own(mine, theirs, clock) else combine(mine, theirs)


def combine(mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> dict[str, Any]:
    """Combine two descriptions, taking each fragment's longer history as ``quorum.select_participants`` ranks them.

    Slots of different fragments commit in any order, so neither island need be ahead in all of them. If the histories have
    diverged, all fragments come from one. Of different generations, the later is taken as it is.
    """
    if generation_of(mine) != generation_of(theirs):
        return dict(max(mine, theirs, key=generation_of))
    diverged, mine_wins = have_diverged(mine, theirs), takes_precedence(mine, theirs)

    def rank(entry: Mapping[str, Any]) -> tuple[int, int, str, str]:
        return entry["tokens"], entry["version"], entry["lineage"], entry["digest"]

    pairs = list(zip(mine["fragments"], theirs["fragments"], strict=True))
    ahead = mine_wins if diverged else has_more(mine, theirs)
    # Samples consumed in an abandoned history count as unread.
    positions = dict(mine["positions"] if diverged and mine_wins else theirs["positions"])
    for name, position in ({} if diverged else mine["positions"]).items():
        positions[name] = max(position, positions.get(name, 0))
    if "leases" in mine or "leases" in theirs:  # the table depends on all slots, so it cannot be combined
        # A branch has a table before its first slot, when only its tokens set it above random weights.
        is_mine = ahead if diverged or turn_of(mine) == turn_of(theirs) else turn_of(mine) > turn_of(theirs)
        winner, loser = (mine, theirs) if is_mine else (theirs, mine)
        return with_origin_of(winner, loser, {**winner, "slot": max(mine["slot"], theirs["slot"])})
    combined = {
        **theirs,
        "fragments": [(m if mine_wins else t) if diverged else max(m, t, key=rank) for m, t in pairs],
        "positions": positions,
        "members": mine["members"] if ahead else theirs["members"],
        "slot": max(mine["slot"], theirs["slot"]),
    }
    return with_origin_of(mine, theirs, combined) if ahead else with_origin_of(theirs, mine, combined)
