#!/usr/bin/env bash
# `torchtitan-diloco mirror`, without installing the package. Needs Python 3.6 or newer. See --help.
set -euo pipefail

python="${PYTHON:-python3}"
program="$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/../torchtitan_diloco/standalone/mirror.py"
[ -f "$program" ] || exec "$python" -m torchtitan_diloco mirror "$@" # this script was copied out of the checkout
exec "$python" "$program" "$@"
