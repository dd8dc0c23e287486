"""Notice that the hub is falling behind the run, and whether its CPU, its disk or the link is the cause."""

import os
import time
from collections import Counter
from collections.abc import Callable

from torchtitan_diloco.hub.core.coordinator import Hub

SAMPLE_S = 0.5
WINDOW_S, LONGEST_WINDOW_S = 600.0, 3600.0
"""The hub is judged once per sync interval, but over at least the first of these times and at most the second."""
BACKLOGGED = 0.8
"""Share of the time with a whole sync interval of due slots, from which a decoupled hub skips syncs."""
WAITING, MOST_BUSY = 0.5, 0.9
"""With other methods: share of the time that slots may take beyond the overlap, and in all."""
CAUSE = 0.25
"""Share of the time from which an activity counts as a cause. Below it, the hub mostly waits for islands."""
SATURATED = 0.8
"""Share of all cores' time from which slow transfers are due to the CPU."""

REMEDIES = {
    "CPU": "give the hub more or faster cores, or choose a cheaper merge rule",
    "disk": "raise hub.save_interval_s or hub.write_backlog_mb, or move hub.dir to a faster disk",
    "link": "use a smaller semi_sync.codec.wire, more transport.streams or a faster link at the hub or the slowest site",
}


class Backlog:
    """Keeps ``alert`` up to date from samples of what the hub is doing. It is "" while the hub keeps up.

    ``slow_sites`` is the same for the islands that do not keep up with the hub. Other threads may read both.
    """

    def __init__(self, hub: Hub, cpu_s: Callable[[], float] = time.process_time) -> None:
        self._hub, self._cpu_s = hub, cpu_s
        self.alert = ""
        self.slow_sites = ""
        self._start()

    def _start(self) -> None:
        state = self._hub.run.state
        self._began, self._cpu_before, self._slot = self._hub.now(), self._cpu_s(), state.slot if state else 0
        self._samples, self._backlogged, self._causes = 0, 0, Counter[str]()
        self._held = 0  # samples in which pacing kept a due slot out of the backlog
        self._syncs_before = self._syncs()

    def _syncs(self) -> float:
        """Return the mean number of merges of a fragment."""
        state = self._hub.run.state
        return state.turn / len(state.states) if state else 0.0

    def sample(self, is_waiting_for_disk: bool, is_sending: bool) -> None:
        """Call every ``SAMPLE_S``, from the event loop."""
        hub, state = self._hub, self._hub.run.state
        self.slow_sites = hub.rounds.pacing.alert() if hub.rounds else ""
        if state is None or not hub.membership.members:
            self.alert = ""
            return self._start()
        cause = "disk" if is_waiting_for_disk else "CPU" if hub.run.is_merging else self._link(is_sending)
        self._samples += 1
        self._causes[cause] += bool(cause)
        if hub.rounds is None:
            self._backlogged += bool(cause)
        elif len(hub.rounds.announced) + len(hub.run.open) >= len(state.states):
            self._backlogged += 1
        else:
            self._held += hub.now() < hub.rounds.held_until
        elapsed_s = hub.now() - self._began
        if elapsed_s >= (WINDOW_S if state.slot - self._slot >= len(state.states) else LONGEST_WINDOW_S):
            self.alert = self._judge(elapsed_s)
            self._start()

    def _link(self, is_sending: bool) -> str:
        """Return "link" if the next merge lacks bytes of a delta that is under way, or islands wait for a result."""
        if (rounds := self._hub.rounds) is None:
            slots = self._hub.run.open.values()
            is_waiting = is_sending or any(
                slot.participants is not None and slot.uploading() for slot in slots
            )
        else:
            waiting = rounds.submissions(rounds.announced[0].slot).values() if rounds.announced else ()
            is_waiting = not all(each.complete for each in waiting)
        return "link" if is_waiting else ""

    def _judge(self, elapsed_s: float) -> str:
        run, limit = self._hub.run, BACKLOGGED
        assert run.spec is not None and run.state is not None
        (cause, count), backlogged = self._causes.most_common(1)[0], self._backlogged
        if self._hub.rounds is None:
            hidden = run.spec.overlap * run.clock.fragments / run.clock.every(run.state.slot)
            limit = min(MOST_BUSY, hidden + WAITING)
            if hidden > 1:  # slots overlap each other, so only the slowest stage can hold them up
                backlogged = count
        else:
            # Held slots count only if the hub's own work would not fit into the sync interval without pacing either.
            own_s = elapsed_s * (self._causes["CPU"] + self._causes["disk"]) / self._samples
            syncs = self._syncs() - self._syncs_before
            if own_s > syncs * self._hub.rounds.pacing.interval_s(run.state.slot):
                backlogged += self._held
        if backlogged < limit * self._samples or count < CAUSE * self._samples:
            return ""
        activity = {"CPU": "merging", "disk": "waiting for writes", "link": "waiting for transfers"}[cause]
        load = (self._cpu_s() - self._cpu_before) / elapsed_s / len(os.sched_getaffinity(0))
        if cause == "link" and load >= SATURATED:
            cause, activity = "CPU", f"on transfers, with its cores {load:.0%} busy"
        effect = "islands wait for it" if self._hub.rounds is None else "syncs are late or skipped"
        return (
            f"its {cause} does not keep up with the run, so {effect} ({count / self._samples:.0%} of the time is spent "
            f"{activity}); {REMEDIES[cause]}, or raise semi_sync.sync_every"
        )
