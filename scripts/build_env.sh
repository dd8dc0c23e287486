#!/usr/bin/env bash
# Build the Python environment for a cluster without internet access: download packages elsewhere, then install offline.
#
#     scripts/build_env.sh wheels FOLDER [PACKAGE...]   on a machine with internet and the cluster's processors
#     scripts/build_env.sh install FOLDER VENV          on the cluster, which needs no network for it
#     scripts/build_env.sh image FILE.sif [BASE]        or all in one Apptainer image, built with internet on such processors
#     scripts/build_env.sh here                         or into PYTHON's own environment, as in the recipe of an image
#
# PYTHON selects the interpreter (default: python3); for `wheels` its version must match the cluster's. Wheels need glibc 2.28
# or newer. PACKAGEs are extra requirements, such as wandb. PyTorch's default build is for CUDA 13; for ROCm or CUDA 12 set, for
# example, TORCH_INDEX_URL=https://download.pytorch.org/whl/rocm7.2 (see https://pytorch.org). BASE is a base image with Python
# 3.11 or newer, such as the centre's image with its network libraries (docs/offline.md).
set -euo pipefail

usage() {
    sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}" >&2
    exit 2
}

repo="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
python="${PYTHON:-python3}"
[[ $# -ge 2 || $* == here ]] || usage

fail() {
    echo "error: $*" >&2
    exit 2
}

# pip takes the newest version of all indexes, so PyTorch's index cannot be just an extra one.
build_name='/(cu[0-9]+|rocm[0-9.]+|xpu|cpu)/*$'
index="${TORCH_INDEX_URL:-}"
for url in ${PIP_EXTRA_INDEX_URL:-}; do [[ -n $index || ! $url =~ $build_name ]] || index="$url"; done
pinned=()

# pin_torch FOLDER [OPTION...]: download PyTorch from $index alone, and set `pinned` to the arguments that make pip keep it.
pin_torch() {
    local wanted version wheels
    [ -n "$index" ] || return 0
    wanted="$(sed -n 's/^ *"\(torch[<>=].*\)",$/\1/p' "$repo/pyproject.toml")"
    env -u PIP_EXTRA_INDEX_URL -u PIP_FIND_LINKS "$python" -m pip download --no-deps --only-binary :all: "${@:2}" \
        --index-url "$index" --dest "$1" "$wanted" ||
        fail "cannot get $wanted from $index; set TORCH_INDEX_URL to an index that has it for this Python"
    require_one_torch "$1"
    wheels=("$1"/torch-*.whl)
    IFS=- read -r _ version _ <<<"${wheels[0]##*/}"
    if [[ $index =~ $build_name && $version != *"+${BASH_REMATCH[1]}"* ]]; then
        fail "pip took torch $version, which is not the build of $index; remove other indexes from pip's configuration"
    fi
    pinned=(--extra-index-url "$index" --find-links "$1" "torch==$version")
}

require_one_torch() {
    local wheels=("$1"/torch-*.whl)
    [ "${#wheels[@]}" -eq 1 ] || fail "$1 has several builds of PyTorch (${wheels[*]##*/}); use an empty folder"
}

# Print the GPU platform of the installed PyTorch, if any.
torch_platform() {
    "$python" -c 'from torch.version import cuda, hip
print("ROCm" if hip else "CUDA " + cuda.split(".")[0] if cuda else "")' 2>/dev/null || true
}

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
        pin_torch "$folder" "${platforms[@]}"
        "$python" -m pip download --only-binary :all: "${platforms[@]}" --dest "$folder" --find-links "$folder" \
            "${pinned[@]}" torchtitan_diloco "$@"
        require_one_torch "$folder"
        echo "copy $folder to the cluster, and run there: scripts/build_env.sh install $folder VENV"
        ;;
    install)
        [ "$#" -eq 3 ] || usage
        require_one_torch "$2"
        "$python" -m venv "$3"
        "$3/bin/python" -m pip install --no-index --find-links "$2" torchtitan_diloco
        echo "installed; source $3/bin/activate, or name it in the run's file: slurm.python = \"$(cd "$3" && pwd)/bin/python\""
        ;;
    image)
        file="$(realpath "$2")"
        cd "$repo"
        apptainer build --build-arg "base=${3:-python:3.12}" --build-arg "index=${PIP_EXTRA_INDEX_URL:-}" \
            --build-arg "torch_index=$index" "$file" slurm/image.def
        ;;
    here)
        download="$(mktemp -d)" before="$(torch_platform)"
        trap 'rm -rf "$download"' EXIT
        pin_torch "$download"
        "$python" -m pip install "${pinned[@]}" "$repo"
        [[ -n $index || -z $before || $before == "$(torch_platform)" ]] ||
            fail "pip has replaced PyTorch for $before with its default build; set TORCH_INDEX_URL to the index for your GPUs"
        ;;
    *) usage ;;
esac
