"""Run spec, join request and slot record. Islands supply the spec, so the hub needs neither model nor TOML."""

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, get_args

import torch

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.net.errors import OTHER_RUN, Busy, RequestError
from torchtitan_diloco.outer.amendments import differences
from torchtitan_diloco.outer.codec import Codec, make_codec
from torchtitan_diloco.outer.fragments import Fragment, Piece, TensorSpec
from torchtitan_diloco.outer.merge.merger import Merger
from torchtitan_diloco.outer.merge.slices import count_for
from torchtitan_diloco.outer.merge.weighted_mean import Weight
from torchtitan_diloco.outer.optim.lr_schedule import Schedule
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.registry import Shape
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import FragmentState, OuterState

RETRY_S = 1.0
MOST_FRAGMENTS, MOST_VALUES = 10_000, 1 << 40

HUB = -1
"""Island id used when the hub encodes."""


@dataclass(frozen=True, slots=True)
class RunSpec:
    """Specification shared by all islands of a run.

    Attributes:
        settings: Dotted key -> JSON value, as islands compare them.
        sizes: Number of values in each fragment.
        hand_over: See ``OuterState``.
    """

    run_id: str
    settings: Mapping[str, Any]
    sizes: tuple[int, ...]
    hand_over: bool

    @property
    def islands(self) -> int:
        """Number of islands that bootstrap the run."""
        return int(self.settings["semi_sync.num_islands"])

    @property
    def found(self) -> str:
        """Rule for bootstrapping after the timeout. Islands of earlier versions omit it."""
        return str(self.settings.get("semi_sync.found", "wait_all"))

    @property
    def _codec(self) -> Codec:
        get = lambda name: self.settings[f"semi_sync.codec.{name}"]
        return make_codec(get("wire"), block=get("block"), density=get("density"), rounding=get("rounding"))

    def fragments(self) -> tuple[Fragment, ...]:
        """The fragments as flat, unnamed tensors; only islands need their structure."""
        specs = [TensorSpec(f"fragment {i}", (size,), torch.float32) for i, size in enumerate(self.sizes)]
        return tuple(
            Fragment(i, (Piece(spec, 0, 0, size),))
            for i, (spec, size) in enumerate(zip(specs, self.sizes, strict=True))
        )

    def merger(self) -> Merger:
        """The hub merges whole fragments and sends them encoded, with a residual of its own."""
        return Merger(
            self._codec,
            self.settings["semi_sync.merge.weight"],
            self.fragments(),
            count_for(self.islands),
            bool(self.settings["semi_sync.codec.error_feedback"]),
            self.run_id,
            HUB,
        )

    def optimizer(self) -> OuterSGD:
        if method_traits(self.settings["semi_sync.method"]).plain_average:
            return OuterSGD(lr=1.0)
        get = lambda name: self.settings[f"semi_sync.outer.{name}"]
        schedule = Schedule(get("schedule"), get("min_lr_factor"), self.clock())
        return OuterSGD(get("lr"), get("momentum"), get("nesterov"), schedule)

    def clock(self) -> SlotClock:
        return SlotClock(
            self.settings["semi_sync.sync_every"], self.settings["training.steps"], len(self.sizes)
        )

    def blank(self) -> OuterState:
        """Create an empty state."""
        states = [FragmentState(torch.empty(0), None, 0, "") for _ in self.sizes]
        members = dict.fromkeys(range(self.islands))
        return OuterState(
            self.fragments(), self.optimizer(), states, members=members, hand_over=self.hand_over
        )

    def prolong(self, other: "RunSpec") -> bool:
        """Whether this spec differs from the other only by having more steps."""
        only_steps = self.differences(other) == ["training.steps"]
        return only_steps and self.clock().steps > other.clock().steps

    def carry(self, state: OuterState) -> OuterState | None:
        """Convert a state from another spec to this one. Return None if it is incompatible."""
        new, old = self.blank(), state
        sizes = tuple(fragment.numel for fragment in old.fragments)
        momentum = new.optimizer.keeps_momentum == old.optimizer.keeps_momentum
        if sizes != self.sizes or not momentum or self.hand_over != old.hand_over:
            return None
        return replace(
            new,
            states=list(old.states),
            slot=old.slot,
            positions=dict(old.positions),
            members=dict(old.members),
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "run_id": self.run_id,
            "settings": dict(self.settings),
            "sizes": list(self.sizes),
            "hand_over": self.hand_over,
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "RunSpec":
        """Parse a spec. Raises ValueError if it is incomplete or unusable for merging."""
        try:
            terms = cls(
                str(data["run_id"]),
                dict(data["settings"]),
                tuple(int(size) for size in data["sizes"]),
                bool(data["hand_over"]),
            )
            if not 1 <= len(terms.sizes) <= MOST_FRAGMENTS or min(terms.sizes) < 1 or terms.islands < 1:
                raise ValueError(f"{len(terms.sizes)} fragments, {terms.islands} islands")
            if sum(terms.sizes) > MOST_VALUES:
                raise ValueError(f"a model of {sum(terms.sizes)} values")
            for name in ("semi_sync.num_islands", "semi_sync.sync_every", "training.steps"):
                if type(terms.settings[name]) is not int or not 1 <= terms.settings[name] < 1 << 53:
                    raise ValueError(f"{name} is {terms.settings[name]!r}")
            for name in ("lr", "momentum", "min_lr_factor"):
                value = terms.settings[f"semi_sync.outer.{name}"]
                if type(value) not in (int, float) or not abs(value) < 1e9:
                    raise ValueError(f"semi_sync.outer.{name} is {value!r}")
            if terms.settings["semi_sync.outer.schedule"] not in get_args(Shape):
                raise ValueError(f"schedule {terms.settings['semi_sync.outer.schedule']!r}")
            if terms.settings["semi_sync.merge.weight"] not in get_args(Weight):
                raise ValueError(f"weight {terms.settings['semi_sync.merge.weight']!r}")
            if terms.settings["semi_sync.merge.method"] != "mean":
                raise ValueError(f"merge rule {terms.settings['semi_sync.merge.method']!r}")
            terms.clock(), terms._codec, terms.optimizer()
        except (KeyError, TypeError, AttributeError, ArithmeticError) as error:
            raise ValueError(f"the run's settings are malformed: {error!r}") from error
        return terms

    def disagreement(self, other: "RunSpec", but: Collection[str] = ()) -> str:
        """Explain why the other spec is incompatible, ignoring the settings in ``but``. Return "" if it is compatible."""
        if other.run_id != self.run_id:
            return f"{OTHER_RUN} {self.run_id}, not {other.run_id}"
        mine, theirs = self.settings, other.settings
        shown = [
            f"{k}: {theirs.get(k)!r} here, {mine.get(k)!r} in the run" for k in self.differences(other, but)
        ]
        return f"the islands of a run must agree on {'; '.join(shown)}" if shown else ""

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
    """

    member: Member
    terms: RunSpec
    step: int
    state: Mapping[str, Any]
    overdue: bool = False
    amend: bool = False

    def taken_over(self, old: RunSpec, state: OuterState, returning: Collection[int], why: str) -> OuterState:
        """Return a stopped run's state under this island's spec.

        Raises RequestError if the run may not be amended. Adding steps is always allowed.

        Args:
            returning: Islands that may still be in the run.
            why: How the specs differ.
        """
        if not self.terms.prolong(old):
            if others := sorted({*returning} - {self.member.island}):
                why = f"{why}; only a stopped run can be changed, and islands {others} were in it when the hub went down"
                # They may be gone in a moment.
                raise Busy(why, RETRY_S) if self.amend else RequestError("refused", why)
            if not self.amend:
                how = "to continue with other settings, start an island with island.amend = true"
                raise RequestError("refused", f"{why}; {how}")
        carried = self.terms.carry(state)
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
    """

    status: Literal["committed", "failed"]
    takers: tuple[int, ...] = ()
    digest: str = ""
    nbytes: int = 0

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "SlotRecord":
        """Raises ValueError for anything that ``to_json`` does not give."""
        try:
            values = dict(data)
            for name in ("takers", "participants", "contested", "present"):
                values[name] = tuple(int(i) for i in values[name])
            for name in ("positions", "skipped", "members"):
                values[name] = {int(i): dict(of) for i, of in values[name].items()}
            return cls(**{**values, "weights": tuple(float(w) for w in values["weights"])})
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"malformed outcome: {error!r}") from error
