#!/usr/bin/env bash
# Install the package into .venv if needed, then run tests.
#   test.sh                 the default tier
#   test.sh --full          all tests
#   test.sh [--full] ARGS   one pytest run with ARGS, such as a folder; --full includes its slow tests
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

. scripts/venv.sh
install_package .installed-dev ".[dev]"

# One thread per process: the tests start several ranks on few cores.
export OMP_NUM_THREADS="${OMP_NUM_THREADS:-1}" PYTHONHASHSEED="${PYTHONHASHSEED:-0}"
# Without cached bytecode, each of the hundreds of processes would compile the package again.
unset PYTHONDONTWRITEBYTECODE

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
