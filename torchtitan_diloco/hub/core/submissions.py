"""The deltas of a decoupled run that wait at the hub for their fragment's next merge, and the outlier guard on them."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from torchtitan_diloco.hub.core.run import OUTSTANDING
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.outliers import judge
from torchtitan_diloco.outer.quorum import Header, Member


@dataclass(slots=True)
class Submission:
    """An island's delta for one fragment. ``upload`` is None if the header announces no payload.

    Attributes:
        received, version: The time and the fragment's version when the header arrived.
    """

    header: Header
    received: float
    upload: Upload | None
    version: int = 0
    _arrived: int = 0  # bytes
    _progress_s: float = 0.0  # from the header to the latest of them

    @property
    def complete(self) -> bool:
        return self.upload is None or self.upload.complete

    def wait_until(self, now: float, limit: float, stall_s: float) -> float:
        """Return how long to wait for the upload: until it stalls, and not at all if it cannot finish by ``limit``."""
        assert self.upload is not None
        arrived = self.upload.arrived_bytes
        if arrived > self._arrived:
            self._arrived = arrived
            self._progress_s = now - self.received
        if arrived:
            expected_s = self._progress_s * self.upload.nbytes / arrived
            if self.received + expected_s > limit:
                return self.received
        return min(limit, self.received + self._progress_s + stall_s)


class Submissions:
    """Each member's submissions per fragment, in the order of their numbers.

    A queue is never empty, and holds at most ``OUTSTANDING``. Nothing here is saved, because an island keeps each delta
    until a slot has consumed it. Used on the hub's event loop.
    """

    def __init__(self) -> None:
        self._queues: dict[int, dict[Member, list[Submission]]] = defaultdict(dict)

    def add(self, member: Member, submission: Submission) -> None:
        queues = self._queues[submission.header.fragment]
        queue = sorted([*queues.get(member, ()), submission], key=lambda each: each.header.slot)
        queues[member] = queue[-OUTSTANDING:]

    def find(self, member: Member, fragment: int, number: int) -> Submission | None:
        queue = self._queues[fragment].get(member, ())
        return next((each for each in queue if each.header.slot == number), None)

    def next_for(self, fragment: int, slot: int) -> dict[Member, Submission]:
        """Return the submission of each member that ``slot`` would consume."""
        queues = sorted(self._queues[fragment].items())
        return {member: queue[0] for member, queue in queues if queue[0].header.slot <= slot}

    def remove(self, member: Member, submission: Submission) -> None:
        queues = self._queues[submission.header.fragment]
        queues[member].remove(submission)
        if not queues[member]:
            del queues[member]

    def discard(self, unwanted: Callable[[Member, Submission], bool]) -> bool:
        """Remove the unwanted submissions, and return whether there were any."""
        queues = [item for by_member in self._queues.values() for item in by_member.items()]
        found = [(member, each) for member, queue in queues for each in queue if unwanted(member, each)]
        for member, each in found:
            self.remove(member, each)
        return bool(found)


class Screened(NamedTuple):
    """The outliers with their reasons, and the deltas that must wait for another island's before they can be judged."""

    outliers: dict[Member, str]
    deferred: set[Member]


class Screening:
    """The guard on deltas. It remembers each island's latest merged header per fragment.

    That is necessary because a slot may hold a single delta, and peers answer at other times.

    A delta's peers are the deltas of present members that are based on the same version or a later one. Older deltas may
    predate a change of the learning rate, so they can only make it wait for a peer. Used on the hub's event loop.
    """

    def __init__(self) -> None:
        self._latest: dict[int, dict[int, tuple[Member, Header]]] = defaultdict(dict)

    def merged(self, member: Member, header: Header) -> None:
        self._latest[header.fragment][member.island] = member, header

    def screen(
        self,
        ready: Mapping[Member, Header],
        arriving: Mapping[Member, Header],
        present: Collection[Member],
        training: Collection[Member],
    ) -> Screened:
        """Judge the usable deltas of one fragment.

        Args:
            ready: The deltas that a slot could merge now.
            arriving: Those whose upload is under way. They decide nothing, so that a replay has the same outliers.
            present, training: The members of the run, and those that can still send a delta to wait for.
        """
        found = Screened({}, set())
        reports = {m: h.guard for m, h in ready.items() if h.guard and not h.guard.is_exempt}
        # The largest come first, so that an outlier is no peer of the deltas that are judged after it.
        for member in sorted(reports, key=lambda m: (-reports[m].norm, m)):
            header = ready[member]
            delta = reports[member]
            others = dict(self._latest[header.fragment].values())
            others |= {m: h for m, h in ready.items() if m not in found.outliers}
            known = {m: h.guard for m, h in others.items() if m != member and h.guard}
            peers = {m: known[m] for m in known if m in present and others[m].version >= header.version}
            if why := judge(delta, [*peers.values()], known.values()):
                found.outliers[member] = why
            elif delta.mode == "reject":
                # A merge cannot be undone. Wait if the delta would be an outlier beside the peers that have yet to
                # answer.
                awaited = {m: each for m, each in known.items() if each.established}
                awaited |= {
                    m: h.guard for m, h in arriving.items() if h.guard and h.version >= header.version
                }
                expected = [each for m, each in awaited.items() if m in training and m not in peers]
                if expected and judge(delta, [*peers.values(), *expected], known.values()):
                    found.deferred.add(member)
        return found
