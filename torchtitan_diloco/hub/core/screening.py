"""The guard on deltas in a decoupled run, where a slot may hold a single delta and peers answer at other times."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from torchtitan_diloco.outer.outliers import judge
from torchtitan_diloco.outer.quorum import Header, Member


class Screened(NamedTuple):
    """The outliers with their reasons, and the deltas that must wait for another island's before they can be judged."""

    outliers: dict[Member, str]
    deferred: set[Member]


class Screening:
    """Remembers each island's latest merged header per fragment.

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
