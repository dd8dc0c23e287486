#!/usr/bin/env bash
# `torchtitan-diloco build-env`, without installing the package. Needs Python 3.6 or newer. See --help.
set -euo pipefail

# PYTHON is the interpreter to build for. Any other can run the program itself.
export PYTHON="${PYTHON:-python3}"
python3 -c "" 2>/dev/null && python=python3 || python="$PYTHON"
program="$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/../torchtitan_diloco/standalone/build_env.py"
[ -f "$program" ] || exec "$PYTHON" -m torchtitan_diloco build-env "$@" # this script was copied out of the checkout
exec "$python" "$program" "$@"
