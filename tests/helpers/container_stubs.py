"""Stand-ins for the container runtimes and for the trainer, which test_site_jobs.py installs as commands.

    python -m tests.helpers.container_stubs {apptainer,podman-hpc,srun,trainer} ARGUMENTS

A container is a mount namespace in which the folder ``$HOST_ROOT`` is empty except for the mounts. It starts in ``/``.
"""

import os
import sys
from itertools import pairwise
from pathlib import Path

ENTER = """set -e
mount --rbind "$HOST_ROOT" "$HIDDEN"; mount -t tmpfs none "$HOST_ROOT"
while [ "$1" != -- ]; do
    path=$1 source=$HIDDEN${1#"$HOST_ROOT"}; shift
    [[ $path == "$HOST_ROOT"/* ]] || continue
    [ ! -L "$source" ] || { target=$(readlink "$source"); source=$HIDDEN${target#"$HOST_ROOT"}; }
    if [ -d "$source" ]; then mkdir -p "$path"; else mkdir -p "${path%/*}"; touch "$path"; fi
    mount --bind "$source" "$path"
done
mount -o remount,bind,ro "$HOST_ROOT"
cd "$2"; echo 'a banner of the image'; IN_IMAGE=1 exec "${@:3}"
"""
IMAGE = "the-image"


def enter(mounts: list[str], workdir: str, command: list[str]) -> None:
    assert all(source == (target or source) for source, _, target in (m.partition(":") for m in mounts)), (
        mounts
    )
    paths = [mount.partition(":")[0] for mount in mounts]
    os.execvp("unshare", ["unshare", "-rm", "bash", "-c", ENTER, "enter", *paths, "--", workdir, *command])


def runtime(words: list[str]) -> None:
    """Apptainer and podman-hpc."""
    image = words.index(IMAGE)
    pairs = list(pairwise(words[:image]))
    mounts = [value for option, value in pairs if option in ("--bind", "--volume")]
    workdir = next((value for option, value in pairs if option in ("--pwd", "--workdir")), "/")
    enter(mounts, workdir, words[image + 1 :])


def srun(words: list[str]) -> None:
    """One task, with pyxis and the Container Engine, at a site that sets SBATCH_EXPORT=NONE."""
    first = next(i for i, word in enumerate(words) if not word.startswith("--"))
    options = {name: value for name, _, value in (word.partition("=") for word in words[:first])}
    assert options.get("--export") == "ALL"
    os.environ["SLURM_NODEID"] = "0"
    if IMAGE in (options.get("--container-image"), options.get("--environment")):
        mounts = options.get("--container-mounts", "").split(",")
        enter(mounts, options.get("--container-workdir", "/"), words[first:])
    os.execvp(words[first], words[first:])


def trainer(words: list[str]) -> None:
    """Read and write each path of the run, or the folder of ``selftest``, and finish."""
    from torchtitan_diloco.config.folders import island_folder
    from torchtitan_diloco.config.load import load_config, take_config_file
    from torchtitan_diloco.store.events import INCARNATION, Trace

    if "selftest" in words:
        folder = next(word for word in words if word.startswith("--output=")).partition("=")[2]
        Path(folder, "report.json").write_text("{}")
        return
    config = load_config(*take_config_file(words[words.index("--job.config_file") :])).config
    prepared, unprepared, megatron = config.data.sources
    inputs = [config.transport.token_file, config.transport.ca_file, f"{config.model.hf_assets_path}/file"]
    inputs += [f"{prepared.path}/file", unprepared.prepare_from.replace("*", "a"), f"{megatron.path}.bin"]
    assert [Path(file).read_text() for file in inputs] == ["content"] * len(inputs)
    for output in (config.checkpoint.folder, unprepared.path):
        Path(output).mkdir(exist_ok=True)
        Path(output, "written").touch()
    Trace(island_folder(config), 0, os.environ[INCARNATION]).state("done")


if __name__ == "__main__":
    {"srun": srun, "trainer": trainer}.get(sys.argv[1], runtime)(sys.argv[2:])
