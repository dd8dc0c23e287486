#!/usr/bin/env bash
# Test the other supported versions, each in an environment of its own below .venv-versions. Needs .venv from test.sh.
#   test_versions.sh              all of them
#   test_versions.sh NAME         one of titan0.3, titan0.4 and python3.15
#   test_versions.sh NAME ARGS    one pytest run with ARGS in that environment
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/test_env.sh

# install NAME: make or update that environment.
install() {
    local venv=.venv-versions/$1 python=.venv/bin/python versions
    case "$1" in
    titan0.3) versions=("torchtitan==0.3.*" "torch==2.14.*") ;;
    titan0.4) versions=("torchtitan==0.4.*" "torch==2.16.*") ;;
    python3.15) python=3.15 versions=(-c constraints.txt) ;;
    *)
        echo "$0: there is no environment $1; give titan0.3, titan0.4 or python3.15" >&2
        exit 2
        ;;
    esac
    [ -x .venv/bin/uv ] || .venv/bin/python -m pip install -q uv
    [ -x "$venv/bin/python" ] || .venv/bin/uv venv -q --python "$python" "$venv"
    .venv/bin/uv pip install -q --python "$venv" "${versions[@]}" -e ".[dev]" pip
    install_gc_hook "$venv"
}

status=0
# run_tests VENV ARGS: add the outcome of one pytest run to $status.
run_tests() {
    "$1/bin/python" -m pytest -n "$DILOCO_TEST_WORKERS" --dist loadfile --no-loadscope-reorder "${@:2}" || status=$?
}

export DILOCO_PYTHON_03=$PWD/.venv-versions/titan0.3/bin/python
adapter=(
    tests/unit/{titan,compat,workflows/export,test_titan_entry.py,test_config_registry.py,observe/test_structured_logs.py}
    tests/integration/test_{smoke_hub,smoke_gloo,sync_ranks,gossip_runs,torchtitan_entry,wheel,z_loss,hf_islands,readme_plugin}.py
    tests/integration/accelerator/test_cuda_graphs.py
)

test_titan_03() {
    install titan0.3
    run_tests .venv-versions/titan0.3 --tiers quick,ci,slow "${adapter[@]}"
    run_tests .venv-versions/titan0.3 -m "titan03 or gpu"
    run_tests .venv tests/integration/test_versions.py
}

test_titan_04() {
    install titan0.3
    install titan0.4
    run_tests .venv-versions/titan0.4 --tiers quick,ci,slow "${adapter[@]}" tests/integration/test_versions.py
}

# It has no TorchFT, so the real run goes through the hub.
test_python_315() {
    install python3.15
    run_tests .venv-versions/python3.15 --tiers quick,ci tests/unit tests/integration/test_smoke_hub.py
}

case "$#:${1:-}" in
0:)
    test_titan_03
    test_titan_04
    test_python_315
    ;;
1:titan0.3) test_titan_03 ;;
1:titan0.4) test_titan_04 ;;
1:python3.15) test_python_315 ;;
1:-h | 1:--help) exec sed -n '2,/^set /s/^# //p' scripts/test_versions.sh ;;
*)
    install "$1"
    exec ".venv-versions/$1/bin/python" -m pytest "${@:2}"
    ;;
esac
exit "$status"
