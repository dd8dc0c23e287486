"""What a transport offers to a method, and the registry of transports.

Method and transport are orthogonal: any method runs over any transport. Only the gateway of an island holds one.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, Protocol, TypeVar

import torch

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged
from torchtitan_diloco.outer.outcome import SlotResult
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.registry import TRANSPORT, add, load_declared
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState, OuterStep, OuterStepResult


class Merge(Protocol):
    """How payloads become the merged delta. All but the call is asked for beyond ``slices.FEW`` members only."""

    def __call__(self, fragment: int, contributions: Sequence[Contribution]) -> tuple[Merged, list[float]]:
        """Of whole payloads: (merged delta, weights)."""

    def sizes(self, fragment: int) -> tuple[int, ...]:
        """Bytes of each slice of a payload; a single one where fragments are not cut."""

    def own(
        self, fragment: int, slot: int, slices: Sequence[int], contributions: Sequence[Contribution]
    ) -> tuple[torch.Tensor, list[float]]:
        """Of the slices that this island owns: (encoded merged slices, weights)."""

    def decode(self, fragment: int, payload: torch.Tensor) -> Merged:
        """The merged delta from the encoded merged slices of all owners."""


@dataclass(frozen=True, slots=True)
class Outcome(SlotResult):
    """How a slot ended for this island.

    committed: ``advance`` is in force. failed: nothing changed, try at the next slot. behind: others
    hold a history this island lacks; heal before going on. withdrawn: given up on this island's own wish. open: it has not,
    and for now nobody can tell when it will; training may go on.
    """

    status: Literal["committed", "failed", "behind", "withdrawn", "open"]
    advance: OuterStepResult | None = None
    exchange_s: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0

    def apply(self, state: OuterState, fragment: int) -> None:
        """Take ``state`` past the slot, if it committed or failed, from where its ``fragment`` stood."""
        if self.status == "committed":
            assert self.advance is not None
            state.commit(
                self.slot,
                fragment,
                self.advance,
                list(self.participants),
                self.tokens,
                self.advanced,
                self.members,
                self.asked,
            )
        elif self.status == "failed":
            state.fail(self.slot)


class LineageSuperseded(Exception):
    """While this island was cut off the others have gone on from another history, which has fewer slots but more tokens."""


@dataclass(frozen=True, slots=True)
class Heal:
    """State taken from another island: ``bytes`` over the wire in ``seconds``, giving the anchor ``version``."""

    source: int
    bytes: int
    seconds: float
    version: int


@dataclass(frozen=True, slots=True)
class Joined:
    """The island is a member.

    step: where in run progress it goes on. heals: what it had to take to get there. present: the islands there. anew:
    it was none before, and goes on at the run's next slot, whichever it had come to. late: the others train meanwhile.
    """

    step: int
    heals: tuple[Heal, ...] = ()
    present: tuple[int, ...] = ()
    anew: bool = False
    late: bool = False

    def as_one_heal(self) -> Heal:
        """Where the run moved on meanwhile, the state was taken more than once; to the island it is one heal."""
        size, seconds = sum(heal.bytes for heal in self.heals), sum(heal.seconds for heal in self.heals)
        return Heal(self.heals[-1].source, size, seconds, self.heals[-1].version)


@dataclass(frozen=True, slots=True)
class Waiting:
    """For whom or what the transport waits, and since when (epoch seconds).

    target: numbers of islands, or what it is in words. why: what is to come, from which addresses, and how much of it has.
    slot: the one that it is about, if any.
    """

    target: str | tuple[int, ...]
    since: float
    why: str
    slot: int | None = None

    def more(self, words: str) -> "Waiting":
        """With this added to the reason."""
        return replace(self, why=f"{self.why}; {words}") if words else self

    def __str__(self) -> str:
        if isinstance(self.target, str):
            return f"{self.target}: {self.why}"
        return f"island{'s' * (len(self.target) > 1)} {', '.join(map(str, self.target))}: {self.why}"


@dataclass(frozen=True, slots=True)
class Hello:
    """What an island brings to the run.

    started: epoch seconds at which this incarnation began; the newest of an island counts. num_islands: how many found
    the run. settings: what must agree between islands. step: where in run progress its own state stands. finished: that is
    the end of the run, and the island is here only for those that have not got there. found: how many may found it once
    patience is over, see ``outer.founding``. clock: of the run's slots.
    """

    island: int
    incarnation: str
    started: float
    run_id: str
    num_islands: int
    settings: dict[str, Any]
    step: int
    finished: bool = False
    found: str = "wait_all"
    clock: SlotClock | None = None

    @property
    def member(self) -> Member:
        return Member(self.island, self.incarnation)


class Transport(ABC):
    """Carries slots between islands. Methods are called from the training thread and block only where they say so."""

    @abstractmethod
    def join(self, hello: Hello, state: OuterState) -> Joined:
        """Found the run or enter it. Blocks until this island is a member; ``state`` then holds the run's outer state.

        A finished island gives its state to those that lack it, and blocks until no other island is behind.

        Raises UserError when the islands' settings disagree, Resumable when patience runs out or ``stop`` was called.
        """

    @abstractmethod
    def publish(self, state: OuterState) -> None:
        """Offer this state to islands that heal."""

    @abstractmethod
    def progress(self, step: int) -> None:
        """Where in run progress this island stands; a joiner goes on from there."""

    def reached(self) -> int:
        """Where in run progress the furthest of the others stands; 0 where that is not known. Blocks for a moment."""
        return 0

    @abstractmethod
    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        """Start on a slot without blocking; others may be open. payload: 1-D uint8 on the CPU, left alone from now on.

        outer_step: from the state that the header names. It is taken beside training, before the slot is known to commit.
        """

    @abstractmethod
    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        """The outcome of an offered slot, once, or None when it is not known within ``timeout_s``."""

    @abstractmethod
    def withdraw(self) -> None:
        """Give up the open slots that this island has not confirmed yet; ``result`` says how each ended."""

    @abstractmethod
    def heal(self, state: OuterState) -> Joined:
        """Replace ``state`` by the newest that another member holds. Blocks.

        Raises Resumable when there is none, Outranked where this island has to leave and join again, as another incarnation.
        """

    @abstractmethod
    def waiting(self) -> Waiting | None:
        """Whom this island waits for at the moment."""

    awake: Callable[[], bool] = staticmethod(lambda: True)
    """Set before ``join``: whether all ranks of the island run.

    While one stands still the others hear nothing of the island, as if its gateway stood still too, and do not wait for it.
    """

    @property
    def is_cut_off(self) -> bool:
        """Whether outcomes may take long: who decides them is away, or back and waits for islands. Takes no lock."""
        return False

    @property
    def confirming(self) -> bool:
        """Whether the oldest open slot has only the members' last word to come. Takes no lock: signal handlers ask."""
        return False

    @abstractmethod
    def stop(self) -> None:
        """Make a blocked ``join`` or ``heal`` raise Resumable soon. Callable from a signal-driven thread."""

    @abstractmethod
    def leave(self, reason: str) -> str:
        """Say goodbye, so that nobody waits for this island, and release everything. Idempotent.

        Returns what there is to tell where it is "done" and meets an island that holds another history of the run
        (``outer.history.several_ends``), else "".
        """


MakeTransport = Callable[..., Transport]
"""Called with the [island], [lighthouse] and [transport] sections and the merge rule."""

Made = TypeVar("Made", bound=MakeTransport)

_TRANSPORTS: dict[str, MakeTransport] = {}


def register_transport(name: str) -> Callable[[Made], Made]:
    """Decorator of a class or function: make a transport selectable as ``[transport] kind = "<name>"``."""

    def register(make: Made) -> Made:
        _TRANSPORTS[name] = make
        add(TRANSPORT, name)
        return make

    return register


def transport_class(name: str) -> MakeTransport:
    """Raises UserError, listing what is registered, for an unknown name."""
    if name not in _TRANSPORTS:
        load_declared(TRANSPORT, name)
    if name not in _TRANSPORTS:
        raise UserError(
            f'transport.kind: "{name}" is not a transport; registered are {", ".join(sorted(_TRANSPORTS))}'
        )
    return _TRANSPORTS[name]
