"""Render a job script: the site's directives and settings, followed by the common part of ``slurm/island.sbatch``."""

import re
import shlex
import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from torchtitan_diloco import assets
from torchtitan_diloco.config.parsing.expansion import DUMP_FOLDER, as_written
from torchtitan_diloco.config.parsing.shell_words import double_quoted, required_variables
from torchtitan_diloco.config.parsing.times import seconds
from torchtitan_diloco.config.validation.errors import CONTROL
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.folders import folders_of
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.nodes import folder_of, left_out

TEMPLATE = Path(assets.__file__).parent / "slurm" / "island.sbatch"
"""Link to ``slurm/island.sbatch``, so that the installed package includes the script."""
LOG = (
    "# Open the log here: if Slurm could not open it, every job in the chain would fail in turn.",
    'exec >>"$folder/logs/$SLURM_JOB_ID.log" 2>&1 || exec >>~/"$SLURM_JOB_NAME-$SLURM_JOB_ID.log" 2>&1',
    "",
)
COMMON = "# ---- From here on the same in every job"


def common() -> str:
    """Return the part that all job scripts share."""
    text = TEMPLATE.read_text(encoding="utf-8")
    return text[text.index(COMMON) :]


def script_paths(job: Job) -> list[str]:
    """Return the path settings that must be expanded at submission. The job expands the others."""
    image_is_srun_option = job.site.container in ("edf", "pyxis")
    return [
        DUMP_FOLDER,
        "checkpoint.folder",
        "slurm.python",
        *([] if image_is_srun_option else ["slurm.image"]),
    ]


def script_of(job: Job, file: Path, overrides: Sequence[str], expanded: Collection[str] = ()) -> str:
    """Render the script. It embeds the run's file, so later edits do not affect pending jobs.

    Args:
        file: The run's TOML file, as given on the command line.
        overrides: Command-line settings, including the island's.
        expanded: `Resolved.expanded`.

    Raises:
        UserError: A comment or directive contains a control character, which cannot be quoted there.
    """
    if (
        DUMP_FOLDER in expanded
    ):  # the job's environment may differ, and the job name and logs depend on this folder
        overrides = [*overrides, f"--{DUMP_FOLDER}={as_written(job.config.job.dump_folder)}"]
    folder, checkpoints = folders_of(job.config)
    text = file.read_text(encoding="utf-8-sig")
    end = _unused(text)
    comments = [
        "#!/bin/bash",
        f"# Island {job.config.island.id} of {job.config.job.name} on {job.profile.name}, from {file}. By hand:",
        f"# mkdir -p {shlex.quote(f'{folder}/logs')} && sbatch THIS_FILE",
        *(f"#SBATCH {option}" for option in directives(job)),
    ]
    for line in filter(CONTROL.search, comments):
        raise UserError(
            f"the job script cannot hold the control character in {line!r}; rename the file or change the value"
        )
    checks = list(variable_checks(job))
    with_folders = [*launch(job), caches(job)]
    head = [
        *comments,
        "",
        f"island={job.config.island.id}",
        f"folder={shlex.quote(folder)}",
        f"checkpoints={shlex.quote(checkpoints)}",
        f"settings=({shlex.join(['--job.name', job.config.job.name, *overrides])})",
        f"ranks={job.ranks}",
        f"tries={job.wanted.tries}",
        f"requeue={'yes' if job.wanted.requeue else ''}",
        f"suffix={shlex.quote(job.site.address_suffix)}",
        *([] if checks else with_folders),
        f"keep_caches={'yes' if job.wanted.keep_compile_cache else ''}",
        "",
        *([] if any(option.startswith("--output=") for option in job.wanted.directives) else LOG),
        *job.site.setup,
        *(checks + with_folders if checks else []),  # the setup lines may define the folders' variables
        *(f"export {name}={value}" for name, value in environment(job)),
        *job.wanted.setup,
        "",
        "config=$folder/logs/$SLURM_JOB_ID.toml",
        f"cat >\"$config\" <<'{end}' || config=''",
        text.rstrip("\n"),
        end,
        # An empty $folder makes the script look up both folders in the environment that the trainer will have.
        *(["[ -z \"$config\" ] || folder=''"] if "checkpoint.folder" in expanded else []),
        "",
    ]
    return "\n".join(head) + "\n" + common()


def directives(job: Job) -> Iterator[str]:
    """Yield the sbatch options. If an option is repeated, the last one wins."""
    site = job.site
    yield f"--job-name={job.name}"
    yield "--output=/dev/null"
    for name, value in {
        "account": job.account, "partition": job.partition, "qos": job.qos, "constraint": site.constraint,
        "time": job.time,
    }.items():  # fmt: skip
        if value:
            yield f"--{name}={value}"
    yield f"--nodes={job.nodes}"
    yield "--ntasks-per-node=1"
    if site.cpus_per_task:
        yield f"--cpus-per-task={site.cpus_per_task}"
    if site.threads_per_core:
        yield f"--threads-per-core={site.threads_per_core}"
    if site.gpu_directive != "none" and site.accelerator != "none":
        yield (
            f"--gres=gpu:{site.gpus_per_node}"
            if site.gpu_directive == "gres"
            else f"--gpus-per-node={site.gpus_per_node}"
        )
    if site.mem:
        yield f"--mem={site.mem}"
    if site.exclusive:
        yield "--exclusive"
    if bad := left_out(folder_of(job.config)):
        yield f"--exclude={','.join(bad)}"
    whole_s = seconds(job.time) or 4 * site.signal_margin_s
    yield f"--signal=B:USR1@{min(site.signal_margin_s, whole_s // 4)}"  # capped, or a short job would drain at startup
    yield from ["--requeue"] if job.wanted.requeue else ["--no-requeue", "--dependency=singleton"]
    yield from site.directives
    yield from job.wanted.directives


def launch(job: Job) -> Iterator[str]:
    """Yield the script lines that select Python, the container command and srun options."""
    site, image = job.site, job.wanted.image
    srun, container = list(site.srun), ""
    # Mount the node-local folder for $caches and temporary files. Containers already have /tmp.
    folders = [*site.binds, *([site.node_local_dir] if site.node_local_dir != "/tmp" else [])]
    folders = [_with_home(folder) for folder in folders]
    if image and site.container == "apptainer":
        gpu = {"cuda": ["--nv"], "rocm": ["--rocm"], "none": []}[site.accelerator]
        options = [*gpu, *(f"--bind {_expanding(folder)}" for folder in folders), shlex.quote(image)]
        container = f'"$(type -P apptainer || type -P singularity)" exec {" ".join(options)}'
    elif image and site.container == "podman-hpc":
        mounts = "".join(f" --volume {_expanding(f'{folder}:{folder}')}" for folder in folders)
        container = (
            "podman-hpc run --rm --gpu --network host --ipc host --env-host "
            f'--volume "$PWD:$PWD" --workdir "$PWD"{mounts} {shlex.quote(image)}'
        )
    elif image and site.container == "edf":
        srun.append(f"--environment={as_written(image)}")
    elif image and site.container == "pyxis":
        srun += [f"--container-image={as_written(image)}", "--container-workdir=$PWD"]
        srun.append(f"--container-mounts={','.join(f'{folder}:{folder}' for folder in ['$PWD', *folders])}")
    python = job.wanted.python or ("python" if image else sys.executable)
    yield f"python={shlex.quote(python)}"
    yield f"container=({container})"
    yield f"srun=({' '.join(_expanding(option) for option in srun)})"


def caches(job: Job) -> str:
    """Return the line that names the folder of compiled kernels. They are many small files, so it is on the node."""
    return "caches=" + double_quoted(f"{_with_home(job.site.node_local_dir)}/diloco-$SLURM_JOB_ID")


def environment(job: Job) -> Iterator[tuple[str, str]]:
    """(name, value as the shell reads it) of all variables that the site needs."""
    site = job.site
    if site.nccl_ifname:
        yield "NCCL_SOCKET_IFNAME", _expanding(site.nccl_ifname)
    if site.nccl_ib_hca:
        yield "NCCL_IB_HCA", _expanding(site.nccl_ib_hca)
    if site.gloo_ifname:
        yield "GLOO_SOCKET_IFNAME", _expanding(site.gloo_ifname)
    for name, _, value in (variable.partition("=") for variable in site.env):
        yield name, shlex.quote(value)
    if site.proxy:
        yield "HTTP_PROXY", _expanding(site.proxy)
        yield "HTTPS_PROXY", _expanding(site.proxy)
    if site.offline:
        yield from dict.fromkeys(
            ("HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "TRANSFORMERS_OFFLINE"), "1"
        ).items()
        yield "WANDB_MODE", "offline"
    names = {"TRITON_CACHE_DIR": "triton", "TORCHINDUCTOR_CACHE_DIR": "inductor"}
    if site.accelerator == "rocm":
        names |= {"MIOPEN_USER_DB_PATH": "miopen", "MIOPEN_CUSTOM_CACHE_DIR": "miopen"}
    for name, folder in names.items():
        yield name, f'"$caches/{folder}"'


def variable_checks(job: Job) -> Iterator[str]:
    """Yield lines that set ``undefined`` to a profile key whose folder needs a missing variable."""
    binds = job.site.binds if job.wanted.image and job.site.container != "edf" else []
    for key, folder in [("node_local_dir", job.site.node_local_dir), *(("binds", each) for each in binds)]:
        if word := required_variables(folder):
            yield f"(: {word}) || undefined={key}"


def _expanding(option: str) -> str:
    """Quote a shell word so that the job's variables still expand."""
    return double_quoted(option) if "$" in option or "\\" in option else shlex.quote(option)


def _with_home(folder: str) -> str:
    """Replace a leading ``~``, which bash does not expand inside quotes."""
    return re.sub(r"^~(?=/|$)", "$HOME", folder)


def _unused(text: str) -> str:
    """Return a here-document delimiter that is not a line of ``text``."""
    end = "END_OF_TOML"
    while end in text.splitlines():
        end += "_"
    return end
