"""Render the lines of a job script that start the site's container runtime, with the run's paths mounted."""

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from torchtitan_diloco.config.parsing.expansion import (
    DUMP_FOLDER,
    ISLAND_OUTPUTS,
    Malformed,
    as_written,
    island_paths,
    path_items,
)
from torchtitan_diloco.config.parsing.shell_words import double_quoted, expand
from torchtitan_diloco.net.account_tokens import FOLDER
from torchtitan_diloco.slurm.job import Job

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


class Mount(NamedTuple):
    """A path as a shell word. ``create`` marks a folder that the job writes to."""

    word: str
    create: bool = False


def shell_word(text: str) -> str:
    """Quote a shell word so that the job's variables still expand."""
    return double_quoted(text) if "$" in text or "\\" in text else shlex.quote(text)


def with_home(folder: str) -> str:
    """Replace a leading ``~``, which bash does not expand inside quotes."""
    return re.sub(r"^~(?=/|$)", "$HOME", folder)


def run_mounts(job: Job, written: Mapping[str, str]) -> Iterator[Mount]:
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
        text = re.sub(r"^~[^/]+", lambda user: as_written(_home_of(user[0])), with_home(text))
        is_corpus = key.startswith("data.sources") or key == "validation.dataset_path"
        if is_corpus and path not in created:  # it may be a pattern
            yield Mount(shell_word(_WILDCARD.sub("", text) or "."))
        elif path in created:
            yield Mount(f'"$(dirname -- {shell_word(text)})"', create=True)
        else:
            yield Mount(shell_word(text), create=key in (DUMP_FOLDER, "transport.dir", *ISLAND_OUTPUTS))


def site_binds(job: Job) -> Iterator[str]:
    """Yield the line that lists the site's own mounts in ``binds``, if the job has an image."""
    site = job.site
    # The node-local folder holds $caches and temporary files. Containers already have /tmp.
    folders = [*site.binds, *([site.node_local_dir] if site.node_local_dir != "/tmp" else [])]
    if job.wanted.image:
        yield f"binds=({' '.join(shell_word(with_home(folder)) for folder in folders)})"


_USE_RUNTIME = '[ "${container[0]:-}" != RUNTIME ] || container=("${runtime[@]}" "${container[@]:1}")'


def initial_container(job: Job) -> str:
    """Return the line that precedes the setup lines, which may replace ``container`` or append to it."""
    has_runtime = job.wanted.image and job.site.container in ("apptainer", "podman-hpc")
    return (
        "container=(RUNTIME) # replaced below by the command that enters the image"
        if has_runtime
        else "container=()"
    )


def container_lines(job: Job, mounts: Iterable[Mount]) -> Iterator[str]:
    """Yield the lines that set ``container`` or extend ``srun``. They follow all setup lines, which may load the runtime."""
    site, image = job.site, job.wanted.image
    if not image or site.container == "none":
        return
    yield ADD_MOUNT
    for word, create in dict.fromkeys([Mount('"$PWD"'), *mounts]):
        yield f"add_mount {word}{' create' * create}"
    if job.config.uses_account_token:  # a container may have no home folder, or a new one each time
        yield f"export {FOLDER}=${{{FOLDER}:-${{XDG_CONFIG_HOME:-$HOME/.config}}/torchtitan-diloco}}"
        yield f'add_mount "${FOLDER}"'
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
        chosen = shell_word(f"{option}={as_written(image)}")
        yield f'srun+=({chosen} --container-workdir="$PWD" --container-mounts="${{list#,}}")'


def _home_of(user: str) -> str:
    try:
        return expand(user)
    except ValueError:
        return user
