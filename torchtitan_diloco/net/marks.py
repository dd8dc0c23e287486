"""What the islands of a run leave at its Lighthouse, for those that arrive after they have gone.

A Lighthouse stores no data, but its status page lists every replica id that has sent a heartbeat, with its age. A *mark* is
one heartbeat under an id that spells it. It counts as a silent replica for one heartbeat timeout, which can delay a quorum,
so marks are rare. A *progress mark* holds only gossip's turn.

Anybody can send a heartbeat, or repeat one. So each mark is signed with the run's token, and marks are ordered by the time
that they state.

The `lighthouse` command uses this module, so it does not import torch.
"""

import base64
import hashlib
import re
from collections.abc import Iterable, Iterator
from typing import Any, Literal, NamedTuple

import httpx
import msgspec
from msgspec.structs import replace

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.net.http.client import direct_client
from torchtitan_diloco.net.signatures import is_signed, public_key, sign
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.outer.budget import Budgets
from torchtitan_diloco.outer.history.lineage import Takeover, is_replaced
from torchtitan_diloco.outer.history.rollback import Rollback, unpack

TIMEOUT_S = 30.0
MARK_EVERY_S = 300.0
RESET_PROGRESS = "restart the Lighthouse"
TICK_S = 0.001
"""The least time between two marks that must keep their order."""

Kind = Literal["mark", "progress"]
_SPELLED = re.compile(r"((mark|progress)_([0-9a-f]{16})_([\w=-]+))(?::([\w=-]+))?", re.ASCII)


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """What one island held at some time. Later releases may append fields.

    Attributes:
        began, replaces: The run's ``Origin``; 0 for a run of a release before 0.8.0.
        standing: The ``OuterState.standing`` that the island has committed; 0 if it has no model.
        term: That of its saved membership.
        holders: The other islands that it knows to have had the model.
        length: The token budget, or the steps. A file that asks for more reopens a finished run.
        since: The epoch time at which its job began to train; 0 while it waits.
        ended: The epoch time at which it finished the run, or 0.
        place: The cluster and the path of its folder. Release 0.8.0 lacks this field and the following ones.
        amendments: The requests that its history has adopted, by id.
        tokens: The merged tokens of its history.
        has_left: Whether its job has stopped training.
        sent: The epoch time of the mark. It exceeds that of all marks that its island has read, whatever the clocks say.
        takeovers: In the mark of an end, those of the final history.
        budgets: The token budgets that its history has adopted, whether a file or `amend` has set them.
        is_ending: Whether its history has spent the token budget, so that no other can pass it any more.
        tag: The public key of the token that has signed it.
        has_no_data: Whether its loader has ended, so that it trains no more.
        rollbacks: The ``Rollback.brief`` of those that it has followed or heard of. They outlast the island's model.
        fallback: If it waits with a discarded model, the committed tokens of its longest snapshot that survives.
        left_for: With ``has_left``, "failure" after an error, and "pause" if the operator has stopped its chain.
        stages: The ``latest_stages`` of its history.
    """

    island: int
    began: int = 0
    replaces: int = 0
    standing: int = 0
    term: int = 0
    holders: tuple[int, ...] = ()
    length: int = 0
    since: float = 0.0
    ended: float = 0.0
    place: str = ""
    amendments: dict[str, dict[str, Any]] = msgspec.field(default_factory=dict)
    tokens: int = 0
    has_left: bool = False
    sent: float = 0.0
    takeovers: tuple[Takeover, ...] = ()
    budgets: Budgets = ()
    is_ending: bool = False
    tag: str = ""
    has_no_data: bool = False
    rollbacks: tuple[Rollback, ...] = ()
    fallback: int | None = None
    left_for: str = ""
    stages: dict[str, int] = msgspec.field(default_factory=dict)

    @property
    def is_empty(self) -> bool:
        """Whether the island has come without a model."""
        return not (self.standing or self.since)

    @property
    def generation(self) -> int:
        return unpack(self.standing)[0]


def name_digest(run_id: str) -> str:
    return hashlib.sha256(run_id.encode()).hexdigest()[:16]


class Spelled(NamedTuple):
    """A mark, with the digest of its run's name and the text that spells it."""

    name: str
    mark: Mark
    text: str
    is_signed: bool


def spell(name: str, mark: Mark, key: RunKey, kind: Kind = "mark") -> str:
    """Return the replica id for a mark. ``name`` is the result of ``name_digest``. Ids may be joined with colons."""
    content = msgspec.json.encode([replace(mark, tag=public_key(key))])
    text = f"{kind}_{name}_{base64.urlsafe_b64encode(content).decode()}"
    return f"{text}:{sign(key, text)}"


def spelled_in(text: str, kind: Kind = "mark") -> Iterator[Spelled]:
    """Yield whatever looks like a mark in ``text``, unless its signature is wrong. Unsigned ones prove nothing."""
    for found in _SPELLED.finditer(text):
        signed_text, found_kind, name, content, signature = found.groups()
        try:
            marks = msgspec.json.decode(base64.urlsafe_b64decode(content), type=list[Mark])
        except (ValueError, RecursionError):  # anybody can send a heartbeat
            continue
        if found_kind != kind:
            continue
        if not signature:
            yield from (Spelled(name, mark, found[0], is_signed=False) for mark in marks)
        elif len(marks) == 1 and is_signed(marks[0].tag, signed_text, signature):
            yield Spelled(name, marks[0], found[0], is_signed=True)


def signed_in(text: str, kind: Kind = "mark") -> list[Spelled]:
    """Return the signed marks in ``text`` that are ``current``, oldest first.

    The marks of one run and token never displace those of another.
    """
    signed = sorted(
        (each for each in spelled_in(text, kind) if each.is_signed), key=lambda each: each.mark.sent
    )
    groups: dict[tuple[str, str], list[Mark]] = {}
    for each in signed:
        groups.setdefault((each.name, each.mark.tag), []).append(each.mark)
    kept = {id(mark) for marks in groups.values() for mark in current(marks)}
    return [each for each in signed if id(each.mark) in kept]


def marks_of_run(replicas: Iterable[str], run_id: str, key: RunKey, kind: Kind = "mark") -> list[Mark]:
    """Return the marks that holders of a run's token have left among a Lighthouse's replica ids, oldest first."""
    wanted = name_digest(run_id), public_key(key)
    return [each.mark for each in signed_in(" ".join(replicas), kind) if (each.name, each.mark.tag) == wanted]


def unproven_marks(replicas: Iterable[str], run_id: str, key: RunKey) -> list[Mark]:
    """Return the other marks of a run's name: those of other tokens, and unsigned ones. They must not change the run."""
    name = name_digest(run_id)
    own = public_key(key)
    text = " ".join(replicas)
    others = [each for each in signed_in(text) if each.mark.tag != own]
    unsigned = [each for each in spelled_in(text) if not each.is_signed]
    return [each.mark for each in others + unsigned if each.name == name]


def marks_to_show(replicas: Iterable[str], run_id: str, key: RunKey | None) -> list[Mark]:
    """Return a run's marks for a machine that need not have its token. They must not change the run."""
    replicas = list(replicas)
    if key and (own := marks_of_run(replicas, run_id, key)):
        return own
    marks = [each.mark for each in signed_in(" ".join(replicas)) if each.name == name_digest(run_id)]
    # An island with another token is refused before it gets a model.
    holders = [mark for mark in marks if not mark.is_empty]
    return [mark for mark in marks if mark.tag == holders[-1].tag] if holders else current(marks)


def current(marks: list[Mark]) -> list[Mark]:
    """Keep each island's latest mark of each kind, unless its run has been repeated since."""
    replaces = max((mark.replaces for mark in marks), default=0)
    latest: dict[tuple[int, int, bool, bool], Mark] = {}
    for mark in marks:
        # The end of a run without an identity cannot be later than a repetition.
        began = mark.began or int(not mark.is_empty)
        if not is_replaced(began, mark.generation, replaces):
            key = mark.island, mark.began, bool(mark.since), bool(mark.ended)
            latest.pop(key, None)
            latest[key] = mark
    return list(latest.values())


def replica_ids(address: str, timeout_s: float = TIMEOUT_S) -> list[str]:
    """Return the ids from which a Lighthouse has had a heartbeat, with the latest one last. Raises Resumable."""
    ages = replica_ages(address, timeout_s)
    return sorted(ages, key=lambda replica: -ages[replica])


def replica_ages(address: str, timeout_s: float = TIMEOUT_S) -> dict[str, float]:
    """Return the seconds since the last heartbeat of each id that a Lighthouse knows. Raises Resumable."""
    try:
        with direct_client(timeout=timeout_s, verify=True) as client:
            page = client.get(f"{address.rstrip('/')}/status").raise_for_status()
    except httpx.HTTPError as error:
        raise Resumable(
            f"lighthouse.address = {address} does not say whether an absent island is ahead ({error})"
        ) from None
    ages = re.findall(r"(?<![\w=:-])([\w=:-]+):\s+seen\s+([\d.]+)", page.text)
    return {replica: float(age) for replica, age in ages}


def progress_mark(run_id: str, island: int, progress: int, sent: float, key: RunKey) -> str:
    return spell(name_digest(run_id), Mark(island, standing=progress, sent=sent), key, "progress")


def read_progress(address: str, run_id: str, key: RunKey) -> dict[int, int]:
    """Return the latest progress of each island that has left a mark. Raises Resumable.

    It need not be the highest, because an island can go back to a checkpoint.
    """
    return {
        mark.island: mark.standing for mark in marks_of_run(replica_ids(address), run_id, key, "progress")
    }
