"""The adaptive grace window of Decoupled DiLoCo (arXiv 2604.21428, Eq. 3)."""

from collections.abc import Sequence

GAMMA = 0.5  # share of the slack to spend; the rest is left for the merge and the download


def grace_s(step_times: Sequence[float], quorum_s: float, overlap: int, sync_every: int) -> float:
    """Return how long to wait for more uploads after the quorum.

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
