"""Look for the OFI plug-in, without which NCCL and RCCL fall back to TCP on Slingshot."""

import os
from pathlib import Path

from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, output_of

DEVICES = Path("/sys/class/cxi")
"""The kernel's list of Slingshot adapters."""
REMEDY = (
    "load the site's aws-ofi-nccl or aws-ofi-rccl module in slurm.setup, or build slurm.image on the site's image "
    "(docs/guides/slurm.md#install-on-a-cluster)"
)


def site_fabric_probes(job: Job) -> list[Probe]:
    """Build the probe for a login node, which does not see what an image or the setup lines provide."""
    if not _names_slingshot(job.site.nccl_ifname):
        return []
    return [_probe(job.nodes, deferred=bool(job.wanted.image or job.wanted.setup))]


def node_fabric_probes(nodes: int) -> list[Probe]:
    slingshot = DEVICES.exists() or _names_slingshot(os.environ.get("NCCL_SOCKET_IFNAME", ""))
    return [_probe(nodes, deferred=False)] if slingshot else []


def find_plugin() -> Path | None:
    """Return the network plug-in that the dynamic linker would find for NCCL or RCCL."""
    chosen = os.environ.get("NCCL_NET_PLUGIN", "").split(",")
    suffixes = [f"-{name}" if name else "" for name in chosen]
    names = [
        *filter(None, chosen),
        *(f"lib{ccl}-net{suffix}.so" for ccl in ("nccl", "rccl") for suffix in suffixes),
    ]
    folders = [*filter(None, os.environ.get("LD_LIBRARY_PATH", "").split(":")), "/usr/lib64", "/usr/lib"]
    cached = (Path(line.rpartition(" => ")[2]) for line in output_of(["/sbin/ldconfig", "-p"]).splitlines())
    paths = [
        *(Path(folder, name) for folder in folders for name in names),
        *(p for p in cached if p.name in names),
    ]
    return next(filter(os.path.isfile, paths), None)


def _names_slingshot(interfaces: str) -> bool:
    return interfaces.removeprefix("=").startswith("hsn")


def _probe(nodes: int, deferred: bool) -> Probe:
    def look(until: float) -> list[Row]:
        if nodes == 1:
            return [probe.row("ok", "not needed on one node")]
        if deferred:
            return [
                probe.row(
                    "ok", "not checked: each job looks for it, after slurm.setup and inside slurm.image"
                )
            ]
        if plugin := find_plugin():
            return [probe.row("ok", str(plugin))]
        return [probe.row("warn", "not found: collectives between nodes will use TCP, which is much slower")]

    probe = Probe("OFI plug-in", "here", "Slingshot", REMEDY, look)
    return probe
