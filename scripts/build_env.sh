#!/usr/bin/env bash
# Build the Python environment for a cluster without internet access: download packages elsewhere, then install offline.
#
#     scripts/build_env.sh wheels FOLDER [PACKAGE...]   on a machine with internet and the cluster's processors
#     scripts/build_env.sh install FOLDER VENV          on the cluster, which needs no network for it
#     scripts/build_env.sh image FILE.sif [BASE]        or all in one Apptainer image, built with internet on such processors
#
# PYTHON selects the interpreter (default: python3); for `wheels` its version must match the cluster's. Wheels need glibc 2.28
# or newer. PACKAGEs are extra requirements, such as wandb. PyTorch comes from PyPI (CUDA); for other builds set, for example,
# PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/rocm7.1 (see https://pytorch.org). BASE is a base image with Python
# 3.11 or newer, such as the centre's image with its network libraries (docs/offline.md).
set -euo pipefail

usage() {
    sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}" >&2
    exit 2
}

repo="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
python="${PYTHON:-python3}"
[ "$#" -ge 2 ] || usage
case "$1" in
    wheels)
        folder="$2"
        shift 2
        # Build from a copy, so that leftover files do not end up in the next build.
        source="$(mktemp -d)"
        trap 'rm -rf "$source"' EXIT
        cp -rL "$repo"/{pyproject.toml,README.md,LICENSE,torchtitan_diloco} "$source"
        "$python" -m pip wheel --no-deps --wheel-dir "$folder" "$source"
        # Wheels for this machine's glibc may be too new for the cluster.
        arch="$(uname -m)" platforms=(--platform "manylinux2014_$(uname -m)")
        for minor in {17..28}; do platforms+=(--platform "manylinux_2_${minor}_$arch"); done
        "$python" -m pip download --only-binary :all: "${platforms[@]}" --dest "$folder" --find-links "$folder" \
            torchtitan_diloco "$@"
        echo "copy $folder to the cluster, and run there: scripts/build_env.sh install $folder VENV"
        ;;
    install)
        [ "$#" -eq 3 ] || usage
        "$python" -m venv "$3"
        "$3/bin/python" -m pip install --no-index --find-links "$2" torchtitan_diloco
        echo "installed; source $3/bin/activate, or name it in the run's file: slurm.python = \"$(cd "$3" && pwd)/bin/python\""
        ;;
    image)
        file="$(realpath "$2")"
        cd "$repo"
        apptainer build --build-arg "base=${3:-python:3.12}" --build-arg "index=${PIP_EXTRA_INDEX_URL:-}" \
            "$file" slurm/image.def
        ;;
    *) usage ;;
esac
