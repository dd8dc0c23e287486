"""What the islands of a run leave at its Lighthouse, for those that arrive after they have gone.

A Lighthouse stores no data, but its status page lists every replica id that has sent a heartbeat, with its age. A *mark* is
one heartbeat under an id that spells it. It counts as a silent replica for one heartbeat timeout, which can delay a quorum,
so marks are rare. A *progress mark* holds a single number, such as gossip's round, instead of a ``Mark``.

The `lighthouse` command uses this module, so it does not import torch.
"""

import base64
import hashlib
import logging
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import msgspec

from torchtitan_diloco.errors import Resumable, os_reason
from torchtitan_diloco.net.http.client import direct_client
from torchtitan_diloco.outer.budget import Budgets
from torchtitan_diloco.outer.history.lineage import Takeover, is_replaced
from torchtitan_diloco.outer.history.rollback import Rollback, unpack
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

TIMEOUT_S = 30.0
MARK_EVERY_S = 300.0
RESET_PROGRESS = "restart the Lighthouse"
KEEP_EVERY_S = 2.0
BYTES_PER_S = 100_000
"""The most of the status page that is read on average. The page only grows, by about 90 kB a day for each island."""

_MARK = re.compile(r"mark_([0-9a-f]{16})_([\w=-]+)")
_AGE = re.compile(rb": seen ([\d.]+)")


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
        sent: The epoch time of the mark.
        takeovers: In the mark of an end, those of the final history.
        budgets: The token budgets that its history has adopted, whether a file or `amend` has set them.
        is_ending: Whether its history has spent the token budget, so that no other can pass it any more.
        tag: The ``RunKey.tag`` of its token; "" up to release 0.9.0.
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


def spell(name: str, marks: Iterable[Mark]) -> str:
    """Return the replica id for some marks, oldest first. ``name`` is the result of ``name_digest``."""
    return f"mark_{name}_{base64.urlsafe_b64encode(msgspec.json.encode(list(marks))).decode()}"


def parse(text: str) -> dict[str, list[Mark]]:
    """Return the ``current`` marks that ``text`` spells, oldest first, by the digest of the run's name."""
    found: dict[str, list[Mark]] = {}
    for name, spelled in _MARK.findall(text):
        with suppress(ValueError, msgspec.DecodeError):  # anybody can send a heartbeat
            marks = msgspec.json.decode(base64.urlsafe_b64decode(spelled), type=list[Mark])
            found.setdefault(name, []).extend(marks)
    return {name: _current_by_token(marks) for name, marks in found.items()}


def _current_by_token(marks: list[Mark]) -> list[Mark]:
    """Apply ``current`` so that the marks of one token never displace those of another."""
    tags = {mark.tag for mark in marks}
    kept = {id(each) for tag in tags for each in current([mark for mark in marks if mark.tag == tag])}
    return [mark for mark in marks if id(mark) in kept]


def of_token(marks: list[Mark], tag: str, began: int = 0) -> list[Mark]:
    """Leave out the marks of a colleague's run of the same name.

    A run that has changed its token keeps its earlier marks, which name its origin. ``began`` is that origin, if known.
    """
    origins = {began, *(mark.began for mark in marks if mark.tag in ("", tag))} - {0}
    return current([mark for mark in marks if mark.tag in ("", tag) or mark.began in origins])


def marks_of_run(replicas: Iterable[str], run_id: str) -> list[Mark]:
    """Return one run's marks among a Lighthouse's replica ids, for a machine that need not have the run's token."""
    marks = parse(" ".join(replicas)).get(name_digest(run_id), [])
    # An island with another token is refused before it gets a model.
    holders = [mark for mark in marks if not mark.is_empty]
    return of_token(marks, holders[-1].tag) if holders else current(marks)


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


def progress_mark(run_id: str, island: int, progress: int) -> str:
    return f"{_progress_prefix(run_id)}_{island}_{progress}"


def read_progress(address: str, run_id: str) -> dict[int, int]:
    """Return the latest progress of each island that has left a mark. Raises Resumable."""
    return progress_in(replica_ids(address), run_id)


def progress_in(replicas: Iterable[str], run_id: str) -> dict[int, int]:
    """Return each island's latest number. It need not be the highest, because an island can go back to a checkpoint."""
    marks = re.findall(rf"{_progress_prefix(run_id)}_(\d+)_(\d+)", " ".join(replicas))
    return {int(island): int(number) for island, number in marks}


def _progress_prefix(run_id: str) -> str:
    return f"progress_{name_digest(run_id)}"


class MarkKeeper:
    """Keeps a Lighthouse's marks in a file, so that its restart forgets neither where a model is nor that a run has ended.

    The file is in the run's ``folder``, and has one replica id a line. A disk error never stops the Lighthouse.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._path = RunPaths(folder).lighthouse_marks
        self._kept: list[str] = []
        self._is_written = True
        self._has_warned = False

    def load(self) -> list[str]:
        """Return the replica ids that a restarted Lighthouse must be sent."""
        try:
            self._kept = _compact(self._path.read_text(errors="replace"))
        except FileNotFoundError:
            pass  # no mark has been kept yet
        except OSError as error:
            logger.warning("cannot read %s: %s", self._path, os_reason(error))
        return self._kept

    def keep(self, replicas: Iterable[str]) -> None:
        """Add the marks among some replica ids, which come oldest first, to those of the earlier calls."""
        marks = _compact(" ".join([*self._kept, *replicas]))
        if marks == self._kept and self._is_written:
            return
        self._kept = marks
        self._is_written = False
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_whole(self._path, [f"{line}\n".encode() for line in marks])
        except OSError as error:
            if not self._has_warned:
                why = os_reason(error)
                logger.warning("cannot write %s (%s), so a restart will forget the run", self._path, why)
            self._has_warned = True
        else:
            self._is_written = True


class NewReplicas:
    """Reads the latest heartbeats at a Lighthouse of this machine, at a cost per hour that the run's age does not raise.

    TorchFT lists every id that it has ever seen. So only the recent ones are decoded, and a long page is read less often.

    Attributes:
        pause_s: The time to wait before the next `read`.
    """

    def __init__(self, address: str) -> None:
        self.pause_s = KEEP_EVERY_S
        self._url = f"{address}/status"
        self._read_at = -float("inf")

    def read(self) -> list[str]:
        """Return the ids that have sent a heartbeat since the last call, oldest first. Some may repeat."""
        began = time.monotonic()
        try:
            with direct_client(timeout=TIMEOUT_S) as client:
                page = client.get(self._url).raise_for_status().content
        except httpx.HTTPError:
            return []  # the next call covers this one's time too
        oldest_s = time.monotonic() - self._read_at
        self._read_at = began
        self.pause_s = max(KEEP_EVERY_S, len(page) / BYTES_PER_S)
        recent = [found for found in _AGE.finditer(page) if float(found[1]) <= oldest_s]
        recent.sort(key=lambda found: -float(found[1]))
        ends = (found.start() for found in recent)
        return [page[page.rfind(b" ", 0, end) + 1 : end].decode(errors="replace") for end in ends]


def _compact(text: str) -> list[str]:
    """Return one replica id for each run, because every id counts as a silent replica after a restart."""
    return [spell(name, marks) for name, marks in parse(text).items()]
