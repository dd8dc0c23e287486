"""The JSON bodies of the hub's requests and responses, for islands and the hub alike. docs/protocol.md has the routes.

Readers ignore unknown fields. A field with a default may be absent.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Annotated, Any, Self

import msgspec
from msgspec import field

from torchtitan_diloco import __version__
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.outer.outage import ActivityReport, Outage
from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.util.schema import Natural, convert

Seconds = Annotated[float, msgspec.Meta(ge=0, lt=1e9)]
Ranges = Sequence[tuple[int, int]]
"""Byte ranges, as start and stop."""
Flag = Any
"""Any value other than true means false."""
Unchecked = Any
"""A value that the hub only compares or displays."""

MODEL_RECORD = "model_record"
"""The name under which `SendState` asks for the island's packed model record."""


class Body(msgspec.Struct, frozen=True, omit_defaults=True):
    """A JSON object."""

    def to_json(self) -> dict[str, Any]:
        data: dict[str, Any] = msgspec.to_builtins(self)
        return data

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Self:
        """Raises ValueError."""
        body: Self = convert(data, cls)
        return body


class Release(Body, frozen=True):
    """The fields by which two sides learn whether they can share a run. No release may change them."""

    protocol: int = UNNUMBERED
    version: Annotated[str, msgspec.Meta(max_length=100)] = ""

    def mismatch(self, *, here: str, there: str) -> OtherRelease | None:
        """Return the error for this release of the side ``there``, unless it has the protocol of this process."""
        if self.protocol == PROTOCOL:
            return None
        return other_release(self.protocol, self.version, here=here, there=there)


THIS_RELEASE = Release(PROTOCOL, __version__)


class Problem(Release, frozen=True, kw_only=True):
    """A rejected request; see ``RequestError``."""

    kind: Unchecked
    error: Unchecked
    defaults: RunDefaults | None = None

    @classmethod
    def of(cls, error: RequestError) -> "Problem":
        return cls(error.protocol, error.version, kind=error.kind, error=str(error), defaults=error.defaults)

    def without_proof(self) -> "Problem | None":
        """Return what counts of a refusal whose author has not proven that it holds the token, or None.

        A hub of another token or release has no such proof. Any other refusal could change the island's run.
        """
        if self.protocol != PROTOCOL:
            return Problem(self.protocol, self.version, kind="other_release", error=self.error)
        if self.kind == "forbidden":
            return Problem(self.protocol, self.version, kind=self.kind, error=self.error)
        return None

    def as_error(self) -> RequestError:
        return RequestError(
            self.kind, str(self.error), defaults=self.defaults, protocol=self.protocol, version=self.version
        )


# ---- requests ------------------------------------------------------------------------------------------------------


class Join(Body, frozen=True, omit_defaults=False):
    """See ``Hello`` and ``Release``.

    A hub without a protocol number requires the field "terms", and so rejects this request before it acts on it.
    """

    spec: dict[str, Any]
    step: Natural
    state: Mapping[str, Any]
    overdue: Flag = False
    amend: Flag = False
    rejoins: Flag = False
    record_bytes: Natural = 0
    defaults: RunDefaults = RunDefaults()
    protocol: int = PROTOCOL
    version: str = __version__
    folder_id: Annotated[str, msgspec.Meta(max_length=100)] = ""
    started: float = 0.0


class Admit(Body, frozen=True):
    """See ``Hub.admit``."""

    slot: Natural
    warming: Flag = False
    generation: Natural = 0


class Heartbeat(Body, frozen=True, omit_defaults=False):
    """See ``MemberEntry``. ``slot`` is the next slot of the island's state."""

    step: Natural
    slot: Natural
    idle_s: Seconds
    step_s: Seconds = 0.0
    activity: ActivityReport | msgspec.UnsetType = msgspec.UNSET


class Leave(Body, frozen=True):
    """``submissions`` numbers the deltas that must arrive through a spool before the island is removed."""

    reason: Unchecked = None
    submissions: Unchecked = []


class PollRounds(Body, frozen=True):
    """``open`` lists the announced slots that the island knows."""

    open: Unchecked = None


class PollLog(Body, frozen=True):
    """The ``state_key`` of the states between which the island wants the results. ``end`` defaults to the newest."""

    start: Unchecked = field(default=None, name="from")
    end: Unchecked = field(default="", name="to")


# ---- responses -----------------------------------------------------------------------------------------------------


class Reply(Body, frozen=True, tag_field="status"):
    """One of several responses to a request, which "status" tells apart."""


class Awaited(Enum):
    """What holds up a join."""

    FOUNDERS = "founders"
    """Too few islands are present to start the run. The island's own timeout ends this wait."""
    STATE = "state"
    """Another island has, or may have, the run's state. The hub ends this wait if that island is dead."""
    OTHER = "other"


class Wait(Reply, frozen=True, tag="wait"):
    """Repeat the join request.

    Attributes:
        present: Number of islands so far, if the run waits for more.
    """

    why: str
    present: int | None = field(default=None, name="founders")
    awaited: Awaited = Awaited.OTHER


class SendState(Reply, frozen=True, tag="upload"):
    """Upload these parts of the state's tensors, then repeat the join request. ``at`` has their URLs at workers."""

    missing: Mapping[str, Ranges]
    at: Mapping[str, str] = {}


class TakeState(Reply, frozen=True, tag="take"):
    """Load the hub's state, then request admission. The fields of a ``StateOffer`` follow."""


JoinReply = Wait | SendState | TakeState


class StateOffer(Body, frozen=True):
    """A pinned state, whose ``tensors`` are served under ``key`` or, for those in ``at``, by workers.

    Attributes:
        settled: No open slot excludes the island, so it need not reload the state before its first slot.
        log: The island can read the hub's result log. Through a spool, that needs attached results.
    """

    settled: bool
    key: str
    state: Mapping[str, Any]
    tensors: list[str]
    step: int
    present: list[int]
    receipts: Receipts
    log: bool = False
    at: Mapping[str, str] = {}

    def path_of(self, name: str) -> str:
        return self.at.get(name) or f"/state/{self.key}/{name}"


class Admitted(Body, frozen=True, omit_defaults=False):
    """The step to resume from, the islands present, and whether the others are already training."""

    step: int
    present: list[int]
    late: bool = False


class Alive(Body, frozen=True, omit_defaults=False):
    """Whether the island is admitted, and whether slots wait for islands to reconnect after a hub restart.

    With ``semi_sync.keep_pace``, ``fastest`` is the pace of the fastest other member. ``lr_scales`` has the latest
    ``amend --lr-scale`` that waits at the hub, by its id. It is None until a spool has brought the hub's answer.

    A heartbeat with an ``activity`` also gets ``stalled_s``, the longest stall of an island that the oldest open slot
    awaits, the members' latest ``outage``, and whether a live member uses a spool (``has_spools``).
    """

    member: bool
    settling: bool = False
    fastest: Pace | msgspec.UnsetType = msgspec.UNSET
    lr_scales: dict[str, float] | None = {}
    stalled_s: float | msgspec.UnsetType = msgspec.UNSET
    outage: Outage | msgspec.UnsetType = msgspec.UNSET
    has_spools: bool | msgspec.UnsetType = msgspec.UNSET


class Announcement(Body, frozen=True):
    """The run's progress and the slots that accept deltas."""

    step: int
    open: list[int]


class Unknown(Reply, frozen=True, tag="unknown"):
    """The hub has no header of this island for the slot."""


class Pending(Reply, frozen=True, tag="open"):
    """The slot waits for ``islands``, and for the ``missing`` parts of this island's payload at the URL ``at``."""

    phase: str
    islands: list[int]
    missing: Ranges
    at: str = ""


class Withdrawn(Reply, frozen=True, tag="withdrawn"):
    """The island's delta will not be merged."""


class Behind(Reply, frozen=True, tag="behind"):
    """The island must heal."""

    reason: str


class Consumed(Reply, frozen=True, tag="consumed"):
    """``slot`` has merged or dropped a decoupled island's delta. See ``SlotResult`` and ``Receipt``."""

    slot: int
    participants: tuple[int, ...]
    outliers: Mapping[int, str] = {}
    discount: float = 1.0


SlotReply = Unknown | Pending | Withdrawn | Behind | Consumed
"""The responses about a slot, other than its ``SlotRecord``."""


class HubNote(Body, frozen=True):
    """The hub's status for a spool island.

    Attributes:
        read, refused: The island's files that need no response, and those that arrived damaged.
        why, holdup: The ``why`` and ``awaited`` of the `Wait` of its join.
        stranger, noted: The reason that it is not a member, and the sequence number of the note that showed this.
        awaited: The other islands for which its open slots are waiting.
        fastest, lr_scales: As in ``Alive``.
    """

    read: list[str]
    refused: list[str]
    why: str
    stranger: str
    noted: int
    awaited: list[int] = []
    fastest: Pace | None = None
    holdup: Awaited = Awaited.OTHER
    lr_scales: dict[str, float] | None = None
