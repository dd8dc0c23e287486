"""The transport interface of "diloco" and "local_sgd", and the registry of transports. Only an island's rank 0 holds one.

The other methods need other interfaces: "decoupled" the subclass in ``exchange.decoupled``, "gossip" a ``Mailbox`` and
"sync" a ``Lockstep``. The last two have no registry. ``DrainDelay`` times the departure of a transport.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Protocol

import torch

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.traits import TransportTraits, declare_transport
from torchtitan_diloco.errors import RunEnded, UserError
from torchtitan_diloco.exchange.activity import Activity
from torchtitan_diloco.outer.history.lineage import Fork
from torchtitan_diloco.outer.merge.weighted_mean import Contribution, Merged
from torchtitan_diloco.outer.outage import Outage
from torchtitan_diloco.outer.outcome import Receipts, SlotResult
from torchtitan_diloco.outer.quorum import Header, Member
from torchtitan_diloco.outer.registry import TRANSPORT, Registry
from torchtitan_diloco.outer.slots import Pace, SlotClock
from torchtitan_diloco.outer.state import OuterState, OuterStep, OuterStepResult
from torchtitan_diloco.util.runtime import time

SIGNAL_SKEW_S = 2.0
"""Allowed skew between the islands' stop signals, in addition to the current inner step."""
MAX_DRAIN_DELAY_S = 8.0
"""The longest drain delay. torchrun kills 30 s after its SIGTERM, and a checkpoint is to be written in that time."""


class Merge(Protocol):
    """Merges payloads into one delta.

    Methods other than ``__call__`` are used only beyond ``merger.MAX_UNSLICED_ISLANDS`` members.
    """

    def __call__(self, fragment: int, contributions: Sequence[Contribution]) -> tuple[Merged, list[float]]:
        """Merge whole payloads, and return the merged delta and the islands' weights.

        Pass ``merged.weighted(weights)`` to the slot's ``outer_step``.

        Args:
            fragment: The index of the slot's fragment.
            contributions: One for each contributing island.
        """

    def sizes(self, fragment: int) -> tuple[int, ...]:
        """Bytes of each slice of a payload; a single one where fragments are not cut."""

    def own(
        self, fragment: int, slot: int, slices: Sequence[int], contributions: Sequence[Contribution]
    ) -> tuple[torch.Tensor, list[float]]:
        """Merge the slices that this island owns and return (encoded merged slices, weights).

        Args:
            fragment: The index of the slot's fragment.
            slot: The slot's number.
            slices: The indices of the owned slices.
            contributions: One for each contributing island, with only those slices as its payload.
        """

    def decode(self, fragment: int, payload: torch.Tensor) -> Merged:
        """The merged delta from the encoded merged slices of all owners."""


@dataclass(frozen=True, slots=True)
class Outcome(SlotResult):
    """Result of a slot for this island. ``SlotResult`` has the fields that all members share.

    - "committed": all members have the same result, and ``advance`` applies.
    - "failed": nothing changed. The fragment is tried again at its next slot.
    - "behind": peers have commits that this island lacks, so it must heal before it continues.
    - "withdrawn": the slot was aborted at this island's request.
    - "open": the slot stays unresolved for an unknown time, and training may continue.

    Attributes:
        advance: The result of ``outer_step``, for a committed slot.
        exchange_s: Seconds from the offer to the outcome.
        bytes_sent, bytes_received: Payload bytes, including those of failed attempts.
        needs_checkpoint: Asks the island to save now, because a peer has left with a newer model than its last
            checkpoint.
        discount: In a decoupled island's receipt, the share of its weight that the delta has kept.
        recorded: See ``OuterState.commit``.
    """

    status: Literal["committed", "failed", "behind", "withdrawn", "open"]
    advance: OuterStepResult | None = None
    exchange_s: float = 0.0
    bytes_sent: int = 0
    bytes_received: int = 0
    needs_checkpoint: bool = False
    discount: float = 1.0
    recorded: tuple[int, ...] = ()

    def apply(self, state: OuterState, fragment: int) -> None:
        """Advance ``fragment`` of ``state`` past the slot, if the slot committed or failed."""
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
                self.requests,
                self.recorded,
            )
        elif self.status == "failed":
            state.fail(self.slot)


class EndedWithoutHistory(RunEnded):
    """The run has ended with a history that lacks this island's commits after ``fork``."""

    def __init__(self, message: str, fork: Fork) -> None:
        super().__init__(message)
        self.fork = fork


class LineageSuperseded(Exception):
    """The run was rolled back, or continued from a lineage with fewer slots but more tokens during a partition."""


@dataclass(frozen=True, slots=True)
class Heal:
    """One download of the run's state.

    Attributes:
        source: The island that sent the state.
        bytes, seconds: The size and duration of the download.
        version: The anchor's version afterwards.
    """

    source: int
    bytes: int
    seconds: float
    version: int


@dataclass(frozen=True, slots=True)
class Joined:
    """Result of joining a run.

    Attributes:
        step: Run progress from which the island continues.
        heals: State downloads needed to get there.
        present: The islands present.
        new_member: The island was not a member before and continues at the run's next slot, regardless of its own.
        late: The other islands are already training.
        receipts: The outcomes of this island's latest deltas, if the transport knows them.
    """

    step: int
    heals: tuple[Heal, ...] = ()
    present: tuple[int, ...] = ()
    new_member: bool = False
    late: bool = False
    receipts: Receipts | None = None

    def as_one_heal(self) -> Heal:
        """Combine repeated catch-up downloads into a single heal."""
        size = sum(heal.bytes for heal in self.heals)
        seconds = sum(heal.seconds for heal in self.heals)
        return Heal(self.heals[-1].source, size, seconds, self.heals[-1].version)


@dataclass(frozen=True, slots=True)
class Waiting:
    """A wait in the transport, with its start time in epoch seconds.

    Attributes:
        target: Island ids, or a description.
        why: The expected data, its source addresses and its progress.
        slot: The slot concerned, if any.
        brief: ``why`` before `more` added to it; "" if nothing was added.
        late: The islands that have yet to reach the slot.
        is_download: The island is receiving the run's state.
    """

    target: str | tuple[int, ...]
    since: float
    why: str
    slot: int | None = None
    brief: str = ""
    late: tuple[int, ...] = ()
    is_download: bool = False

    def more(self, words: str) -> "Waiting":
        """Return a copy with text appended to the reason."""
        return replace(self, why=f"{self.why}; {words}", brief=self.brief or self.why) if words else self

    def __str__(self) -> str:
        if isinstance(self.target, str):
            return f"{self.target}: {self.why}"
        return f"island{'s' * (len(self.target) > 1)} {', '.join(map(str, self.target))}: {self.why}"


@dataclass(frozen=True, slots=True)
class Hello:
    """An island's join request.

    Attributes:
        island: Its ``island.id``.
        incarnation: Differs for each start of the island, and each time that it joins again.
        run_id: Identifies the run. Islands of different runs must not meet.
        started: Start of this incarnation in epoch seconds; an island's newest incarnation wins.
        num_islands: Number of islands that bootstrap the run.
        settings: Settings that must match between islands.
        step: Run progress of the island's own state.
        finished: The island has finished and only serves its state to those that have not.
        found: How many islands may bootstrap after the timeout; see ``outer.quorum``.
        clock: The run's slot clock.
        was_member: The island has left a running run to roll it back, so it does not wait for a bootstrap.
        pack_record: Returns the packed model record, which a hub adds to its milestones.
        folder: The island's folder, if it has one.
        site: The name of the island's cluster, for messages.
        together: One launcher starts all of the run's islands, so they wait for each other as in a new run.
        lost_checkpoints: If the island's checkpoints are gone, the error to raise rather than supply the run's state.
        restored_standing: The ``OuterState.standing`` of the checkpoint that this job has loaded, or 0.
        is_rejoining: The island has trained in this process, so only Resumable may end its wait for the run.
        folder_id: Equal for the incarnations that use one folder in turn, so that each replaces the one before at once.
        checkpoints, weights_at, tokens_ahead, defaults: See ``Setup``.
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
    was_member: bool = False
    pack_record: Callable[[], bytes] = bytes
    folder: Path | None = None
    site: str = ""
    together: bool = False
    lost_checkpoints: str = ""
    restored_standing: int = 0
    weights_at: tuple[int, ...] = ()
    tokens_ahead: Callable[[], int] = int
    defaults: RunDefaults = field(default_factory=RunDefaults)
    is_rejoining: bool = False
    checkpoints: Path | None = None
    folder_id: str = ""

    @property
    def member(self) -> Member:
        return Member(self.island, self.incarnation)


class Transport(ABC):
    """Carries slots between islands. Rank 0 builds one each time that the island joins the run.

    The island calls ``join`` once, ``offer`` and ``result`` for each slot, ``heal`` after the outcome "behind", and
    finally ``leave``. Methods block only where documented. ``exchange.memory`` is a complete example.

    ``join`` and ``heal`` run in a background thread, while the training thread calls ``waiting`` and ``stop``.
    ``offer`` may come from the thread that encodes deltas, while the training thread polls an earlier slot.
    """

    @abstractmethod
    def join(self, hello: Hello, state: OuterState) -> Joined:
        """Bootstrap or join the run. Blocks until this island is a member; ``state`` then holds the run's outer state.

        A finished island gives its state to those that lack it, and blocks until no other island is behind.

        Args:
            hello: The island's identity and settings.
            state: The island's own outer state, which is updated in place.

        Raises:
            UserError: The islands' settings disagree.
            Resumable: The wait has timed out, or ``stop`` was called.
            LineageSuperseded: The island must join again with a new transport.
        """

    @abstractmethod
    def publish(self, state: OuterState) -> None:
        """Offer ``state`` to islands that heal. The caller keeps changing it, so other threads need a ``copy()``."""

    @abstractmethod
    def progress(self, step: int) -> None:
        """Report this island's run progress, from which joining islands continue."""

    def reached(self) -> int:
        """Return the run progress of the most advanced peer, or 0 if unknown. Blocks briefly."""
        return 0

    def fastest_peer(self, step_s: float) -> Pace | None:
        """Report this island's step time, and return the latest pace of the fastest other member. Must not block.

        Only ``semi_sync.keep_pace`` needs this method. Return None if no other member has reported its step time.

        Args:
            step_s: Seconds per inner step. Peers get it together with the latest ``progress``.
        """
        raise UserError(
            'semi_sync.keep_pace: this transport.kind cannot keep pace; use "gloo", "hub" or "spool"'
        )

    @abstractmethod
    def offer(self, header: Header, payload: torch.Tensor, outer_step: OuterStep) -> None:
        """Start a slot without blocking. Other slots may be open.

        Args:
            header: Names the slot, the fragment, the state that the delta starts from, and the work behind it.
            payload: 1-D uint8 CPU tensor that must not be modified afterwards.
            outer_step: Steps from the state that the header names. Runs alongside training, before the slot is known to
                commit.
        """

    @abstractmethod
    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        """Return the outcome of an offered slot, once, or None if it is not known in time.

        Args:
            slot: The ``slot`` of an offered header.
            timeout_s: The longest time to block. It may be 0.
        """

    def may_have_sent(self, slot: int) -> bool:
        """Return False if the payload of an offered slot has certainly never left this incarnation."""
        return True

    @abstractmethod
    def withdraw(self) -> None:
        """Abort the open slots that this island has not confirmed yet; ``result`` reports how each ended."""

    @abstractmethod
    def heal(self, state: OuterState) -> Joined:
        """Replace ``state`` by the newest that another member holds. Blocks.

        Raises:
            Resumable: No member holds a state, or ``stop`` was called.
            LineageSuperseded: The island must leave, and join again as a new incarnation.
        """

    @abstractmethod
    def waiting(self) -> Waiting | None:
        """Describe the current wait, if any."""

    awake: Callable[[], bool] = staticmethod(lambda: True)
    """Reports whether all ranks of the island are running. Set before ``join``.

    While a rank is stalled the gateway sends nothing, so that peers do not wait for the island.
    """

    @property
    def is_cut_off(self) -> bool:
        """Whether outcomes may be delayed because the coordinator is unreachable or awaiting islands. Takes no lock."""
        return False

    @property
    def lacks_coordinator(self) -> bool:
        """Whether the coordinator is away, so that no timeout will free a stuck slot. Takes no lock."""
        return self.is_cut_off

    @property
    def is_prompt(self) -> bool:
        """Whether the messages of all islands take seconds at most. Through a spool, they can take minutes."""
        return True

    activity: Activity | None = None
    """What peers learn about this island's training loop. Set before ``join``, unless the run waits for every result."""

    def is_stuck(self, waited_s: float) -> bool:
        """Return whether a fault of another island holds up the oldest open slot. Must not block.

        Args:
            waited_s: The time since the slot's result was due.
        """
        return False

    def outage_of_peers(self) -> Outage:
        """Return the latest outage in the ``activity`` of the members that are not behind this island. Must not block."""
        return Outage()

    @property
    def is_rolled_back(self) -> bool:
        """Whether the run is known to have a later generation than this island, which must then join again."""
        return False

    @property
    def requested_scales(self) -> Mapping[str, float] | None:
        """The latest ``amend --lr-scale`` that waits at the coordinator, by its id. None until that has answered."""
        return {}

    def offline_reason(self) -> str:
        """Return why the island should save and leave because its work cannot be merged, or ""."""
        return ""

    @property
    def confirming(self) -> bool:
        """Whether the oldest open slot awaits only confirmations. Takes no lock, because signal handlers call it."""
        return False

    @abstractmethod
    def stop(self) -> None:
        """Make a blocked ``join`` or ``heal`` raise Resumable soon. Callable from a signal-driven thread."""

    @abstractmethod
    def leave(self, reason: str) -> str:
        """Announce the departure, so that no peer waits for this island, and release all resources. Idempotent.

        Args:
            reason: "done", "drain", "failure", or "rollback" if the island joins again at once.

        Returns:
            A warning if the island is "done" and a peer holds a different lineage (``outer.history.lineage.several_ends``),
            else "".
        """


MakeTransport = Callable[..., Transport]
"""Called with the [island], [lighthouse] and [transport] sections and the merge rule."""


_TRANSPORTS: Registry[MakeTransport] = Registry(TRANSPORT, "transport", UserError)


def register_transport[Made: MakeTransport](
    name: str, *, traits: TransportTraits | None = None, options: type | None = None
) -> Callable[[Made], Made]:
    """Decorator of a class or function: make a transport selectable as ``[transport] kind = "<name>"``.

    Args:
        name: The value of ``transport.kind``.
        traits: Decide which methods and settings it accepts, and which server ``run`` starts. They are not inherited.
        options: A dataclass whose fields are the keys of ``[transport.options]``. The transport finds their values in
            the dictionary ``options`` of its [transport] section.
    """

    def register(make: Made) -> Made:
        if traits or options:
            declare_transport(name, traits or TransportTraits(), options)
        _TRANSPORTS.register(name, make)
        return make

    return register


def transport_class(name: str) -> MakeTransport:
    """Raises UserError, listing what is registered, for an unknown name."""
    return _TRANSPORTS.find(name)


class DrainDelay:
    """Determines how long an island remains a member after a stop request. Rank 0's transport owns it.

    The delay lets islands that are signalled at about the same time drain together. They notice a stop request only
    between inner steps. If one left immediately, the others would commit the open slots without it. On resume it would
    be behind and lose the training since its last slot.
    """

    def __init__(self) -> None:
        self._stepped = 0.0
        self._step_s = 0.0

    def stepped(self) -> None:
        """Record a completed inner step."""
        now = time.monotonic()
        self._step_s = now - self._stepped if self._stepped else 0.0
        self._stepped = now

    def stay(self, others: Callable[[], bool] = lambda: True) -> None:
        """Block until peers have had time to notice their stop requests, or ``others`` reports that none remain."""
        until = time.monotonic() + min(SIGNAL_SKEW_S + self._step_s, MAX_DRAIN_DELAY_S)
        while time.monotonic() < until and others():
            time.sleep(0.05)
