# shellcheck shell=bash
# Sourced by the other scripts: functions that make or reuse .venv in the working directory and install the package.

# executable_of COMMAND: print the path of that Python if it is new enough.
executable_of() { "$1" -c 'import sys; sys.version_info >= (3, 13) or sys.exit(1); print(sys.executable)' 2>/dev/null; }

# The Lighthouse needs TorchFT, which has no wheel for a Python after 3.13. Any later Python can train through the hub.
# In the checkout, pyenv would offer only the version in .python-version, so the search happens outside it.
find_python() {
    if [ -n "${PYTHON:-}" ]; then
        executable_of "$PYTHON"
        return
    fi
    (cd / && executable_of python3.13) && return
    if command -v micromamba >/dev/null && micromamba create -q -y -p "$PWD/.venv/python" -c conda-forge python=3.13 >&2; then
        executable_of .venv/python/bin/python3.13
        return
    fi
    (cd / && { executable_of python3 || executable_of python3.15 || executable_of python3.14; })
}

make_venv() {
    local python
    python="$(find_python)" || {
        echo "$0: needs Python 3.13 or later, and ${PYTHON:-python3} is missing or older; install one, or set PYTHON to it" >&2
        exit 2
    }
    "$python" -m venv .venv
}

has_torchft() { .venv/bin/python -c 'import importlib.util, sys; sys.exit(not importlib.util.find_spec("torchft"))'; }

has_installed() { compgen -G ".venv/lib/*/site-packages/$1.dist-info" >/dev/null; }

# Print the requirement on TorchTitan for the PyTorch in .venv. Left to itself, pip may take the newest, which needs PyTorch 2.16.
torchtitan_beside_torch() {
    local series
    for series in 0.3 0.4 0.5; do
        if has_installed "torchtitan-$series.*"; then
            echo "torchtitan==$series.*"
            return
        fi
    done
    if has_installed 'torch-2.1[45].*'; then echo 'torchtitan==0.3.*'; else echo torchtitan; fi
}

# install_package STAMP PACKAGE [SUPERSET_STAMP]: pip install -e PACKAGE, unless it or a superset is already installed for
# this pyproject.toml. Stamps are files in .venv that contain the hash of pyproject.toml.
install_package() {
    local fingerprint
    [ -x .venv/bin/python ] || make_venv
    fingerprint="$(sha256sum < pyproject.toml)"
    local stamp
    for stamp in "$1" "${3:-$1}"; do
        if [ "$(cat ".venv/$stamp" 2>/dev/null)" = "$fingerprint" ]; then
            return
        fi
    done
    echo "Installing the package into .venv. PyTorch alone is several GB, so the first time takes minutes."
    # A new environment gets the tested versions. One that has PyTorch keeps it, since it may be the build for your GPUs.
    local versions=(-c constraints.txt)
    ! has_installed 'torch-*' || versions=("$(torchtitan_beside_torch)")
    .venv/bin/python -m pip install -e "$2" "${versions[@]}"
    write_stamp "$1"
}

write_stamp() { sha256sum < pyproject.toml > ".venv/$1"; }
