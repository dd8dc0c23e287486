#!/usr/bin/env bash
# Install the newest supported TorchTitan and PyTorch into .venv-latest, and test the adapter there. Needs .venv from test.sh.
#   test_latest.sh        the adapter's quick tests, and runs that span both versions
#   test_latest.sh ARGS   one pytest run with ARGS
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

[ -x .venv/bin/uv ] || .venv/bin/python -m pip install -q uv
[ -x .venv-latest/bin/python ] || .venv/bin/uv venv -q --python .venv/bin/python .venv-latest
printf '%s\n' 'torchtitan==0.4.*' 'torch==2.16.*' > .venv-latest/overrides.txt
.venv/bin/uv pip install -q --python .venv-latest --override .venv-latest/overrides.txt -e ".[dev]"

export OMP_NUM_THREADS="${OMP_NUM_THREADS:-1}" PYTHONHASHSEED="${PYTHONHASHSEED:-0}"
unset PYTHONDONTWRITEBYTECODE
[ "$#" -gt 0 ] || set -- -m "not slow" -n 2 --dist loadfile tests/integration/test_{versions,smoke_hub}.py \
    tests/unit/titan/{v04,test_chat.py,test_frozen.py} tests/unit/compat/test_released_{runs,formats}.py
exec .venv-latest/bin/python -m pytest "$@"
