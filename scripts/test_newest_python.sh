#!/usr/bin/env bash
# Test on Python 3.15, which has the hub but no TorchFT. Needs .venv from test.sh.
#   test_newest_python.sh         a run through a hub, the data, the stored formats, and the version checks
#   test_newest_python.sh ARGS    one pytest run with ARGS
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/test_env.sh

version=3.15
venv=.venv-latest/python$version
[ -x .venv/bin/uv ] || .venv/bin/python -m pip install -q uv
[ -x $venv/bin/python ] || .venv/bin/uv venv -q --python $version $venv
.venv/bin/uv pip install -q --python $venv -c constraints.txt -e ".[dev]"
install_gc_hook $venv

[ "$#" -gt 0 ] || set -- -n "$DILOCO_TEST_WORKERS" --dist loadfile \
    tests/integration/test_smoke_hub.py \
    tests/unit/data/test_{encoding,light_tokenizer,loader,prepare}.py \
    tests/unit/compat/test_released_formats.py \
    tests/unit/test_installation.py
exec $venv/bin/python -m pytest --tiers quick,ci "$@"
