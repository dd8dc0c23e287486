#!/usr/bin/env bash
# Install the package into .venv if needed, then run tests.
#   test.sh                 the default tier
#   test.sh --full          all tests
#   test.sh [--full] ARGS   one pytest run with ARGS, such as a folder; --full includes its slow tests
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

. scripts/venv.sh
install_package .installed-dev ".[dev]"

. scripts/test_env.sh
install_gc_hook .venv

pytest=(.venv/bin/python -m pytest)
if [ "${1:-}" = --full ]; then
    shift
else
    pytest+=(-m "not slow")
fi
if [ "$#" -gt 0 ]; then
    exec "${pytest[@]}" "$@"
fi

# The tests of one file share fixtures, so each file stays in one worker.
status=0
"${pytest[@]}" tests/unit tests/exhaustive -n 2 --dist loadfile || status=$?
"${pytest[@]}" tests/integration tests/slurm -n 2 --dist loadfile || status=$?
exit "$status"
