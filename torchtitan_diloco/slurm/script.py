"""Render a job script: the site's directives and settings, followed by the common part of ``slurm/island.sbatch``.

If the job has an image, the script starts the site's container runtime with the run's paths mounted.
"""

import re
import shlex
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from torchtitan_diloco import assets
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.parsing.expansion import (
    DUMP_FOLDER,
    ISLAND_OUTPUTS,
    Malformed,
    as_written,
    double_quoted,
    expand,
    island_paths,
    path_items,
    required_variables,
)
from torchtitan_diloco.config.validation.errors import CONTROL
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.tokens import FOLDER_VARIABLE
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.queued_scripts import TAKE_NEWER
from torchtitan_diloco.slurm.restarts import excluded_nodes, faulty_nodes_folder
from torchtitan_diloco.util.units import slurm_seconds

TEMPLATE = Path(assets.__file__).parent / "slurm" / "island.sbatch"
"""Link to ``slurm/island.sbatch``, so that the installed package includes the script."""
LOG = (
    "# Open the log here: if Slurm could not open it, every job in the chain would fail in turn.",
    'exec >>"$folder/logs/$SLURM_JOB_ID.log" 2>&1 || exec >>~/"$SLURM_JOB_NAME-$SLURM_JOB_ID.log" 2>&1',
    "",
)
GAP_NICE = 100
"""Slurm lets a job into a gap only if it delays no job of a higher priority, so the chain's priority must be higher."""
COMMON = "# ---- From here on the same in every job"
EXCLUDE = re.compile(r"""(?<!\S)(?:--exclude?(?:=|\s+)|-x\s*)("[^"]*"|'[^']*'|\S+)""")
MODULE = re.compile(r"\b(module|ml)\s")
LOAD_MODULE_SYSTEM = (
    "type module >/dev/null 2>&1 || . /etc/profile # some sites define it only in login shells"
)

ADD_MOUNT = r"""# add_mount PATH [create]: mount a path of this host under its own name, and a link's target as well.
# A missing path may be in the image, or be the prefix of files.
mounts=()
add_mount() {
    local name=$1 path mounted
    [[ $name == /* ]] || name=$PWD/$name
    [ -z "${2:-}" ] || mkdir -p "$name"
    for path in "$name".*; do [[ -e $name || ! -e $path ]] || name=${name%/*}; done
    [ -e "$name" ] || return 0
    for path in "$(realpath "$name")" "$(realpath --no-symlinks "$name")"; do
        while [[ $path == *[,:]* ]]; do path=${path%/*}; done # these separate mounts, so take a parent
        for mounted in '' "${mounts[@]}" "${binds[@]}"; do [[ ${path:-/}/ != "${mounted:-/}"/* ]] || continue 2; done
        mounts+=("$path")
    done
}"""
"""The job decides what to mount, because only it knows the values of its variables and the files of its nodes."""

_NOT_LOCAL = re.compile(r"(bundled|hf):|\w+://")
_WILDCARD = re.compile(r"[^/}]*[*?\[][^}]*$")
"""A pattern's end, from its first name with a wildcard, outside any ``${...}``."""

_USE_RUNTIME = '[ "${container[0]:-}" != RUNTIME ] || container=("${runtime[@]}" "${container[@]:1}")'

_CONTINUATION = """\
# Slurm warns before the walltime ends. A requeued job keeps its number, so the chain goes on waiting for it.
continue_later() {
    local job=$SLURM_JOB_ID
    [ -z "${SLURM_ARRAY_JOB_ID:-}" ] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID # only this task
    warned=''
    ((${SLURM_RESTART_COUNT:-0} >= 10)) || scontrol requeue "$job"
}
warned=''
trap 'warned=1' USR1"""


class Mount(NamedTuple):
    """A path as a shell word. ``create`` marks a folder that the job writes to."""

    word: str
    create: bool = False


def common() -> str:
    """Return the part that all job scripts share."""
    text = TEMPLATE.read_text(encoding="utf-8")
    return text[text.index(COMMON) :]


def shell_function(name: str) -> str:
    """Return the definition of a function of the common part."""
    text = common()
    begin = text.index(f"\n{name}() {{\n") + 1
    return text[begin : text.index("\n}\n", begin) + 2]


def script_paths(job: Job) -> list[str]:
    """Return the path settings that must be expanded at submission. The job expands the others."""
    image_is_srun_option = job.site.container in ("edf", "pyxis")
    return [
        DUMP_FOLDER,
        "checkpoint.folder",
        "slurm.python",
        *([] if image_is_srun_option else ["slurm.image"]),
    ]


def script_of(
    job: Job,
    file: Path,
    overrides: Sequence[str],
    expanded: Collection[str] = (),
    written_paths: Mapping[str, str] | None = None,
) -> str:
    """Render the script of a training job. It embeds the run's file, so an edit reaches a job only through `slurm submit`.

    Args:
        file: The run's TOML file, as given on the command line.
        overrides: Command-line settings, including the island's.
        expanded, written_paths: Those of `Resolved`.

    Raises:
        UserError: As `head` does.
    """
    folder = str(island_folder(job.config))
    comments = [
        f"# Island {job.config.island.id} of {job.config.job.name} on {job.profile.name}, from {file}. By hand:",
        f"# mkdir -p {shlex.quote(f'{folder}/logs')} && sbatch THIS_FILE",
        *(f"#SBATCH {option}" for option in directives(job)),
    ]
    settings = [
        *_island_lines(job, overrides, expanded),
        f"ranks={job.ranks}",
        f"tries={job.wanted.tries}",
        f"requeue={'yes' if job.requeues else ''}",
        f"suffix={shlex.quote(job.site.address_suffix)}",
        f"keep_caches={'yes' if job.wanted.keep_compile_cache else ''}",
        *_backfill(job),
        "",
        *TAKE_NEWER,
        *([] if any(option.startswith("--output=") for option in job.wanted.directives) else LOG),
    ]
    lines = [*head(job, comments, settings, _run_mounts(job, written_paths or {})), *_file_lines(file)]
    return "\n".join(lines) + "\n" + common()


def preparation_script(
    job: Job,
    file: Path,
    overrides: Sequence[str],
    expanded: Collection[str],
    written_paths: Mapping[str, str],
    options: Sequence[str],
) -> str:
    """Render a job with these sbatch ``options`` that runs `data prepare`. See `script_of` for the other arguments."""
    comments = [f"#SBATCH {option}" for option in options]
    lines = [
        *head(job, comments, _island_lines(job, overrides, expanded), _run_mounts(job, written_paths)),
        *_file_lines(file),
        '[ -z "${undefined:-}" ] || exit 2',
        shell_function("exec_step"),
        shell_function("exec_python"),
        shell_function("wait_for"),
        _CONTINUATION,
        'exec_python -m torchtitan_diloco data prepare "$config" --island "$island" "${settings[@]}" &',
        'wait_for "$!" continue_later',
    ]
    return "\n".join(lines) + "\n"


def _island_lines(job: Job, overrides: Sequence[str], expanded: Collection[str]) -> list[str]:
    # The job's environment may differ, and the job name and logs depend on this folder.
    if DUMP_FOLDER in expanded:
        overrides = [*overrides, f"--{DUMP_FOLDER}={as_written(job.config.job.dump_folder)}"]
    return [
        f"island={job.config.island.id}",
        f"folder={shlex.quote(str(island_folder(job.config)))}",
        f"settings=({shlex.join(['--job.name', job.config.job.name, *overrides])})",
    ]


def _file_lines(file: Path) -> list[str]:
    """Return the lines with which a job writes its own copy of the run's file, and sets ``config`` to it."""
    text = file.read_text(encoding="utf-8-sig")
    end = _unused(text)
    return [
        "",
        "config=$folder/logs/$SLURM_JOB_ID.toml",
        '(umask 077; : >>"$config") 2>/dev/null # slurm.setup can hold secrets',
        f"cat >\"$config\" <<'{end}' || config=''",
        text.rstrip("\n"),
        end,
        "",
    ]


def _backfill(job: Job) -> Iterator[str]:
    """Yield the lines that tell the gap job the times that it has asked for, because Slurm keeps only what it has granted."""
    if job.time_min:
        yield f"backfill_s='{slurm_seconds(job.time)} {slurm_seconds(job.time_min)}'"
        yield f"backfill_time={shlex.quote(f'TimeLimit={job.time}')}"
    elif job.wanted.backfill:
        yield "uses_gaps=yes"


def head(job: Job, comments: Sequence[str], settings: Sequence[str], mounts: Iterable[Mount]) -> list[str]:
    """Render the first lines of a training or ``selftest`` job, which prepare everything that ``exec_step`` needs.

    Args:
        comments: Comment and #SBATCH lines.
        settings: Lines that precede the site's setup.
        mounts: Paths that a container must see.

    Raises:
        UserError: A comment or directive contains a control character, which cannot be quoted there.
    """
    for line in filter(CONTROL.search, comments):
        raise UserError(
            f"the job script cannot hold the control character in {line!r}; rename the file or change the value"
        )
    uses_modules = any(MODULE.search(line) for line in (*job.site.setup, *job.wanted.setup))
    return [
        "#!/bin/bash",
        *comments,
        "",
        *settings,
        *([LOAD_MODULE_SYSTEM] if uses_modules else []),
        *job.site.setup,
        *_variable_checks(job),  # the setup lines may define the folders' variables
        *_overridable(job),
        _cache_line(job),
        *(f"export {name}={value}" for name, value in _environment(job)),
        *job.wanted.setup,
        *_container_lines(job, mounts),
    ]


def directives(job: Job) -> Iterator[str]:
    """Yield the sbatch options. If an option is repeated, the last one wins."""
    site = job.site
    yield f"--job-name={job.name}"
    yield "--output=/dev/null"
    for name, value in {
        "account": job.account, "partition": job.partition, "qos": job.qos, "constraint": site.constraint,
        "time": job.time, "time-min": job.time_min,
    }.items():  # fmt: skip
        if value:
            yield f"--{name}={value}"
    yield f"--nodes={job.node_range}"
    # With this option, Slurm 22.05 grants only the least of a range. One task is the default.
    if "-" not in job.node_range:
        yield "--ntasks-per-node=1"
    if len(job.node_counts) > 1:
        yield "--no-kill"  # keep the allocation when a node fails
    if job.cpus_per_task:
        yield f"--cpus-per-task={job.cpus_per_task}"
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
    whole_s = slurm_seconds(job.time_min or job.time) or 4 * site.signal_margin_s
    yield f"--signal=B:USR1@{min(site.signal_margin_s, whole_s // 4)}"  # capped, or a short job would drain at startup
    yield from ["--requeue"] if job.requeues else ["--no-requeue", "--dependency=singleton"]
    if job.time_min:
        yield f"--nice={GAP_NICE}"
    yield from site.directives
    yield from job.wanted.directives
    yield from _exclusions(job)


def _exclusions(job: Job) -> Iterator[str]:
    """Yield one ``--exclude`` for the faulty nodes and the lists of all directives, since sbatch keeps only the last."""
    options = (*job.site.directives, *job.wanted.directives)
    lists = [found.strip("'\"") for option in options for found in EXCLUDE.findall(option)]
    faulty = excluded_nodes(faulty_nodes_folder(job.config))
    if faulty or len(lists) > 1:
        nodes = [*(node for given in lists for node in _nodes_in(given)), *faulty]
        yield f"--exclude={','.join(dict.fromkeys(filter(None, nodes)))}"


def _nodes_in(given: str) -> list[str]:
    """Split the value of ``--exclude``. As for sbatch, a value with a slash names a file. Raises UserError."""
    if "/" not in given:
        return given.split()
    try:
        return re.sub(r"#.*", "", Path(given).read_text(errors="replace")).split()
    except OSError as error:
        raise UserError(
            f"slurm.directives: --exclude names the file {given}, which cannot be read ({error.strerror}); correct "
            "the path, or list the nodes themselves"
        ) from None


def _overridable(job: Job) -> Iterator[str]:
    """Yield the assignments that ``slurm.setup`` may change."""
    python = job.wanted.python or ("python" if job.wanted.image else sys.executable)
    yield f"python={shlex.quote(python)}"
    yield _initial_container(job)
    yield f"srun=({' '.join(map(_shell_word, job.site.srun))})"
    yield from _site_binds(job)


def _cache_line(job: Job) -> str:
    """Return the line that names the folder of compiled kernels. They are many small files, so it is on the node."""
    return "caches=" + double_quoted(f"{_with_home(job.site.node_local_dir)}/diloco-$SLURM_JOB_ID")


def _environment(job: Job) -> Iterator[tuple[str, str]]:
    """Yield (name, value as the shell reads it) of all variables that the site needs."""
    site = job.site
    if site.nccl_ifname:
        yield "NCCL_SOCKET_IFNAME", _shell_word(site.nccl_ifname)
    if site.nccl_ib_hca:
        yield "NCCL_IB_HCA", _shell_word(site.nccl_ib_hca)
    if site.gloo_ifname:
        yield "GLOO_SOCKET_IFNAME", _shell_word(site.gloo_ifname)
    for name, _, value in (variable.partition("=") for variable in site.env):
        yield name, shlex.quote(value)
    if site.proxy:
        yield "HTTP_PROXY", _shell_word(site.proxy)
        yield "HTTPS_PROXY", _shell_word(site.proxy)
    if site.offline:
        for name in ("HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "TRANSFORMERS_OFFLINE"):
            yield name, "1"
        yield "WANDB_MODE", "offline"
    names = {"TRITON_CACHE_DIR": "triton", "TORCHINDUCTOR_CACHE_DIR": "inductor"}
    if site.accelerator == "rocm":
        names |= {"MIOPEN_USER_DB_PATH": "miopen", "MIOPEN_CUSTOM_CACHE_DIR": "miopen"}
    for name, folder in names.items():
        yield name, f'"$caches/{folder}"'


def _variable_checks(job: Job) -> Iterator[str]:
    """Yield lines that set ``undefined`` to a profile key whose folder needs a missing variable."""
    binds = job.site.binds if job.wanted.image else []
    for key, folder in [("node_local_dir", job.site.node_local_dir), *(("binds", each) for each in binds)]:
        if word := required_variables(folder):
            yield f"(: {word}) || undefined={key}"


def _unused(text: str) -> str:
    """Return a here-document delimiter that is not a line of ``text``."""
    end = "END_OF_TOML"
    while end in text.splitlines():
        end += "_"
    return end


def _run_mounts(job: Job, written: Mapping[str, str]) -> Iterator[Mount]:
    """Yield the paths that the island reads and writes. ``written`` is `Resolved.written_paths`."""
    config = job.config
    # The job creates these in their parent folders.
    created = {config.job.save_config_file, *(each.path for each in config.data.sources if each.prepare_from)}
    for key, path in path_items(config, [*island_paths(config), "model.hf_config"]):
        is_in_island_folder = key in ISLAND_OUTPUTS and not path.startswith(("/", "$"))
        if not path or is_in_island_folder or _NOT_LOCAL.match(path) or isinstance(path, Malformed):
            continue
        # The job expands its paths again, except for the dump folder.
        text = as_written(path) if key == DUMP_FOLDER else written.get(path, as_written(path))
        text = re.sub(r"^~[^/]+", lambda user: as_written(_home_of(user[0])), _with_home(text))
        is_corpus = key.startswith("data.sources") or key == "validation.dataset_path"
        if is_corpus and path not in created:  # it may be a pattern
            yield Mount(_shell_word(_WILDCARD.sub("", text) or "."))
        elif path in created:
            yield Mount(f'"$(dirname -- {_shell_word(text)})"', create=True)
        else:
            yield Mount(_shell_word(text), create=key in (DUMP_FOLDER, "transport.dir", *ISLAND_OUTPUTS))


def _site_binds(job: Job) -> Iterator[str]:
    """Yield the line that lists the site's own mounts in ``binds``, if the job has an image."""
    site = job.site
    # The node-local folder holds $caches and temporary files. Containers already have /tmp.
    folders = [*site.binds, *([site.node_local_dir] if site.node_local_dir != "/tmp" else [])]
    if job.wanted.image:
        yield f"binds=({' '.join(_shell_word(_with_home(folder)) for folder in folders)})"


def _initial_container(job: Job) -> str:
    """Return the line that precedes the setup lines, which may replace ``container`` or append to it."""
    has_runtime = job.wanted.image and job.site.container in ("apptainer", "podman-hpc")
    if has_runtime:
        return "container=(RUNTIME) # replaced below by the command that enters the image"
    return "container=()"


def _container_lines(job: Job, mounts: Iterable[Mount]) -> Iterator[str]:
    """Yield the lines that set ``container`` or extend ``srun``. They follow all setup lines, which may load the runtime."""
    site = job.site
    image = job.wanted.image
    if not image or site.container == "none":
        return
    yield ADD_MOUNT
    for word, create in dict.fromkeys([Mount('"$PWD"'), *mounts]):
        yield f"add_mount {word}{' create' * create}"
    if job.config.uses_account_token:  # a container may have no home folder, or a new one each time
        yield f"export {FOLDER_VARIABLE}=${{{FOLDER_VARIABLE}:-${{XDG_CONFIG_HOME:-$HOME/.config}}/torchtitan-diloco}}"
        yield f'add_mount "${FOLDER_VARIABLE}"'
    each = 'for path in "${binds[@]}" "${mounts[@]}"; do'
    if site.container == "apptainer":
        gpu = {"cuda": " --nv", "rocm": " --rocm", "none": ""}[site.accelerator]
        gpu = gpu if site.bind_gpu_libraries else ""
        yield f'runtime=("$(type -P apptainer || type -P singularity || echo apptainer)" exec{gpu})'
        yield f'{each} runtime+=(--bind "$path"); done'
        yield f'runtime+=(--pwd "$PWD" {shlex.quote(image)})'
        yield _USE_RUNTIME
    elif site.container == "podman-hpc":
        yield "runtime=(podman-hpc run --rm --gpu --network host --ipc host --env-host)"
        yield f'{each} runtime+=(--volume "$path:$path"); done'
        yield f'runtime+=(--workdir "$PWD" {shlex.quote(image)})'
        yield _USE_RUNTIME
    else:  # CSCS's Container Engine extends pyxis, and adds these mounts to those of the EDF
        option = "--environment" if site.container == "edf" else "--container-image"
        yield f"""list=''; {each} list+=,$path:$path; done"""
        chosen = _shell_word(f"{option}={as_written(image)}")
        yield f'srun+=({chosen} --container-workdir="$PWD" --container-mounts="${{list#,}}")'


def _home_of(user: str) -> str:
    try:
        return expand(user)
    except ValueError:
        return user


def _shell_word(text: str) -> str:
    """Quote a shell word so that the job's variables still expand."""
    return double_quoted(text) if "$" in text or "\\" in text else shlex.quote(text)


def _with_home(folder: str) -> str:
    """Replace a leading ``~``, which bash does not expand inside quotes."""
    return re.sub(r"^~(?=/|$)", "$HOME", folder)
