#!/usr/bin/env bash
# `torchtitan-diloco forward`, without installing the package. Needs Python 3.6 or newer. See --help.
set -euo pipefail

python="${PYTHON:-python3}"
program="$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/../torchtitan_diloco/standalone/forward.py"
[ -f "$program" ] || exec "$python" -m torchtitan_diloco forward "$@" # this script was copied out of the checkout
exec "$python" "$program" "$@"
