"""The schema of site profiles, and how they are found and loaded.

Three files named NAME.toml are merged, with later ones taking precedence: the bundled file, the project's in `sites`
beside the run's file, and the user's in `~/.config/torchtitan-diloco/sites`.

Files contain keys of `Site`. Every key has a default, so a new site sets only the values that differ. Bundled files group
them by confidence and month: `[documented.2026-08]` by the site or vendor, `[seen.2026-08]` in public files of runs
there, or `[unsure.2026-08]`.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Literal

import tomli

from torchtitan_diloco.config.parsing.expansion import UnsupportedSyntax, double_quoted
from torchtitan_diloco.config.parsing.layers import Layer
from torchtitan_diloco.config.parsing.reader import Reader
from torchtitan_diloco.config.parsing.toml_text import Path as KeyPath
from torchtitan_diloco.config.parsing.toml_text import key_lines
from torchtitan_diloco.config.parsing.values import nearest_choice
from torchtitan_diloco.config.schema.fields import kinds
from torchtitan_diloco.config.validation.errors import CONTROL, DEFAULT, Problems
from torchtitan_diloco.errors import UserError, os_reason
from torchtitan_diloco.util.files import config_folder
from torchtitan_diloco.util.units import slurm_seconds

SHIPPED = Path(__file__).parent
CONFIDENCE = ("documented", "seen", "unsure")
_FREE_TEXT = ("setup", "notes", "title", "gpu")
_EXPANDED_IN_JOB = ("srun", "binds", "node_local_dir", "nccl_ifname", "nccl_ib_hca", "gloo_ifname", "proxy")
_MONTH = re.compile(r"\d{4}-(0[1-9]|1[0-2])")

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
    """CPU cores that a job can use on one node; absent = a job asks for as many as it needs, up to four per GPU."""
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
    """CPUs for each node's single task; absent = `cpus_per_node`, or the whole node with `exclusive`; 0 = not requested."""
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
    """Interface for Gloo, which carries the weights between an island's nodes; "" = chosen as NCCL chooses its own."""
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


@dataclass(frozen=True, slots=True)
class Origin:
    """The source of a value. ``confidence`` is one of `CONFIDENCE` or ""; ``checked`` is a month."""

    place: str
    confidence: str = ""
    checked: str = ""

    def __str__(self) -> str:
        return f"{self.place}, {self.confidence} {self.checked}" if self.confidence else self.place


@dataclass(frozen=True, slots=True)
class Profile:
    """A site with the origin of each of its values."""

    name: str
    site: Site
    origins: dict[str, Origin]

    def gives(self, key: str) -> bool:
        """Return whether one of the profile's files sets the key."""
        return self.origins[key].place != DEFAULT

    def sure(self, key: str) -> bool:
        """Return whether the value is reliable enough to reject a job."""
        return self.origins[key].confidence != "unsure"


def folders(near: Path | None = None) -> list[Path]:
    """Return the profile folders in increasing precedence. ``near`` is the run's file."""
    return [SHIPPED, *([near.parent / "sites"] if near else []), config_folder() / "sites"]


def site_names(near: Path | None = None) -> list[str]:
    return sorted({path.stem for folder in folders(near) for path in folder.glob("*.toml")})


def load_site(name: str, near: Path | None = None) -> Profile:
    """Load and merge a site's profile files. ``near`` is the run's file.

    Raises:
        UserError: The site has no profile, or a file is invalid.
    """
    known = site_names(near)
    if name not in known:
        meant = nearest_choice(name, known)
        hint = f'did you mean "{meant}"?' if meant else f"there are {', '.join(known)}"
        raise UserError(f'site "{name}": there is no profile {name}.toml in {_listed(near)}; {hint}')
    values: dict[str, Any] = {}
    origins = dict.fromkeys(kinds(Site), Origin(DEFAULT))
    for file in (folder / f"{name}.toml" for folder in folders(near)):
        if file.is_file():
            for key, value, origin in _read(file):
                values[key] = value
                origins[key] = origin
    return Profile(name, Site(**values), origins)


def site_here(host: str, near: Path | None = None) -> str | None:
    """Return the site whose host patterns match ``host``, or None."""
    for name in site_names(near):
        if any(fnmatch(host, pattern) for pattern in load_site(name, near).site.hosts):
            return name
    return None


def _listed(near: Path | None) -> str:
    return " or ".join(map(str, folders(near)))


def _read(file: Path) -> Iterator[tuple[str, Any, Origin]]:
    """Yield (key, value, origin) for each entry of a file. Raise ConfigError if the file is invalid."""
    shipped = file.parent == SHIPPED
    install_folder = SHIPPED.parents[2]
    problems = Problems(str(file.relative_to(install_folder) if shipped else file))
    try:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise UserError(f"{file}: cannot be read: {os_reason(error).lower()}") from None
    try:
        document = tomli.loads(text)
        lines = key_lines(text)
    except ValueError as error:
        problems.add_syntax_error(text, error)
        problems.raise_if_any()
    reader = Reader(problems, Layer(), lines)
    found: dict[str, tuple[Any, Origin]] = {}
    for path, confidence, checked, written in _tables(document, reader):
        for key, value in _values(written, path, reader).items():
            if key in found:
                reader.problem((*path, key), f"is given a second time, see {found[key][1].place}; remove one")
            found[key] = value, Origin(reader.place((*path, key)), confidence, checked)
    problems.raise_if_any()
    yield from ((key, value, origin) for key, (value, origin) in found.items())


def _tables(document: dict[str, Any], reader: Reader) -> Iterator[tuple[KeyPath, str, str, dict[str, Any]]]:
    """Yield (path, confidence, month, content) of each table that holds keys of a site."""
    yield (), "", "", {name: value for name, value in document.items() if name not in CONFIDENCE}
    for confidence in document.keys() & set(CONFIDENCE):
        months = document[confidence]
        if not isinstance(months, dict) or not all(
            _MONTH.fullmatch(month) and isinstance(written, dict) for month, written in months.items()
        ):
            reader.problem(
                (confidence,), f"must hold tables named after a month, such as [{confidence}.2026-08]"
            )
            continue
        for month, written in months.items():
            yield (confidence, month), confidence, month, written


def _values(written: dict[str, Any], path: KeyPath, reader: Reader) -> dict[str, Any]:
    """Validate and return a table's values, reporting problems to ``reader``."""
    tables = {name: kind.item.table for name, kind in kinds(Site).items() if kind.item and kind.item.table}
    plain = {name: value for name, value in written.items() if name not in tables}
    values = reader.fields(Site, plain, path) or {}
    for name in written.keys() & tables.keys():
        values[name] = reader.tables(tables[name], written[name], (*path, name))
    for i, queue in enumerate(values.get("queues", ())):
        if queue.max_time and slurm_seconds(queue.max_time) is None:
            reader.problem((*path, "queues", i, "max_time"), f'must be D-HH:MM:SS, got "{queue.max_time}"')
    for i, variable in enumerate(values.get("env", ())):
        if not re.fullmatch(r"[A-Za-z_]\w*=.*", variable):
            reader.problem((*path, "env", i), f'must be "NAME=value", got "{variable}"')
    cuda = values.get("driver_cuda", "")
    if not re.fullmatch(r"([0-9]{1,2}(\.[0-9]+)*)?", cuda):
        reader.problem((*path, "driver_cuda"), f'must be a CUDA version such as "12.2", got "{cuda}"')
    for name, least in {"fabric_gbit": 1, "cpus_per_node": 1, "cpus_per_task": 0}.items():
        if (number := values.get(name)) is not None and number < least:
            reader.problem((*path, name), f"must be at least {least}, got {number}")
    for name, value in values.items():
        for text in value if isinstance(value, list) else [value]:
            if isinstance(text, str) and (problem := _unsafe_in_script(name, text)):
                reader.problem((*path, name), problem)
    return values


def _unsafe_in_script(name: str, text: str) -> str:
    """Return why a value cannot go into a job script, or ""."""
    if name not in _FREE_TEXT and CONTROL.search(text):
        return f'must be one line without control characters, got "{text}"'
    if name in _EXPANDED_IN_JOB:
        try:
            double_quoted(text)
        except UnsupportedSyntax as error:
            return f'cannot expand "{text}": {error}; shell code belongs in setup'
    return ""
