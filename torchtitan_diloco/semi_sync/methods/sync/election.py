"""Elect the island that holds the state of a ``sync`` run, and find the islands that must heal or are incompatible.

The islands of a new group first exchange greetings, which tell their releases. Only islands of one protocol then exchange
records. The election is a pure function of those records, so all islands reach the same result. This module does no I/O.
"""

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

import msgspec

from torchtitan_diloco import __version__
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.outer.digest import link
from torchtitan_diloco.outer.history.amendments import TOKENS, differing_values
from torchtitan_diloco.outer.history.lineage import begins_with_others
from torchtitan_diloco.outer.spec import describe_differences
from torchtitan_diloco.util.schema import convert

FORMAT = 1  # of a ``ProgressState`` in JSON
RELEASE_KEY = "torchtitan-diloco"
"""Every release finds the others' protocol and version under this key of the greeting's settings."""


@dataclass(slots=True)
class ProgressState:
    """Progress, lineage and slot counters, identical on islands that ran the same steps on the same parameters.

    Every rank has an equal copy, which only its training thread changes.

    Attributes:
        step: Completed inner steps.
        slot: The next slot to close.
        lineage: Hash chain over the steps.
        origin, digest: Digests of the initial parameters and of those at the last slot.
        positions: Stream positions (see ``outer.samples.assignment``).
        share: Each island's share of the current slot, in steps.
        tokens: Tokens of all islands in the current slot.
    """

    step: int = 0
    slot: int = 0
    tokens_total: int = 0
    lineage: str = ""
    origin: str = ""
    digest: str = ""
    positions: dict[str, int] = field(default_factory=dict)
    share: dict[int, float] = field(default_factory=dict)
    tokens: int = 0

    @property
    def identity(self) -> str:
        """A key that is equal for identical histories."""
        return hashlib.sha256(f"{self.origin} {self.lineage} {self.digest}".encode()).hexdigest()

    def begin(self, step: int, slot: int, origin: str, positions: Mapping[str, int]) -> None:
        """Start the run at ``step`` from pretrained parameters with this digest. See ``OuterState.begin``."""
        self.step = step
        self.slot = slot
        self.origin = origin
        self.tokens_total = 1  # so that pretrained weights win the election against random ones
        self.positions = {name: position for name, position in positions.items() if position}
        self.lineage = self._beginning

    @property
    def _beginning(self) -> str:
        return link("", self.step, 0, self.origin, [], ())

    def began_apart(self, other: "ProgressState") -> bool:
        """Return whether both states are still at their pretrained weights, and these differ."""
        both = all(account.lineage == account._beginning for account in (self, other))
        return both and self.origin != other.origin

    def made(self, step: int, islands: Collection[int], tokens: int, positions: Mapping[str, int]) -> None:
        """Record a step of these islands, with ``tokens`` each, that advanced the streams to ``positions``."""
        self.step = step
        self.tokens_total += tokens * len(islands)
        self.tokens += tokens * len(islands)
        self.positions |= positions
        for island in islands:
            self.share[island] = self.share.get(island, 0.0) + 1 / len(islands)
        read = hashlib.sha256(json.dumps(sorted(self.positions.items())).encode()).hexdigest()
        self.lineage = link(self.lineage, step - 1, 0, read, sorted(islands), islands)

    def close_slot(self, following: int, digest: str) -> None:
        """Close the slot with this parameter digest and move to slot ``following``."""
        self.slot = following
        self.digest = digest
        self.share = {}
        self.tokens = 0

    def weights(self) -> dict[int, float]:
        """Return each island's share of the current slot's gradients. The shares sum to 1."""
        steps = sum(self.share.values())
        return {island: share / steps for island, share in sorted(self.share.items())}

    def take(self, other: "ProgressState") -> None:
        """Copy another progress state in place, because the method and its ``Quorum`` share this object."""
        for name in self.__slots__:
            setattr(self, name, getattr(other, name))

    def to_json(self) -> dict[str, Any]:
        values = {name: getattr(self, name) for name in self.__slots__}
        share = {str(island): steps for island, steps in sorted(self.share.items())}
        return {"format": FORMAT, **values, "positions": dict(sorted(self.positions.items())), "share": share}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "ProgressState":
        """Parse the result of ``to_json``. Raises ValueError or KeyError if malformed."""
        if data.get("format") != FORMAT:
            raise ValueError(f"the account has format {data.get('format')!r}, this version reads {FORMAT}")
        state: ProgressState = convert({name: data[name] for name in cls.__slots__}, cls, str_keys=True)
        return state


@dataclass(frozen=True, slots=True)
class Record:
    """An island's self-description when a group forms.

    Attributes:
        started: Start of this incarnation, in epoch seconds.
        member: Whether it has trained with the others, or is about to.
        settings: Values that must match on all islands.
        holds: Readable shards, by source.
        moments: Whether it has optimizer state.
    """

    island: int
    incarnation: str
    started: float
    run_id: str
    member: bool
    settings: Mapping[str, Any]
    holds: Mapping[str, str]
    moments: bool
    account: ProgressState
    defaults: RunDefaults = field(default_factory=RunDefaults)

    def rank(self) -> tuple[bool, int, int, int, float, str]:
        """Sort key: members before newcomers, then most progress, then lowest id, then earliest incarnation."""
        progress = self.account.step, self.account.tokens_total
        return self.member, *progress, -self.island, -self.started, self.incarnation

    def to_json(self) -> dict[str, Any]:
        values = {f.name: getattr(self, f.name) for f in fields(self)}
        return values | {"account": self.account.to_json(), "defaults": msgspec.to_builtins(self.defaults)}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> "Record":
        """Parse the result of ``to_json``. Raises ValueError, KeyError or TypeError if malformed."""
        account = ProgressState.from_json(data["account"])
        defaults = msgspec.convert(data["defaults"], RunDefaults)
        return cls(**{**data, "account": account, "defaults": defaults})


@dataclass(frozen=True, slots=True)
class Election:
    """The result of an election.

    Attributes:
        records: All records, in group order.
        source: Index of the island that holds the run's state.
        behind: Indices of the islands that must heal.
        refused: Rejection reasons, by index.
        complete: Whether the run exists or has enough islands to bootstrap.
    """

    records: Sequence[Record]
    source: int
    behind: tuple[int, ...] = ()
    refused: Mapping[int, str] = field(default_factory=dict)
    complete: bool = True


def greeting(island: int) -> bytes:
    """Return the island's first message to the group. Every release reads it, so its form must never change."""
    release = {"protocol": PROTOCOL, "version": __version__}
    return json.dumps({"island": island, "settings": {RELEASE_KEY: release}}).encode()


def mismatch_in(greetings: Iterable[bytes], island: int) -> OtherRelease | None:
    """Return the error for ``island`` if another has a different protocol. Raises ValueError or KeyError.

    A quorum cannot leave an island out, so one of another release holds up the others until it goes.
    """
    for message in map(json.loads, greetings):
        release = message["settings"].get(RELEASE_KEY, {"protocol": UNNUMBERED, "version": ""})
        if release["protocol"] != PROTOCOL:
            there = f"island {message['island']}"
            return other_release(
                release["protocol"], release["version"], here=f"island {island}", there=there
            )
    return None


def elect(records: Sequence[Record], num_islands: int) -> Election:
    """Run the election on the records of all islands, in group order."""
    source = max(range(len(records)), key=lambda i: records[i].rank())
    reference = records[source]
    refused = {}
    for i, record in enumerate(records):
        if i != source and (why := _misfit(record, reference, records)):
            refused[i] = why
    behind = tuple(
        i
        for i, r in enumerate(records)
        if i not in refused and r.account.identity != reference.account.identity
    )
    is_running = any(r.member for r in records)
    can_bootstrap = len(records) - len(refused) >= num_islands
    return Election(records, source, behind, refused, complete=is_running or can_bootstrap)


def defaults_for(record: Record, records: Sequence[Record]) -> RunDefaults | None:
    """Return the defaults with which the island of ``record`` must join again, if any."""
    offered = (other.defaults for other in records if other.run_id == record.run_id)
    return max(filter(record.defaults.yields_to, offered), key=lambda each: each.source, default=None)


def _misfit(record: Record, reference: Record, records: Sequence[Record]) -> str | None:
    """Return why the island of ``record`` cannot train with that of ``reference``, or None."""
    if record.run_id != reference.run_id:
        return (
            f"lighthouse.address: the islands of another run ({reference.run_id}) use this Lighthouse; with "
            'semi_sync.method = "sync", each run needs its own Lighthouse'
        )
    if any(r.island == record.island and r.rank() > record.rank() for r in records):
        return f"island.id: another process is also running as island {record.island}; give each island its own id"
    if record.account.began_apart(reference.account):
        return begins_with_others(record.account.origin, reference.account.origin)
    values = differing_values(record.settings, reference.settings, ())
    budgets = record.settings.get(TOKENS), reference.settings.get(TOKENS)
    if budgets[0] != budgets[1]:  # without slots, no island can adopt another's budget
        values[TOKENS] = budgets
    if not values:
        return None
    shown = describe_differences(values)
    return f"island {record.island} and island {reference.island} must agree on {shown}"
