"""Schema of a site profile. Every key has a default, so a new site sets only the values that differ."""

from dataclasses import dataclass, field
from typing import Literal

Network = Literal["mutual", "outbound", "proxy", "login", "closed"]


@dataclass(kw_only=True, slots=True)
class Queue:
    """Job limits of one partition and quality of service"""

    partition: str = ""
    """Partition name; "" = any."""
    qos: str = ""
    """QoS name; "" = none requested."""
    max_time: str = ""
    """Longest walltime, D-HH:MM:SS; "" = no limit known."""
    min_nodes: int = 1
    """Minimum nodes per job."""
    max_nodes: int | None = None
    """Maximum nodes per job; absent = no limit known."""


@dataclass(kw_only=True, slots=True)
class Folder:
    """A folder shared by all nodes"""

    path: str
    """Path, which may contain shell variables such as $SCRATCH."""
    holds: Literal["home", "work", "scratch"] = "work"
    """Purpose: programs, persistent data or temporary data."""
    purge_days: int | None = None
    """Age at which files are deleted; absent = no purge known."""
    quota_gb: int | None = None
    """Default quota of a project; absent = not known."""


@dataclass(kw_only=True, slots=True)
class Site:
    """A cluster's hardware, Slurm settings, network and storage"""

    title: str = ""
    """Display name, including the centre."""
    hosts: list[str] = field(default_factory=list)
    """Login node hostname patterns (`login*.example.org`), used to detect the site."""

    arch: Literal["x86_64", "aarch64"] = "x86_64"
    """CPU architecture of the compute nodes."""
    accelerator: Literal["cuda", "rocm", "none"] = "cuda"
    """GPU platform."""
    gpu: str = ""
    """Model and memory of a GPU."""
    gpus_per_node: int = 1
    """Visible GPUs per node, with one process each; an MI250X counts as two."""
    cpus_per_node: int = 1
    """CPU cores per node."""
    memory_gb: int | None = None
    """Host memory that a job can use on one node; absent = not known."""
    driver_cuda: str = ""
    """CUDA version of the compute nodes' driver, as `nvidia-smi` shows it, such as "12.2"; "" = not known."""
    fabric_gbit: int | None = None
    """Gbit/s that one node can send to other nodes, over all its adapters; absent = not known."""

    partition: str = ""
    """Partition used if the run sets none; "" = the site's default."""
    qos: str = ""
    """Quality of service used if the run sets none; "" = the site's default."""
    account_required: bool = False
    """Whether jobs are refused without --account."""
    account_suffix: str = ""
    """Suffix appended to the project name if GPU hours use a separate account."""
    gpu_directive: Literal["gres", "gpus-per-node", "none"] = "gpus-per-node"
    """sbatch option that requests GPUs."""
    cpus_per_task: int | None = None
    """CPUs for each node's single task; absent = not requested."""
    threads_per_core: int | None = None
    """Hardware threads per core; absent = not requested."""
    exclusive: bool = False
    """Whether to request whole nodes with --exclusive."""
    mem: str = ""
    """Memory to request per node; "" = the site's default."""
    constraint: str = ""
    """Features that nodes must have."""
    directives: list[str] = field(default_factory=list)
    """Extra sbatch options, each `--name=value`."""
    queues: list[Queue] = field(default_factory=list)
    """Limits, by partition and quality of service."""
    requeue: bool | None = None
    """Whether a job may requeue itself; absent = not known."""
    sbatch_from_compute: bool | None = None
    """Whether Slurm's commands work on compute nodes; absent = not known."""
    signal_margin_s: int = 300
    """Seconds before the time limit at which Slurm signals a job. They must cover the longest save, one step, and the minute
    by which Slurm may be late."""

    setup: list[str] = field(default_factory=list)
    """Shell lines before the launch, such as `module load ...`."""
    srun: list[str] = field(default_factory=list)
    """Extra srun options."""
    address_suffix: str = ""
    """Hostname suffix that selects a node's address on the high-speed network."""
    nccl_ifname: str = ""
    """Socket interfaces for NCCL or RCCL; "" = automatic."""
    nccl_ib_hca: str = ""
    """InfiniBand adapters for NCCL; "" = automatic."""
    gloo_ifname: str = ""
    """Interface for gloo within the island; "" = the interface that routes to the first node."""
    env: list[str] = field(default_factory=list)
    """Extra environment variables, each `NAME=value`."""
    node_local_dir: str = "/tmp"
    """Fast node-local storage for compiled kernels; may contain the job's environment variables."""

    container: Literal["none", "apptainer", "edf", "pyxis", "podman-hpc"] = "none"
    """Container runtime: Apptainer or Singularity, the Container Engine (EDF files), enroot with pyxis, or podman-hpc."""
    binds: list[str] = field(default_factory=list)
    """Folders to mount in containers besides `node_local_dir`; may contain the job's environment variables."""
    bind_gpu_libraries: bool = True
    """Whether Apptainer mounts the host's GPU libraries, with --nv or --rocm."""
    base_image: str = ""
    """The centre's image to build on, which has its network libraries; "" = use a virtual environment."""
    build_setup: list[str] = field(default_factory=list)
    """Shell commands that precede the install command, such as `module load ...`."""

    network: Network = "outbound"
    """External connectivity of compute nodes: "mutual" = to and from other sites' nodes; "outbound" = outbound only;
    "proxy" = HTTP through `proxy` only; "login" = through login nodes only; "closed" = none.
    """
    proxy: str = ""
    """HTTP proxy for compute nodes."""
    offline: bool = True
    """Whether to run Hugging Face and W&B in offline mode, which avoids minutes of connection timeouts."""
    ssh_port: int = 22
    """SSH port of the login nodes."""
    transfer_hosts: list[str] = field(default_factory=list)
    """Hosts for large copies, best first."""
    folders: list[Folder] = field(default_factory=list)
    """Shared storage locations."""
    login_cpu_minutes: int | None = None
    """CPU time after which processes on login nodes are killed; absent = no limit known."""
    notes: list[str] = field(default_factory=list)
    """Notes for users, one sentence each."""
    sources: list[str] = field(default_factory=list)
    """Where values come from, for the site's page."""

    def queues_of(self, partition: str, qos: str) -> list[Queue]:
        """Return the queues whose limits apply to a job with this partition and QoS."""
        return [each for each in self.queues if each.partition in ("", partition) and each.qos == qos]
