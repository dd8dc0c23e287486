"""Decide whether an island is gone or trains unmerged. The functions here are pure.

The hub passes each island's ``Facts`` to ``advance`` every second, and stores the resulting ``Watch``. Durations count only
the time in which the hub runs, because no island can be heard or merged while it is down. Without a hub,
``views.states`` derives the ``Watch`` from the island's events or marks.
"""

from typing import Literal

from msgspec import Struct, field
from msgspec.structs import replace

from torchtitan_diloco.config.schema.monitoring import QUEUE_S, STARTUP_S
from torchtitan_diloco.util.units import duration

LEAST_S, INTERVALS = 540.0, 2.5
"""The limit on a link without delay. Both leave time to push the alert within ten minutes or three sync intervals."""
DELAYS = 3
"""Round trips that an island needs to join, to be admitted and to deliver a delta."""
DOWNLOAD_S = 6 * 3600.0
"""The longest time that an island may download the run's state without being merged."""
JOB_END_S = 120.0
"""An island that was last heard this close to the end of its job has reached its walltime."""
IDLE_S = 60.0
"""The limit on silence after a crash outside Slurm, if no other island is running. It lets `run` restart the island."""

Activity = Literal["absent", "starting", "downloading", "waiting", "training", "crashed", "stopped", "ended"]


class Facts(Struct, frozen=True):
    """What the hub knows about an island at one moment.

    Attributes:
        activity: What the island did when it was last heard. "absent" means that it never was. "starting" is any time
            without steps, such as loading, compiling, saving or validating. "waiting" is a wait for other islands during
            which no slot commits without it. "ended" means done, retired or failed, which needs no watch.
        is_heard, is_merged: Whether a report or heartbeat has arrived, and whether a slot has merged the island's work,
            since the previous facts.
        interval_s: The island's sync interval.
        delay_s: The time that its link usually adds to a sync interval.
        backlog_s: The time that a spool may need for the state that waits in it. Reports queue behind such a transfer.
        walltime_left_s, jobs_left: The rest of its job when it was last heard, and the jobs after it; None if unknown.
        gave_up: Whether it has stopped because it could not join or its work was not merged. Its job then requeues itself.
        is_outdated: Whether the hub was down for long since then, or restored from a backup, and may have missed a report.
        is_paused: Whether the operator has stopped it, so that no further job is expected.
    """

    activity: Activity = "absent"
    is_heard: bool = False
    is_merged: bool = False
    interval_s: float = 0.0
    delay_s: float = 0.0
    backlog_s: float = 0.0
    walltime_left_s: float | None = None
    jobs_left: int | None = None
    gave_up: bool = False
    is_outdated: bool = False
    is_paused: bool = False


class Watch(Struct, frozen=True):
    """The hub's account of an island, as of the ``facts`` at time ``at`` on the hub's clock.

    Attributes:
        silent_s: Time since the island was last heard.
        unmerged_s: Its training time since its work was last merged.
        stalled_s, download_s: Its time without steps since it last trained, and its download time since its last merge.
        backlog_s: The longest ``Facts.backlog_s`` since its last merge.
        is_unmerged: Whether ``unmerged_s`` has passed the limit. Only a merge ends that.
    """

    at: float
    facts: Facts = field(default_factory=Facts)
    silent_s: float = 0.0
    unmerged_s: float = 0.0
    stalled_s: float = 0.0
    download_s: float = 0.0
    backlog_s: float = 0.0
    is_unmerged: bool = False

    @property
    def limit_s(self) -> float:
        """The longest time without news or without a merge that a working link explains."""
        usual_s = INTERVALS * self.facts.interval_s + DELAYS * self.facts.delay_s
        return max(LEAST_S, usual_s + self.backlog_s)


def advance(watch: Watch, facts: Facts, now: float) -> Watch:
    """Return the account at ``now``.

    An island's time is booked only when it is heard again. A silence past the limit is not booked at all, so that one fault
    raises one alert.
    """
    if facts.activity == "ended":
        return Watch(now, facts)
    silent_s = watch.silent_s + max(0.0, now - watch.at)
    spent = {watch.facts.activity: silent_s} if facts.is_heard and silent_s <= watch.limit_s else {}
    after = Watch(now, facts, 0.0 if facts.is_heard else silent_s, backlog_s=facts.backlog_s)
    if facts.is_merged:
        return after
    stalled_s = watch.stalled_s + spent.get("starting", 0.0) + spent.get("crashed", 0.0)
    after = replace(
        after,
        unmerged_s=watch.unmerged_s + spent.get("training", 0.0),
        stalled_s=0.0 if facts.activity in ("training", "stopped") else stalled_s,
        download_s=watch.download_s + spent.get("downloading", 0.0),
        backlog_s=max(watch.backlog_s, facts.backlog_s),
    )
    has_just_given_up = facts.gave_up and not watch.facts.gave_up
    is_unmerged = watch.is_unmerged or has_just_given_up or after.unmerged_s > after.limit_s
    return replace(after, is_unmerged=is_unmerged)


def judge(
    watch: Watch,
    queue_s: float = QUEUE_S,
    startup_s: float = STARTUP_S,
    *,
    has_hub: bool = True,
    is_run_idle: bool = False,
) -> dict[str, str]:
    """Return the island's alerts, as messages by kind.

    Args:
        queue_s, startup_s: The limits in [alerts].
        has_hub: Whether a hub is the observer, which decides the remedies.
        is_run_idle: Whether no island is known to be running.
    """
    found = {"site_gone": _why_gone(watch, queue_s, startup_s, has_hub, is_run_idle)}
    if watch.is_unmerged:
        found["unmerged"] = (
            f"has trained for {duration(watch.unmerged_s)} without its work being merged; check its log and its link"
            + " to the hub" * has_hub
        )
    elif watch.download_s > DOWNLOAD_S:
        found["unmerged"] = (
            f"has been downloading the run's state for {duration(watch.download_s)}; check its link"
        )
    return {kind: text for kind, text in found.items() if text}


def _why_gone(watch: Watch, queue_s: float, startup_s: float, has_hub: bool, is_run_idle: bool) -> str:
    facts = watch.facts
    silence = duration(watch.silent_s)
    has_slurm = facts.walltime_left_s is not None or facts.jobs_left is not None
    has_halted_run = is_run_idle and facts.activity == "crashed" and not has_slurm
    is_silent = watch.silent_s > (IDLE_S if has_halted_run else watch.limit_s)
    is_at_walltime = facts.walltime_left_s is not None and facts.walltime_left_s <= JOB_END_S
    give_up = "retire it with `hub revoke`" if has_hub else "pause it with `slurm drain` at its site"
    if facts.is_paused and (is_silent or facts.activity == "stopped"):
        return ""
    if facts.activity in ("absent", "stopped") or (is_silent and is_at_walltime):
        if facts.jobs_left == 0 and not facts.gave_up:
            return f"has stopped, and its chain has no job left; submit it again, or {give_up}"
        if watch.silent_s > queue_s:
            return (
                f"has not run for {silence} (alerts.queue_s); check the site's queue and the log of its last job"
                + f", or {give_up}" * has_hub
            )
    elif is_silent and facts.activity == "crashed":
        suspects = "its job, and its forwarder or mirror" if has_hub else "its job and its log"
        return f"has crashed or is cut off, and has not been heard for {silence}; check {suspects}"
    elif is_silent and facts.is_outdated:
        return (
            f"has not been heard for {silence}, and its job may have ended while the hub was down; unless its next job is "
            "queued, check its forwarder or mirror"
        )
    elif is_silent:
        return f"has not been heard for {silence} in the middle of a job; check its forwarder or mirror, its disk and its job"
    elif watch.stalled_s > startup_s + DELAYS * facts.delay_s + watch.backlog_s:
        return f"has a job, but has made no step for {duration(watch.stalled_s)} (alerts.startup_s); check its log"
    return ""
