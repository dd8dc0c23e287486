"""Elect the island that holds the run's state, and find the islands that must heal or are incompatible.

The election is a pure function of records that all islands share, so they reach the same result.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

import msgspec

from torchtitan_diloco.outer.defaults import RunDefaults
from torchtitan_diloco.outer.history.amendments import TOKENS, differing_values
from torchtitan_diloco.outer.history.lineage import begins_with_others
from torchtitan_diloco.outer.spec import describe_differences
from torchtitan_diloco.semi_sync.methods.sync.progress import ProgressState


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
