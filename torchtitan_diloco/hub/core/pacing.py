"""How long the slots of a decoupled run wait for its islands: the grace window, and the pacing to their links.

Pacing lets a slow link make merges rarer instead of making deltas stale. One rule serves both directions: a slot waits for
an island whose bytes are late and still moving, until it is ``hub.max_stretch`` times the usual time behind the previous
slot. Late uploads delay the slot's merge. Late downloads delay its announcement, because an island cannot send a fresh delta
without the fragment's previous result.
"""

import logging
import math
from collections.abc import Sequence

from torchtitan_diloco.hub.core.membership import Direction, MemberEntry, Phase
from torchtitan_diloco.hub.core.policy import HubContext
from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.outer.slots import CATCH_UP_RATIO, longest_gap

logger = logging.getLogger(__name__)

GAMMA = 0.5  # share of the slack to spend; the rest is left for the merge and the download
REPORTED_CHANGE = 1.5
"""The factor by which the stretch must change before the hub logs it again."""
MEASURE_S = 600.0
"""The shortest time over which the rate of an overdue island is measured."""
OVERDUE_SLOTS = 3
"""The fewest slots that must give up on it in that time. One or two do when an island starts or stops."""
TOO_SLOW = 0.9
"""A link raises the alert below this share of the needed rate. At the limit, even a fast link carries only that rate."""


def grace_s(step_times: Sequence[float], quorum_s: float, overlap: int, sync_every: int) -> float:
    """Return how long to wait for more uploads after the quorum.

    This is the adaptive grace window of Decoupled DiLoCo (arXiv 2604.21428, Eq. 3).

    The paper spends part of the slack that ``overlap`` steps leave. A slow link has no slack, so the window has a floor: the
    time the slowest island needs to reach a step boundary and upload as the quorum did. The cap of half a sync interval keeps
    a very slow island from delaying every result.

    Args:
        step_times: Seconds per inner step of each training island.
        quorum_s: Time from the announcement to the quorum, including uploads.
        overlap: ``semi_sync.overlap``, the paper's tau.
        sync_every: Inner steps per sync interval, the paper's H.
    """
    slowest = max(step_times, default=0.0)
    slack = overlap * slowest - quorum_s
    shortest_s = slowest + quorum_s
    window_s = max(GAMMA * slack, shortest_s)
    return min(window_s, longest_grace_s(step_times, sync_every))


def longest_grace_s(step_times: Sequence[float], sync_every: int) -> float:
    """Return half a sync interval of the fastest island, and at least two of its steps."""
    return max(sync_every / 2, 2) * min(step_times, default=0.0)


class Pacing:
    """Decides how long slots wait for links. It stores nothing, and is used on the hub's event loop."""

    def __init__(self, hub: HubContext) -> None:
        self._hub = hub
        self._results: dict[int, SlotRecord] = {}  # the latest of each fragment
        self._commits: list[tuple[int, float]] = []  # slot and time, for two results of each fragment
        self._passed_at = {"download": -math.inf, "upload": -math.inf}  # the latest announcement and merge
        self._logged_stretch = 1.0

    def committed(self, record: SlotRecord) -> None:
        self._results[self._hub.run.clock.fragment_of(record.slot)] = record
        self._commits.append((record.slot, self._hub.now()))
        fragments = self._hub.run.clock.fragments
        if len(self._commits) > 2 * fragments:
            # A stretch skips slots, so their numbers measure it, and a pause of the whole run does not count.
            oldest, _ = self._commits.pop(0)
            self._log_stretch((record.slot - oldest) / (2 * fragments), record.slot)

    def _log_stretch(self, stretch: float, slot: int) -> None:
        if max(stretch / self._logged_stretch, self._logged_stretch / stretch) > REPORTED_CHANGE:
            self._logged_stretch = stretch
            every = self._hub.run.clock.every(slot)
            logger.info("merging about every %.0f steps (semi_sync.sync_every = %d)", stretch * every, every)

    def lagging(self, fragment: int) -> list[MemberEntry]:
        """List the members and joiners that lack a fragment's latest result, and are not gaining on the hub."""
        if (result := self._results.get(fragment)) is None:
            return []
        membership = self._hub.membership
        # A stopping island has work but no step time, and wants no more results.
        followers = [entry for entry in membership.alive() if entry.step_s or not entry.has_work]
        return [
            entry
            for entry in (*followers, *membership.alive(Phase.JOINING))
            if entry.slot <= result.slot
            and entry.flows["download"].since_slot < CATCH_UP_RATIO * result.nbytes
        ]

    def wait_until(self, direction: Direction, slot: int, late: list[MemberEntry]) -> float:
        """Return the time until which a slot waits for the transfers of the ``late`` islands."""
        if self._hub.timeouts.max_stretch <= 1 or not self._moving(direction, slot, late):
            return -math.inf
        return self._passed_at[direction] + self._gap_s(slot)

    def passed(self, direction: Direction, slot: int, late: list[MemberEntry]) -> None:
        """Record that a slot has stopped waiting, and measure the links of the islands that are still ``late``."""
        self._passed_at[direction] = self._hub.now()
        for entry in self._hub.membership.all():
            entry.flows[direction].since_slot = 0
        for entry in self._moving(direction, slot, late):
            if direction == "upload" or self._lacks_old_result(entry, slot):
                self._measure(entry, direction, slot)

    def alert(self) -> str:
        """Describe the links that are too slow even for the longest interval; "" if there are none."""
        membership = self._hub.membership
        entries = (*membership.alive(), *membership.alive(Phase.JOINING))
        flows = (flow for entry in entries for flow in entry.flows.values())
        found = [flow.shortfall for flow in flows if flow.shortfall and self._hub.now() < flow.overdue_until]
        if not found:
            return ""
        return (
            f"{'; '.join(found)}. A site that falls behind adds little to the model; check its link and the hub's, "
            "raise semi_sync.sync_every or hub.max_stretch, or stop the site"
        )

    def _moving(self, direction: Direction, slot: int, late: list[MemberEntry]) -> list[MemberEntry]:
        """Leave out stalled transfers, and spools, whose delay is the mirror's period and not a lack of bandwidth."""
        if not late or not self.interval_s(slot):
            return []
        since = self._hub.now() - self._stall_s(slot)
        return [entry for entry in late if entry.lease_s is None and entry.flows[direction].moved_at > since]

    def interval_s(self, slot: int) -> float:
        """Return the time of ``sync_every`` steps of the fastest island, or 0 if none is training."""
        times = self._hub.membership.step_times()
        return self._hub.run.clock.every(slot) * min(times, default=0.0)

    def _share(self, slot: int) -> float:
        assert self._hub.run.spec is not None
        sizes = self._hub.run.spec.sizes
        return sizes[slot % len(sizes)] / sum(sizes)

    def _gap_s(self, slot: int) -> float:
        return self.interval_s(slot) * longest_gap(self._hub.timeouts.max_stretch, self._share(slot))

    def _stall_s(self, slot: int) -> float:
        """Return the time without a chunk after which a transfer has stopped moving."""
        return max(self.interval_s(slot), self._gap_s(slot))

    def _lacks_old_result(self, entry: MemberEntry, slot: int) -> bool:
        """Whether the island has had the time to download a result that it lacks. A slow hub uses up the wait itself."""
        before = self._hub.now() - self._gap_s(slot)
        return any(entry.slot <= committed and at <= before for committed, at in self._commits)

    def _measure(self, entry: MemberEntry, direction: Direction, slot: int) -> None:
        """Judge an island's rate once it has been overdue for a whole stretched interval, and for ``MEASURE_S``.

        An island that saves or validates transfers nothing, whatever its link. A stall therefore begins a new measurement,
        and the longest pause below that does not count as transfer time.
        """
        now = self._hub.now()
        flow = entry.flows[direction]
        period_s = self._gap_s(slot) / self._share(slot)
        if now >= flow.overdue_until:
            flow.measure_from(now, shortfall="")
        elif flow.pause_s > self._stall_s(slot):
            flow.measure_from(now, flow.shortfall)
        flow.overdue_until = now + 2 * period_s
        run = self._hub.run
        nbytes = (
            run.nbytes(slot) if direction == "upload" else self._results[run.clock.fragment_of(slot)].nbytes
        )
        flow.needs.append(nbytes / self._gap_s(slot))
        transfer_s = now - flow.measured_at - flow.pause_s
        if len(flow.needs) < OVERDUE_SLOTS or transfer_s < max(MEASURE_S, period_s):
            return
        rate = flow.since_measured / transfer_s
        needed = min(flow.needs)  # the interval shrinks when a faster island joins
        unstretched = needed * period_s / self.interval_s(slot)
        text = (
            f"island {entry.member.island} {direction}s {_mbit(rate)}, but needs {_mbit(needed)} at the longest sync "
            f"interval, and {_mbit(unstretched)} at semi_sync.sync_every"
        )
        flow.measure_from(now, shortfall=text if rate < TOO_SLOW * needed else "")


def _mbit(bytes_per_s: float) -> str:
    return f"{float(f'{bytes_per_s * 8e-6:.3g}'):g} Mbit/s"
