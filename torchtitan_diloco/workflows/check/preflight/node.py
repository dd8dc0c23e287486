"""Check a compute node's GPUs, cores, memory, network plug-in and local storage, on the node or from the site's profile."""

import math
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import psutil

from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.island.accelerator import has_allocated_gpus
from torchtitan_diloco.island.lifecycle.lease import outlives_its_job
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.util.cores import MORE_CORES, core_shortage, node_cores
from torchtitan_diloco.util.files import nearest_there
from torchtitan_diloco.util.units import size
from torchtitan_diloco.util.versions import installed
from torchtitan_diloco.workflows.check.preflight.paths import why_not_written
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, output_of
from torchtitan_diloco.workflows.check.preflight.software import (
    driver_runs,
    inspect,
    toolchain_probe,
    version_rows,
)
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import LESS_MEMORY, Bytes, job_memory, node_memory

NO_LIBRARY = 12
"""Exit code of nvidia-smi: a container without the driver's library."""
AGAIN_S = 2.0
RELEASE_S = 120.0
"""Seconds in which the ranks of a crashed island must release their GPUs."""
TAKEN_MIB = 1024
"""The processes on an idle GPU hold less memory than this."""
UNOWNED_SHARE = 0.2
"""Share of an idle GPU's memory that may be in use without a visible process. CSCS's node check allows as much."""
COHERENT = re.compile(r"\bG[HB]\d")
"""Grace superchips, such as GH200, whose GPU memory Linux also uses as page cache."""
AMD = Path("/sys/class/kfd/kfd/topology/nodes")
"""The AMD kernel driver's list of CPUs and GPUs."""
BAD = "exclude this node (sbatch --exclude) and report it to the site"

SLINGSHOT_DEVICES = Path("/sys/class/cxi")
"""The kernel's list of Slingshot adapters."""
_INSTALL_PLUGIN = (
    "load the site's aws-ofi-nccl or aws-ofi-rccl module in slurm.setup, or build slurm.image on the site's image "
    "(docs/guides/slurm.md#install-on-a-cluster)"
)


def node_probes(config: RunConfig, first: bool = True) -> list[Probe]:
    """Build the node probes of an island. ``first`` marks its first node, which needs the most memory."""
    table = config.table_of(config.island.id) or config.slurm
    probes = [_gpus(table.ranks or 0, Path(island_folder(config))), _local(os.environ.get("TMPDIR", "/tmp"))]
    probes.append(toolchain_probe(gpus=has_allocated_gpus()))
    ranks = table.ranks or _slurm_number("GPUS_ON_NODE") or 1
    probes.append(_node_cores_probe(ranks))
    if first:
        nodes = _slurm_number("JOB_NUM_NODES") or table.nodes or 1
        probes += [_node_memory_probe(config, nodes, ranks), *_node_fabric_probes(nodes), _versions()]
    return probes


def is_first_node() -> bool:
    """Return whether this is the job's first node, which communicates with other islands."""
    return os.environ.get("SLURM_NODEID", "0") == "0"


def _versions() -> Probe:
    found = {name: installed(name) for name in ("torchtitan", "torch")}
    rows = version_rows(found, sys.executable, has_allocated_gpus())
    return Probe("versions", "here", sys.executable, "", lambda until: rows)


def defect(rows: Sequence[Row]) -> str:
    """Describe the node's defects; "" if it is healthy, or possibly just slow or misconfigured."""
    return "; ".join(row.seen for row in rows if row.is_defect)


def await_released_gpus() -> None:
    """Wait until the GPUs are idle, for at most ``RELEASE_S``. The probe reports any that stay busy or do not answer."""
    until = time.monotonic() + RELEASE_S
    with suppress(OSError, subprocess.SubprocessError, ElementTree.ParseError):  # left to the probe
        while (left_s := until - time.monotonic()) > 0:
            report = subprocess.run(
                ["nvidia-smi", "-q", "-x"], capture_output=True, timeout=left_s, check=True
            )
            gpus = ElementTree.fromstring(report.stdout).findall("gpu")
            if not any(seen for i, gpu in enumerate(gpus) for seen in _taken(i, gpu)):
                return
            time.sleep(AGAIN_S)


def _gpus(ranks: int, folder: Path) -> Probe:
    """Build the GPU probe. ``folder`` is the island's folder."""
    given = _slurm_number("GPUS_ON_NODE")

    def look(until: float) -> list[Row]:
        if shutil.which("nvidia-smi") is None:
            if AMD.exists():
                return [_count(probe, sum(_is_amd_gpu(node) for node in AMD.iterdir()), given, ranks)]
            seen = "not checked: there is no nvidia-smi here" if given else "none: training uses the CPU"
            return [probe.row("ok", seen)]
        while True:
            result = subprocess.run(["nvidia-smi", "-q", "-x"], capture_output=True, text=True, check=False)
            if result.returncode != 0:
                output = (result.stdout.strip() or result.stderr.strip() or "no output").splitlines()[-1]
                seen = f"nvidia-smi fails: {output}"
                if not given or result.returncode == NO_LIBRARY:
                    return [probe.row("warn", seen, "check whether this machine has GPUs")]
                return [probe.row("fail", seen)]
            report = ElementTree.fromstring(result.stdout)
            gpus = report.findall("gpu")
            taken = [seen for i, gpu in enumerate(gpus) for seen in _taken(i, gpu)]
            # The trainer stops the orphaned job before it uses the GPUs.
            outlived = bool(taken) and outlives_its_job(folder)
            if not taken or outlived or time.monotonic() + AGAIN_S + 1 > until:
                break
            time.sleep(AGAIN_S)  # the previous job's processes may still be exiting
        rows = [
            probe.row(
                "warn",
                f"{seen}: left over from this island's last job, which Slurm has lost track of",
                "wait: the trainer will stop that job",
            )
            if outlived
            else probe.row("fail", seen)
            for seen in taken
        ]
        rows += [probe.row("fail", seen) for i, gpu in enumerate(gpus) for seen in _gpu_faults(i, gpu)]
        if not rows:
            cached = (seen for i, gpu in enumerate(gpus) for seen in _cached(i, gpu))
            remedy = "if training runs out of memory, ask the site to drop the node's file caches"
            rows = [_count(probe, len(gpus), given, ranks), *(probe.row("warn", s, remedy) for s in cached)]
        return [*rows, *_driver(report.findtext("cuda_version", ""), inspect(sys.executable)["cuda"] or "")]

    probe = Probe("GPUs", "here", os.uname().nodename, BAD, look, blames_node=True)
    return probe


def _count(probe: Probe, count: int, given: int, ranks: int) -> Row:
    """Compare the GPU count with Slurm's allocation ``given`` and the node's ``ranks`` (0 if unknown)."""
    if count < given:
        return probe.row("fail", f"{count} of the {given} that Slurm has given to this job here")
    if 0 < count < ranks:
        return probe.row("fail", f"{count} for {ranks} processes", "ask for more GPUs, or set ranks lower")
    if not count:
        return probe.row("ok", "none: training uses the CPU")
    return probe.row("ok", f"{count}, free and without known damage")


def _taken(number: int, gpu: ElementTree.Element) -> Iterator[str]:
    held = sum(_mebibytes(process, "used_memory") for process in gpu.iterfind("processes/process_info"))
    if held <= TAKEN_MIB and not _is_coherent(gpu):
        held = _unowned(gpu)  # a container does not see the processes of other jobs
    if held > TAKEN_MIB:
        yield f"GPU {number}: something else holds {held} MiB of its memory"


def _cached(number: int, gpu: ElementTree.Element) -> Iterator[str]:
    if _is_coherent(gpu) and (used := _unowned(gpu)):
        yield f"GPU {number}: {used} MiB are in use without a process, probably as page cache"


def _unowned(gpu: ElementTree.Element) -> int:
    """Return the MiB in use if they exceed ``UNOWNED_SHARE``, else 0."""
    used = _mebibytes(gpu, "fb_memory_usage/used")
    return used if used > UNOWNED_SHARE * _mebibytes(gpu, "fb_memory_usage/total") else 0


def _is_coherent(gpu: ElementTree.Element) -> bool:
    return gpu.findtext("addressing_mode") == "ATS" or bool(COHERENT.search(gpu.findtext("product_name", "")))


def _mebibytes(element: ElementTree.Element, path: str) -> int:
    """Read a value such as "2900 MiB"; 0 for "N/A"."""
    number = element.findtext(path, "").strip().partition(" ")[0]
    return int(number) if number.isdecimal() else 0


def _gpu_faults(number: int, gpu: ElementTree.Element) -> Iterator[str]:
    rows = [gpu.findtext(f"remapped_rows/remapped_row_{what}") for what in ("pending", "failure")]
    if "Yes" in rows:
        yield f"GPU {number}: damaged memory that is not yet, or cannot be, replaced by spare rows"
    action = gpu.findtext("gpu_recovery_action", "None")
    if action not in ("None", "N/A"):
        yield f"GPU {number}: its driver asks for: {action.lower()}"


def _is_amd_gpu(node: Path) -> bool:
    try:
        return (node / "gpu_id").read_text().strip() != "0"
    except OSError:  # a GPU not allocated to this job
        return False


def _driver(supported: str, built_for: str) -> list[Row]:
    runs = driver_runs(supported, built_for)
    if runs is None:
        return []
    seen = f"CUDA {supported}, and PyTorch is for {built_for}"
    remedy = (
        f"install PyTorch for CUDA {supported.partition('.')[0]} with TORCH_INDEX_URL "
        "(docs/guides/slurm.md#install-on-a-cluster), "
        "or load the site's module with "
        "CUDA's forward compatibility"
    )
    return [
        Row("driver", "here", os.uname().nodename, "ok" if runs else "fail", seen, "" if runs else remedy)
    ]


def _local(folder: str) -> Probe:
    def look(until: float) -> list[Row]:
        there = nearest_there(Path(folder))
        free = psutil.disk_usage(str(there)).free
        if problem := why_not_written(there):
            if there != Path(folder).absolute():  # not mounted in the container, which is not a node defect
                return [probe.row("fail", f"it does not exist here, and {there} {problem}")]
            broken = any(words in problem for words in ("read-only file system", "input/output error"))
            return [replace(probe.row("fail", problem, BAD if broken else None), is_defect=broken)]
        return [probe.row("ok" if free > 1e9 else "warn", f"{size(free)} free")]

    probe = Probe("node's storage", "here", folder, "set TMPDIR to a node-local folder with free space", look)
    return probe


def _slurm_number(name: str) -> int:
    """Return the number in the variable SLURM_``name``, or 0."""
    value = os.environ.get(f"SLURM_{name}", "")
    return int(value) if value.isdecimal() else 0


def _node_cores_probe(ranks: int) -> Probe:
    """Count the job's cores on this node. Too few only slow the island, so they are no failure."""

    def look(until: float) -> list[Row]:
        shortage = core_shortage(ranks, has_allocated_gpus())
        return [probe.row("warn", shortage) if shortage else probe.row("ok", str(node_cores()))]

    probe = Probe("CPU cores", "here", os.uname().nodename, MORE_CORES, look)
    return probe


def _node_memory_probe(config: RunConfig, nodes: int, ranks: int) -> Probe:
    # --mem=0 allocates the whole node.
    mebibytes = (
        _slurm_number("MEM_PER_NODE")
        or _slurm_number("MEM_PER_CPU") * _slurm_number("CPUS_ON_NODE")
        or _slurm_number("MEM_PER_GPU") * _slurm_number("GPUS_ON_NODE")
        or math.inf
    )
    free = min(psutil.virtual_memory().available, mebibytes * 2**20)
    needed = node_memory(
        config, parameter_count(config), nodes, ranks, gpus=_slurm_number("GPUS_ON_NODE") > 0
    )
    return _memory_probe(os.uname().nodename, free, "free", needed)


def site_memory_probes(job: Job) -> list[Probe]:
    """Build the probe for a login node, if the profile gives the size of a compute node."""
    if not job.site.memory_gb:
        return []
    needed = job_memory(job, parameter_count(job.config))
    return [_memory_probe(job.profile.name, job.site.memory_gb * 1e9, "per node", needed)]


def _memory_probe(place: str, available: float, label: str, needed: Bytes) -> Probe:
    """Compare an island's predicted host memory with that of its nodes."""

    def look(until: float) -> list[Row]:
        total = sum(needed.values())
        seen = f"{size(available)} {label}, and the island takes up to {size(total)} on its first node"
        return [probe.row("ok" if total <= available else "warn", seen)]

    probe = Probe("memory", "here", place, f"{LESS_MEMORY}, or ask for more memory", look)
    return probe


def site_fabric_probes(job: Job) -> list[Probe]:
    """Build the plug-in's probe for a login node, which does not see what an image or the setup lines provide."""
    if not _names_slingshot(job.site.nccl_ifname):
        return []
    return [_fabric_probe(job.nodes, deferred=bool(job.wanted.image or job.wanted.setup))]


def _node_fabric_probes(nodes: int) -> list[Probe]:
    slingshot = SLINGSHOT_DEVICES.exists() or _names_slingshot(os.environ.get("NCCL_SOCKET_IFNAME", ""))
    return [_fabric_probe(nodes, deferred=False)] if slingshot else []


def _find_plugin() -> Path | None:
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


def _fabric_probe(nodes: int, deferred: bool) -> Probe:
    """Look for the OFI plug-in, without which NCCL and RCCL fall back to TCP on Slingshot."""

    def look(until: float) -> list[Row]:
        if nodes == 1:
            return [probe.row("ok", "not needed on one node")]
        if deferred:
            seen = "not checked: each job looks for it, after slurm.setup and inside slurm.image"
            return [probe.row("ok", seen)]
        if plugin := _find_plugin():
            return [probe.row("ok", str(plugin))]
        return [probe.row("warn", "not found: collectives between nodes will use TCP, which is much slower")]

    probe = Probe("OFI plug-in", "here", "Slingshot", _INSTALL_PLUGIN, look)
    return probe
