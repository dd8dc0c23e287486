#!/usr/bin/env bash
# Test the newest PyTorch with TorchTitan 0.5 and earlier versions, in .venv-latest. Needs .venv from test.sh.
#   test_latest.sh          the adapter's tests of the quick and CI tiers on 0.5, and runs that span 0.5 and 0.3
#   test_latest.sh --full   the slow tests instead: the other methods, parallelisms, optimizers, models and
#                           installations. Then both sets on TorchTitan 0.4. Only 0.5 runs on the stub CUDA driver.
#   test_latest.sh ARGS     one pytest run with ARGS, on TorchTitan 0.5
# TORCH=2.15 selects another PyTorch. Since 0.5 needs 2.16, TorchTitan 0.4 then takes its place.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/test_env.sh

torch="${TORCH:-2.16}" newest=0.5
[ "$torch" != 2.15 ] || newest=0.4
[ -x .venv/bin/uv ] || .venv/bin/python -m pip install -q uv
[ -x .venv-latest/bin/python ] || .venv/bin/uv venv -q --python .venv/bin/python .venv-latest
overrides=("torchtitan==$newest.*" "torch==$torch.*")
if [ $newest = 0.5 ]; then
    # 0.5.0 pins versions of three packages that the index lacks. Once a plain pip install succeeds, drop these overrides
    # and make 0.5 the default in constraints.txt. It runs without attn-gym, but not with an older one.
    overrides+=('torch_remat==0.2.2' 'torch_checkpointing==0.1.1' 'attn-gym; sys_platform == "none"')
    .venv/bin/uv pip uninstall -q --python .venv-latest attn-gym
fi
printf '%s\n' "${overrides[@]}" > .venv-latest/overrides.txt
.venv/bin/uv pip install --python .venv-latest --override .venv-latest/overrides.txt --upgrade-package transformers -e ".[dev]" pip
install_gc_hook .venv-latest

# add_layer NAME REQUIREMENT: make an environment on top of that one, with another TorchTitan.
# Unlike uv, pip sees the packages below, and adds only what differs. TorchTitan 0.3 and 0.4 need an earlier transformers.
add_layer() {
    local layer=".venv-latest/$1"
    [ -x "$layer/bin/python" ] || .venv/bin/uv venv -q --python .venv/bin/python "$layer"
    echo "import site; site.addsitedir('$(site_packages .venv-latest)')" > "$(site_packages "$layer")/latest.pth"
    "$layer/bin/python" -m pip install -q --no-compile --no-warn-conflicts "$2" "$(grep ^transformers constraints.txt)"
}

# A layer may shadow a package with a version that lacks its pytest plug-in, so load only those that the tests use.
export PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 PYTEST_PLUGINS=xdist.plugin,pytest_timeout,_hypothesis_pytestplugin

status=0
graphs=tests/integration/accelerator/test_cuda_graphs.py
# run_files VENV TIERS FILE...
run_files() { "$1/bin/python" -m pytest --tiers "$2" -n "$DILOCO_TEST_WORKERS" --dist loadfile $graphs "${@:3}" || status=$?; }
# run_spanning VENV TIERS: these tests share no fixture, so any worker may take them.
run_spanning() { "$1/bin/python" -m pytest --tiers "$2" -n "$DILOCO_TEST_WORKERS" tests/integration/test_versions.py || status=$?; }

in_ci=(
    tests/integration/test_smoke_{hub,gloo}.py
    tests/unit/{test_titan_entry,observe/test_structured_logs}.py
    tests/unit/titan/{engine,test_{bases,chat,frozen,loss,shipped_functions}.py}
    tests/unit/compat/test_released_{runs,formats,formats_0_3,formats_0_4,formats_0_5}.py
)
in_full=(
    tests/integration/test_{sync_ranks,gossip_runs,torchtitan_entry,wheel,z_loss,hf_islands}.py
    tests/unit/titan/test_{other_models,muon,warm_start,titan_02,chat_encoding,model_record,hf_models}.py
    tests/unit/titan/checkpoint/test_initial_weights.py
    tests/unit/workflows/export/test_{export,round_trip}.py
)

case "${1:-}" in
"")
    add_layer titan03 "$(grep ^torchtitan== constraints.txt)"
    run_spanning .venv-latest ci
    run_files .venv-latest quick,ci "${in_ci[@]}"
    run_files .venv-latest/titan03 quick,ci tests/unit/compat/test_released_runs.py
    ;;
--full)
    add_layer titan03 "$(grep ^torchtitan== constraints.txt)"
    add_layer titan04 'torchtitan==0.4.*'
    run_spanning .venv-latest slow
    run_files .venv-latest quick,ci,slow "${in_full[@]}" tests/integration/cuda_stub
    run_spanning .venv-latest/titan04 ci,slow
    run_files .venv-latest/titan04 quick,ci,slow "${in_ci[@]}" "${in_full[@]}"
    run_files .venv-latest/titan03 quick,ci,slow \
        tests/integration/test_{smoke_gloo,z_loss}.py tests/unit/titan/test_{muon,warm_start}.py
    ;;
*) exec .venv-latest/bin/python -m pytest "$@" ;;
esac
exit "$status"
