"""Say where the time of an island's syncs goes, and what shortens the longest part."""

import statistics
from collections.abc import Sequence

from torchtitan_diloco.config.traits import transport_traits
from torchtitan_diloco.observe.summary import records
from torchtitan_diloco.util.phases import PHASES, critical_path
from torchtitan_diloco.util.units import duration

OTHERS = "others"
"""The time of an exchange that is in no phase: the wait for other islands, the hub or a spool's mirror."""
_IN_EXCHANGE = ("relay", "wire", "merge", "hash")
"""The phases within an event's ``exchange_s``."""

_CORES = "give the job more CPU cores (docs/reference/slurm.md#cores)"
_GLOO = (
    "time Gloo between the nodes with `torchtitan-diloco selftest --site NAME --only fabric`, and set the profile's "
    "gloo_ifname to the fast network"
)
_COPIES = "use more ranks, or four or more semi_sync.fragments, for which a GPU has buffers"
_PARTS = {
    "download": ("the copy from the model to host memory", _COPIES),
    "gather": ("from the ranks to the gateways over Gloo", _GLOO),
    "encode": ("on the gateways' CPUs", _CORES),
    "relay": ("between the gateways and rank 0 over Gloo", f"{_GLOO}, or use a hub, which needs no relay"),
    "wire": (
        "on the link between the sites",
        "raise transport.streams if the link is distant, check transport.max_rate, or use a smaller semi_sync.codec.wire",
    ),
    "merge": ("on the gateways' CPUs", f"{_CORES}, or choose a cheaper merge rule"),
    "hash": (
        "in which the gateways take turns",
        "install a working numba, without which it runs in Python; see the log",
    ),
    "scatter": ("from the gateways to the ranks over Gloo", _GLOO),
    "upload": ("the copy from host memory to the model", _COPIES),
}
"""What each phase is, and its remedy."""
_OVER_GLOO = ("gather", "relay", "scatter")
_SHARED_BY_GATEWAYS = ("gather", "encode", "merge", "scatter")


def has_phases(event: records.Round) -> bool:
    """Return whether the event times a whole sync. Logs before 1.2.0 have no phases."""
    return event.committed and bool(event.phase_s) and bool(event.bytes_sent or len(event.participants) == 1)


def usual_phases(events: Sequence[records.Round]) -> dict[str, float]:
    """Return the median seconds for which each phase and ``OTHERS`` held up these syncs, in the order of a sync.

    The median leaves out the first sync of a job, whose phases include a download of the model.
    """
    paths = [_path(event) for event in events if has_phases(event)]
    if not paths:
        return {}
    usual = {name: statistics.median(path.get(name, 0.0) for path in paths) for name in (*PHASES, OTHERS)}
    return {name: seconds for name, seconds in usual.items() if seconds}


def _path(event: records.Round) -> dict[str, float]:
    path = critical_path(event.phase_s)
    timed_s = sum(path.get(phase, 0.0) for phase in _IN_EXCHANGE)
    return path | {OTHERS: max(0.0, (event.exchange_s or 0.0) - timed_s)}


def gateways_of(event: records.Round) -> int:
    return max(map(len, event.phase_s.values()), default=1)


def describe_limit(events: Sequence[records.Round], start: records.Start, step_s: float) -> str:
    """Name the longest part of these syncs and its remedy, as the end of a sentence; "" if no sync was timed."""
    usual = usual_phases(events)
    if start.overlap and "download" in usual:  # it includes the step by which the host may lead its GPU
        usual["download"] = max(0.0, usual["download"] - step_s)
    if not any(usual.values()):
        return ""
    limit = max(usual, key=usual.__getitem__)
    part, remedy = _part(limit, start, max(map(gateways_of, events)))
    hiding = "a longer" if start.overlap else "an"
    return (
        f"mostly for {part}, which takes {duration(usual[limit])} of a sync's {duration(sum(usual.values()))}; {remedy}. "
        f"`torchtitan-diloco plan --calibrate` shows whether {hiding} overlap would hide it"
    )


def _part(name: str, start: records.Start, gateways: int) -> tuple[str, str]:
    """Return the description and the remedy of a phase, or of ``OTHERS``, for this island."""
    transport = transport_traits(start.transport)
    if name == OTHERS and transport.hub_files:
        return (
            "the spool's mirror and the hub",
            "lower every_s in [[hub.mirrors]], or use fewer semi_sync.fragments",
        )
    if name == OTHERS and transport.uses_hub:
        remedy = "see `status` at the other sites, and measure the hub's host with `preflight --hub`"
        return "the hub's merge and the other islands' uploads", remedy
    if name == OTHERS:
        return "the other islands' answers", "see `status` at their sites, or raise semi_sync.sync_every"
    if name == "wire" and transport.hub_files:
        return "the phase wire (the spool's files)", "put transport.dir on a faster file system"
    what, remedy = _PARTS[name]
    if name in _OVER_GLOO and start.nodes == 1:
        remedy = _CORES
    if name in _SHARED_BY_GATEWAYS and gateways < (start.nodes or 1):
        remedy = f'set island.gateways = "per_node", or {remedy}'
    return f"the phase {name} ({what})", remedy
