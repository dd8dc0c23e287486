"""What islands and the hub exchange about a run: its spec, join requests, slot records and the keys of its states.

Islands supply the spec, so the hub needs neither model nor TOML.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import accumulate
from math import prod
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import torch
import xxhash
from msgspec import Meta, to_builtins

from torchtitan_diloco import __version__
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.fields import declared
from torchtitan_diloco.config.schema.ranges import OUTER_LR, OfRule, Range
from torchtitan_diloco.config.schema.semi_sync import (
    CodecConfig,
    MergeConfig,
    MergeGroup,
    OptimizerStateConfig,
    OuterConfig,
)
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.hub_protocol import Join
from torchtitan_diloco.net.outer_factory import (
    build_codec,
    build_merger,
    build_moment_schedule,
    build_optimizer,
    build_result_codec,
    is_plain_mean,
    merge_weight,
    with_lr_factors,
)
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.outer.description import parse_description
from torchtitan_diloco.outer.fragments import Fragment, Piece, TensorSpec, averaged_names
from torchtitan_diloco.outer.history.amendments import TOKENS, differences, differing_values
from torchtitan_diloco.outer.history.rollback import generation_of, standing
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.optim.base import OuterOptimizer
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.quorum import Member, Weight
from torchtitan_diloco.outer.registry import (
    OUTER,
    SHIPPED,
    Shape,
    installed,
    options_in,
    require_outer_optimizer,
)
from torchtitan_diloco.outer.samples.assignment import FirstSequence
from torchtitan_diloco.outer.samples.leases import ELASTIC, SETTING
from torchtitan_diloco.outer.slots import MomentSchedule, SlotClock
from torchtitan_diloco.outer.spec import (
    CHAT_ENCODING,
    MODEL_OUTPUTS,
    UNFUSED_RDA,
    ModelOutputs,
    describe_differences,
    identity_differences,
    identity_in,
)
from torchtitan_diloco.outer.state import FragmentState, OuterState
from torchtitan_diloco.store.migrations.records import migrate_slot_record
from torchtitan_diloco.util.schema import LARGEST, convert

RETRY_S = 1.0
MOST_FRAGMENTS, MOST_VALUES = 10_000, 1 << 40


Layout = tuple[tuple[tuple[str, tuple[int, ...]], ...], ...]
"""For each fragment, the name and shape of each tensor. A tensor that is split by rows has the shape of its part."""

HUB = -1
"""Island id used when the hub encodes."""

CHANGEABLE = (
    "semi_sync.",
    "training.steps",
    "training.tokens",
    "transport.",
    "data.assignment",
    "data.loader_ranks",
    UNFUSED_RDA,
    MODEL_OUTPUTS,
)
"""Prefixes of the settings that ``island.amend`` may change, apart from ``_PARTITION``. No other setting may change."""
_PARTITION = ("semi_sync.fragment", "semi_sync.module_fqns_per_fragment")

_SECTIONS: dict[str, type] = {
    "codec": CodecConfig,
    "merge": MergeConfig,
    "optimizer_state": OptimizerStateConfig,
    "outer": OuterConfig,
}
"""The sections of ``[semi_sync]`` from which the hub computes."""

_Count = Annotated[int, Meta(ge=1, lt=LARGEST)]
_Factor = Annotated[float, Meta(gt=-1e9, lt=1e9)]
_RequiredSettings = TypedDict(
    "_RequiredSettings",
    {
        "semi_sync.num_islands": _Count,
        "semi_sync.sync_every": _Count,
        "training.steps": _Count,
        "training.tokens": NotRequired[_Count | None],
        "model.identity": NotRequired[dict[str, Any]],
        "model.outputs": NotRequired[ModelOutputs],
        "data.first_sequence": NotRequired[FirstSequence],
        "semi_sync.outer.lr": _Factor,
        "semi_sync.outer.momentum": _Factor,
        "semi_sync.outer.adaptive": NotRequired[bool],
        "semi_sync.outer.fade_ratio": NotRequired[Annotated[float, Meta(gt=0, le=1)]],
        "semi_sync.outer.min_lr_factor": _Factor,
        "semi_sync.outer.schedule": Shape,
        "semi_sync.merge.weight": Weight,
    },
)


@dataclass(frozen=True, slots=True)
class RunSpec:
    """Specification shared by all islands of a run.

    Attributes:
        settings: Dotted key -> JSON value, as islands compare them.
        sizes: Number of values in each fragment.
        hand_over: See ``OuterState``.
        tensors: Empty in runs with the plain mean, outer SGD and no averaged buffers.
        buffers: The names of the averaged buffers among ``tensors``.
        package: The package of a plug-in outer optimizer, for the message of a hub that lacks it.
        defaults: The values of the run's ``RunDefaults``. Islands do not compare them.
    """

    run_id: str
    settings: Mapping[str, Any]
    sizes: tuple[int, ...]
    hand_over: bool
    tensors: Layout = ()
    buffers: tuple[str, ...] = ()
    package: str = field(default="", compare=False)
    defaults: Mapping[str, Any] = field(default_factory=dict, compare=False)

    @classmethod
    def of(
        cls, run_id: str, settings: Mapping[str, Any], fragments: Sequence[Fragment], hand_over: bool
    ) -> "RunSpec":
        """Build an island's spec."""
        sizes = tuple(fragment.numel for fragment in fragments)
        buffers = tuple(averaged_names(fragments))
        spec = cls(run_id, settings, sizes, hand_over, buffers=buffers)
        if spec.outer_name not in SHIPPED[OUTER]:
            spec = replace(spec, package=installed(OUTER).get(spec.outer_name, ""))
        if is_plain_mean(*spec._merging) and spec.outer_name == "sgd" and not buffers:
            return spec
        return replace(
            spec, tensors=tuple(tuple((p.spec.name, p.shape) for p in f.pieces) for f in fragments)
        )

    @property
    def islands(self) -> int:
        """Number of islands that bootstrap the run."""
        return int(self.settings["semi_sync.num_islands"])

    @property
    def overlap(self) -> int:
        return int(self.settings.get("semi_sync.overlap", 0))

    @property
    def found(self) -> str:
        """Rule for bootstrapping after the timeout."""
        return str(self.settings.get("semi_sync.found", "wait_all"))

    @property
    def is_elastic(self) -> bool:
        return self.settings.get(SETTING) == ELASTIC

    @property
    def outer_name(self) -> str:
        return self._section("outer", OuterConfig).name

    def require_plugin(self, available: Collection[str], where: str) -> None:
        """Raise MissingPlugin if the outer optimizer is a plug-in that is not among the ``available`` ones."""
        require_outer_optimizer(self.outer_name, self.package, available, where)

    @property
    def weight(self) -> Weight:
        return merge_weight(self._merging[0], self._section("outer", OuterConfig))

    def _section[Section: (CodecConfig, MergeConfig, OptimizerStateConfig, OuterConfig)](
        self, name: str, table: type[Section]
    ) -> Section:
        """Rebuild ``[semi_sync.<name>]``."""
        keys = {f.name: f"semi_sync.{name}.{f.name}" for f in fields(table)}
        values = {name: self.settings[key] for name, key in keys.items() if key in self.settings}
        if "options" in keys:
            values["options"] = options_in(self.settings, keys["options"])
        return table(**values)

    @property
    def _merging(self) -> tuple[MergeConfig, OptimizerStateConfig]:
        groups = [MergeGroup(**group) for group in self.settings.get("semi_sync.merge.rules", ())]
        merge = replace(self._section("merge", MergeConfig), rules=groups)
        return merge, self._section("optimizer_state", OptimizerStateConfig)

    def fragments(self) -> tuple[Fragment, ...]:
        """Rebuild the fragments. Without ``tensors``, each is one flat tensor."""
        layout = self.tensors or tuple(((f"fragment {i}", (size,)),) for i, size in enumerate(self.sizes))
        fragments = []
        for i, tensors in enumerate(layout):
            specs = [TensorSpec(name, shape, torch.float32, name in self.buffers) for name, shape in tensors]
            ends = zip(specs, accumulate(spec.numel for spec in specs), strict=True)
            fragments.append(Fragment(i, tuple(Piece(s, end - s.numel, 0, s.rows) for s, end in ends)))
        return tuple(fragments)

    def merger(self) -> Merger:
        """The hub merges whole fragments and sends them encoded, with a residual of its own."""
        codec = self._section("codec", CodecConfig)
        return build_merger(
            codec, *self._merging, self.fragments(), self.run_id, HUB, self.islands, self.hub_clock,
            decodes_for_rda=UNFUSED_RDA in self.settings, outer=self._section("outer", OuterConfig),
        )  # fmt: skip

    def moments_due(self, version: int) -> tuple[str, ...]:
        """Return the moments that the hub averages in the merge that creates a fragment's version, if it decides that."""
        return MomentSchedule(self._merging[1].periods).due(version) if self.hub_clock else ()

    def optimizer(self) -> OuterOptimizer:
        if method_traits(self.settings["semi_sync.method"]).plain_average:
            return OuterSGD(lr=1.0)
        optimizer = build_optimizer(self._section("outer", OuterConfig), self.clock())
        return with_lr_factors(optimizer, self._merging[0], self.fragments())

    @property
    def budget(self) -> Budget | None:
        tokens = self.settings.get(TOKENS)
        return Budget.of(tokens, self.overlap, self.hub_clock) if tokens else None

    @property
    def hub_clock(self) -> bool:
        return method_traits(self.settings["semi_sync.method"]).hub_clock

    def clock(self) -> SlotClock:
        every = self.settings["semi_sync.sync_every"]
        steps = self.settings["training.steps"]
        return SlotClock(every, steps, len(self.sizes)).with_budget(self.budget)

    def blank(self) -> OuterState:
        """Create an empty state."""
        states = [FragmentState(torch.empty(0), None, 0, "") for _ in self.sizes]
        members = dict.fromkeys(range(self.islands))
        return OuterState(
            self.fragments(),
            self.optimizer(),
            states,
            members=members,
            hand_over=self.hand_over,
            clock=self.clock(),
        )

    def prolong(self, other: "RunSpec") -> bool:
        """Whether this spec differs from the other only by having more steps, or by adding a token budget."""
        differing = set(self.differences(other))
        if self.budget and not other.budget:
            return differing <= {TOKENS, "training.steps"}
        more_steps = self.settings["training.steps"] > other.settings["training.steps"]
        return differing == {"training.steps"} and more_steps

    def require_change_of(self, old: "RunSpec", why: str, *, amend: bool, others: Sequence[int] = ()) -> None:
        """Raise RequestError unless a stopped run may continue with this spec. See `Hello.taken_over`."""
        if identity_differences(identity_in(old.settings), identity_in(self.settings)) or (
            CHAT_ENCODING in self.differences(old)
        ):
            raise RequestError(
                "refused", f"{why}; a run cannot change its model, so restore these or start a branch"
            )
        # ``carry`` judges the sizes of the fragments, which are the only difference that is no setting.
        settings = differences(self.settings, old.settings, but=())
        if fixed := [key for key in settings if not key.startswith(CHANGEABLE) or key.startswith(_PARTITION)]:
            raise RequestError(
                "refused",
                f"{why}; {', '.join(fixed)} cannot be changed in a run, even with island.amend, so restore that on this "
                "island or start a branch",
            )
        if not self.prolong(old):
            if others:
                why = f"{why}; only a stopped run can be changed, and islands {others} were in it when the hub went down"
                # They may be gone in a moment.
                raise Busy(why, RETRY_S) if amend else RequestError("refused", why)
            if not (amend or (self.is_elastic and self.differences(old) == [SETTING])):
                how = "to continue with other settings, start an island with island.amend = true"
                raise RequestError("refused", f"{why}; {how}")

    def carry(self, state: OuterState) -> OuterState | None:
        """Convert a state from another spec to this one. Return None if it is incompatible."""
        new = self.blank()
        sizes = tuple(state.sizes)
        same_state = new.optimizer.state_names == state.optimizer.state_names
        same_data = self.is_elastic or (self.hand_over == state.hand_over and state.leases is None)
        if sizes != self.sizes or not same_state or not same_data:
            return None
        return replace(
            new,
            states=list(state.states),
            slot=state.slot,
            positions=dict(state.positions),
            members=dict(state.members),
            rollbacks=state.rollbacks,
            leases=state.leases,
            origin=state.origin,
            takeovers=state.takeovers,
        )

    def to_json(self) -> dict[str, Any]:
        data: dict[str, Any] = to_builtins(self)
        return data

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "RunSpec":
        """Parse a spec. Raises ValueError if it is incomplete or unusable for merging, MissingPlugin and OtherRelease."""
        try:
            spec: RunSpec = convert(data, cls)
            sizes = tuple(sum(prod(shape) for _, shape in fragment) for fragment in spec.tensors)
            spec = replace(spec, sizes=sizes or spec.sizes, package=spec.package[:200])
            if not 1 <= len(spec.sizes) <= MOST_FRAGMENTS or min(spec.sizes) < 1:
                raise ValueError(f"{len(spec.sizes)} fragments, or an empty one")
            if sum(spec.sizes) > MOST_VALUES:
                raise ValueError(f"a model of {sum(spec.sizes)} values")
            convert(spec.settings, _RequiredSettings)
            if spec.outer_name not in SHIPPED[OUTER]:
                spec.require_plugin(installed(OUTER), "on the hub and its workers, and restart them")
            spec._require_known_settings()
            spec._check_merging()
            # Build each part once, so that a malformed setting fails here.
            spec.overlap, spec.clock(), build_codec(spec._section("codec", CodecConfig)), spec.optimizer()
        except (KeyError, TypeError, AttributeError, ArithmeticError) as error:
            raise ValueError(f"the run's settings are malformed: {error!r}") from error
        return spec

    def _require_known_settings(self) -> None:
        """Raise OtherRelease for a later release's setting, without which the hub would compute something else."""
        for name, table in _SECTIONS.items():
            prefix = f"semi_sync.{name}."
            given = {
                key.removeprefix(prefix).partition(".")[0] for key in self.settings if key.startswith(prefix)
            }
            if unknown := given - {field.name for field in fields(table)}:
                raise OtherRelease(
                    f"the run sets {prefix}{min(unknown)[:100]}, which torchtitan-diloco {__version__} does not know; "
                    "upgrade the hub and its workers to the islands' release"
                )

    def _check_merging(self) -> None:
        """Raise ValueError or TypeError for settings that would otherwise fail during a slot."""
        merge, moments = self._merging
        outer = self._section("outer", OuterConfig)
        if not self.tensors and not is_plain_mean(merge, moments):
            raise ValueError(f"merge rule {merge.method!r} without tensor shapes")
        if any(size < 0 for fragment in self.tensors for _, shape in fragment for size in shape):
            raise ValueError("a tensor shape is negative")
        ranges = declared(Range, MergeConfig)
        has_valid_keys = all(ranges[key].holds(getattr(merge, key)) for key in declared(OfRule, MergeConfig))
        if not (has_valid_keys and all(OUTER_LR.holds(group.lr_factor) for group in merge.rules)):
            raise ValueError(f"semi_sync.merge is out of range: {merge}")
        if not (0 <= outer.beta2 < 1 and outer.eps > 0 and outer.weight_decay >= 0):
            raise ValueError(f"semi_sync.outer is out of range: {outer}")
        if min(moments.exp_avg, moments.exp_avg_sq) < 0 or moments.wire not in ("bf16", "fp32"):
            raise ValueError(f"semi_sync.optimizer_state is out of range: {moments}")
        codec = self._section("codec", CodecConfig)
        build_result_codec(codec, merge, moments)
        if not isinstance(codec.result_feedback, bool | None):
            raise ValueError(f"semi_sync.codec.result_feedback is {codec.result_feedback!r}")
        build_moment_schedule(merge, moments, self.fragments())  # checks the rules

    def disagreement(self, other: "RunSpec", but: Collection[str] = ()) -> str:
        """Explain why the other spec is incompatible, ignoring the settings in ``but``. Return "" if it is compatible."""
        if other.run_id != self.run_id:
            return f"this hub serves run {self.run_id}, not {other.run_id}"
        values = differing_values(other.settings, self.settings, but)
        if not values and self.differences(other, but):
            values = {"fragments": (other.sizes, self.sizes)}
        if not values:
            return ""
        return f"the islands of a run must agree on {describe_differences(values, 'in the run')}"

    def differences(self, other: "RunSpec", but: Collection[str] = ()) -> list[str]:
        """Return the keys that make the two specs incompatible."""
        return differences(self.settings, other.settings, but) or (
            [] if (self.sizes, self.hand_over) == (other.sizes, other.hand_over) else ["fragments"]
        )


@dataclass(frozen=True, slots=True)
class Hello:
    """Join request: like ``exchange.transport.Hello``, plus a description of the outer state and the run spec.

    Attributes:
        overdue: The island has timed out waiting for others.
        amend: Resume a stopped run under this spec.
        rejoins: The island was admitted before, and continues with its own state.
        record_bytes: Size of the packed model record that the island can upload; 0 if it has none.
    """

    member: Member
    spec: RunSpec
    step: int
    state: Mapping[str, Any]
    overdue: bool = False
    amend: bool = False
    rejoins: bool = False
    record_bytes: int = 0
    defaults: RunDefaults = field(default_factory=RunDefaults)
    folder_id: str = ""
    started: float = 0.0

    @classmethod
    def from_json(cls, member: Member, run_id: str, data: Mapping[str, Any]) -> "Hello":
        """Parse a join request. Raises ValueError, KeyError, TypeError, ArithmeticError, MissingPlugin or OtherRelease."""
        join = Join.from_json(data)
        spec = RunSpec.from_json(join.spec | {"run_id": run_id})
        state = parse_description(join.state, len(spec.sizes))
        return cls(
            member, spec, join.step, state, join.overdue is True, join.amend is True,
            join.rejoins is True, join.record_bytes, join.defaults, join.folder_id, join.started,
        )  # fmt: skip

    def taken_over(self, old: RunSpec, state: OuterState, returning: Collection[int], why: str) -> OuterState:
        """Return a stopped run's state under this island's spec.

        Raises RequestError if the run may not be amended. Adding steps is always allowed, and a stopped run may
        switch to elastic data.

        Args:
            returning: Islands that may still be in the run.
            why: How the specs differ.
        """
        others = sorted({*returning} - {self.member.island})
        self.spec.require_change_of(old, why, amend=self.amend, others=others)
        carried = self.spec.carry(state)
        if carried is None:
            raise RequestError("refused", f"{why}; this cannot be changed in a run")
        return carried


@dataclass(frozen=True, slots=True)
class SlotRecord(SlotResult):
    """Outcome of a slot for its participants; for all other islands it is "behind".

    Attributes:
        takers: Islands that can apply the result.
        digest: Digest of the new anchor and checksum of the merged delta.
        nbytes: Size of the encoded result.
        numbers: With "decoupled", the number of each recipient's submission. Only the hub stores them.
        norms: The islands' delta norms, for the hub's status. They are neither sent nor stored.
        discounts: With the adaptive outer step, the staleness discount in each weight; empty if no delta is stale.
        factors: The same by island, with any outer step, for the receipts. They are neither sent nor stored.
    """

    status: Literal["committed", "failed"]
    takers: tuple[int, ...] = ()
    digest: str = ""
    nbytes: int = 0
    numbers: Mapping[int, int] = field(default_factory=dict, compare=False)
    norms: Mapping[int, float] = field(default_factory=dict, compare=False)
    discounts: tuple[Annotated[float, Meta(gt=0, le=1)], ...] = ()
    factors: Mapping[int, float] = field(default_factory=dict, compare=False)

    def discount_of(self, island: int) -> float:
        factors = self.factors or dict(zip(self.participants, self.discounts, strict=False))
        return factors.get(island, 1.0)

    def number_of(self, island: int) -> int:
        return self.numbers.get(island, self.slot)

    def to_json(self) -> dict[str, Any]:
        """Return the record for islands."""
        empty = [name for name in ("requests", "discounts", "is_carried") if not getattr(self, name)]
        omitted = ("numbers", "norms", "factors", *empty)
        return {name: value for name, value in to_builtins(self).items() if name not in omitted}

    def to_stored(self) -> dict[str, Any]:
        return self.to_json() | ({"numbers": dict(self.numbers)} if self.numbers else {})

    @classmethod
    def from_stored(cls, data: Mapping[str, Any]) -> "SlotRecord":
        """Like ``from_json``, for a record that any release has written."""
        return cls.from_json(migrate_slot_record(data))

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "SlotRecord":
        """Raises ValueError for anything that ``to_json`` does not give."""
        record: SlotRecord = convert(data, cls, str_keys=True)
        known = {f.name for f in fields(cls)} - {"norms", "factors"}
        optional = {"tokens", "reason", "asked", "digest", "nbytes", "numbers", "requests", "discounts"}
        optional.add("is_carried")
        if not known - optional <= data.keys() <= known:
            raise ValueError(f"malformed outcome with the fields {sorted(data)}")
        if record.discounts and len(record.discounts) != len(record.weights):
            raise ValueError(f"malformed outcome with the discounts {record.discounts}")
        return record


def state_key(description: Mapping[str, Any]) -> str:
    """Return the name by which islands and hub refer to a state given by ``OuterState.describe``.

    It is a hash of the generation, slot, anchors and lineages.
    """
    fragments = " ".join(entry["digest"] + entry["lineage"] for entry in description["fragments"])
    place = standing(generation_of(description), description["slot"])
    return xxhash.xxh3_128_hexdigest(f"{place} {fragments}".encode())


def key_of_state(state: OuterState) -> str:
    """Return a state's ``state_key``, in a time that does not depend on the number of islands or streams."""
    return state_key(replace(state, positions={}, members={}).describe())
