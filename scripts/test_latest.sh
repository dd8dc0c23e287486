#!/usr/bin/env bash
# Test the ends of the supported versions: TorchTitan 0.4 in .venv-latest, and the oldest PyTorch. Needs .venv from test.sh.
#   test_latest.sh          the adapter's tests of the quick and CI tiers, and runs that span both versions
#   test_latest.sh --full   the slow tests instead: the other methods, parallelisms, optimizers, models and installations
#   test_latest.sh ARGS     one pytest run with ARGS, on TorchTitan 0.4
# TORCH=2.15 selects another PyTorch for TorchTitan 0.4.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/test_env.sh

[ -x .venv/bin/uv ] || .venv/bin/python -m pip install -q uv
[ -x .venv-latest/bin/python ] || .venv/bin/uv venv -q --python .venv/bin/python .venv-latest
printf '%s\n' 'torchtitan==0.4.*' "torch==${TORCH:-2.16}.*" > .venv-latest/overrides.txt
.venv/bin/uv pip install -q --python .venv-latest --override .venv-latest/overrides.txt -e ".[dev]" pip

# An environment on top of .venv has the oldest PyTorch. The tests use no GPU, so it takes the CUDA libraries from .venv,
# except for one that the newest PyTorch no longer installs.
oldest=.venv-latest/oldest
[ -x $oldest/bin/python ] || .venv/bin/uv venv -q --python .venv/bin/python $oldest
.venv/bin/python -m pip --python $oldest/bin/python install -q --no-deps --no-compile torch==2.14.1 'nvidia-curand==10.4.0.*'
echo "import site; site.addsitedir('$(site_packages .venv)')" > "$(site_packages $oldest)/newest.pth"
export DILOCO_PYTHON_03="${DILOCO_PYTHON_03:-$PWD/$oldest/bin/python}"

install_gc_hook .venv-latest
pytest=(.venv-latest/bin/python -m pytest)

case "${1:-}" in
"")
    tiers=quick,ci spanning=ci
    on_04=(
        tests/integration/test_smoke_hub.py
        tests/unit/titan/{v04,test_{bases,chat,frozen,loss}.py}
        tests/unit/compat/test_released_{runs,formats,formats_0_3,formats_0_4}.py
    )
    on_oldest=(tests/integration/test_smoke_gloo.py tests/unit/compat/test_released_runs.py)
    ;;
--full)
    tiers=quick,ci,slow spanning=slow
    on_04=(
        tests/integration/test_{sync_ranks,gossip_runs,wheel,z_loss}.py
        tests/unit/titan/test_{other_models,muon,warm_start,chat_encoding,model_record}.py
        tests/unit/export/test_{export,round_trip}.py
    )
    on_oldest=(tests/integration/test_z_loss.py tests/unit/titan/test_{muon,warm_start}.py)
    ;;
*) exec "${pytest[@]}" "$@" ;;
esac

status=0
# These tests share no fixture, so both workers take them.
"${pytest[@]}" --tiers "$spanning" -n 2 tests/integration/test_versions.py || status=$?
"${pytest[@]}" --tiers "$tiers" -n 2 --dist loadfile "${on_04[@]}" || status=$?
$oldest/bin/python -m pytest --tiers "$tiers" -n 2 --dist loadfile "${on_oldest[@]}" || status=$?
exit "$status"
