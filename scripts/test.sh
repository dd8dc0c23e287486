#!/usr/bin/env bash
# Install the package into .venv if needed, then run tests. CONTRIBUTING.md describes the tiers.
#   test.sh                          the quick tier
#   test.sh ARGS                     the quick and CI tiers in one process, with pytest's ARGS, such as a folder
#   test.sh --ci [ARGS]              the tests that CI adds to the quick tier
#   test.sh --full [ARGS]            both, and the full tier; the tests that bound elapsed time run last, and alone
#   test.sh --release [ARGS]         the tests that a release adds; test_versions.sh has the other versions
#   test.sh --gpu [ARGS]             the scenarios for one GPU; they skip on a machine without one
#   test.sh --sweep [ARGS]           long sweeps over new seeds
# With --full or --release, --continue leaves out the tests that passed since the same command last ran without it.
# Among ARGS, --shard=I/N runs the I-th of N equal parts, and --store-durations updates tests/durations.json.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

refuse() {
    echo "$0: $1" >&2
    exit 2
}

mode="" continuing="" progress="" arguments=()
for word in "$@"; do
    case "$word" in
    --ci | --full | --release | --gpu | --sweep)
        [ -z "$mode" ] || refuse "$mode and $word exclude each other; give one of them"
        mode="$word"
        ;;
    -h | --help) exec sed -n '2,/^set /s/^# //p' scripts/test.sh ;;
    --continue) continuing=yes ;;
    *) arguments+=("$word") ;;
    esac
done
if [ -n "$continuing" ] && [ "$mode" != --full ] && [ "$mode" != --release ]; then
    refuse "--continue needs --full or --release; repeat the interrupted command and add --continue"
fi

. scripts/venv.sh
install_package .installed-dev ".[dev]"

. scripts/test_env.sh
install_gc_hook .venv

pytest=(.venv/bin/python -m pytest)
# The tests of one file share fixtures, so each file stays in one worker.
parallel=(-n "$DILOCO_TEST_WORKERS" --dist loadfile --no-loadscope-reorder)

NO_TESTS=5 # pytest's exit code
status=$NO_TESTS

# run_pytest ARGS: add the outcome of one pytest run to $status.
run_pytest() {
    local code=0
    "${pytest[@]}" "$@" || code=$?
    case "$code" in
    0) [ "$status" = 1 ] || status=0 ;;
    1) status=1 ;;
    "$NO_TESTS") ;;
    *) exit "$code" ;; # interrupted, or wrong arguments
    esac
}

# keep_progress: record the tests that pass, and with --continue leave out those that are recorded.
keep_progress() {
    # Each list of arguments has its own record, so rerunning one failed test does not erase that of the whole tier.
    progress=".pytest_cache/progress/$(printf '%s\n' "$mode" "${arguments[@]%/}" | sha256sum | cut -c -16)"
    if [ -z "$continuing" ]; then
        mkdir -p "${progress%/*}"
        : > "$progress"
    elif [ ! -e "$progress" ]; then
        refuse "this command has not run before; give the arguments of the interrupted one, or omit --continue"
    fi
    [ ! -s "$progress" ] || status=0
    trap 'case $? in 1 | 2 | 130) echo "$0: add --continue to this command to run the tests that have not passed" >&2 ;; esac' EXIT
    # As a word of its own, the file would count as a test path, and pytest would not find tests/conftest.py.
    pytest+=(--progress="$progress")
}

case "$mode" in
--full)
    keep_progress
    run_pytest --tiers quick,ci,slow "${parallel[@]}" "${arguments[@]}"
    echo "The tests that bound elapsed time, if any, now run alone."
    run_pytest "${arguments[@]}" --tiers timed -n 0
    ;;
--release)
    keep_progress
    run_pytest --tiers release "${parallel[@]}" "${arguments[@]}"
    ;;
--ci) run_pytest --tiers ci "${parallel[@]}" "${arguments[@]}" ;;
--gpu)
    DILOCO_TEST_NEEDS_GPU=1 run_pytest tests/integration/accelerator -m gpu -k on-gpu -n "$DILOCO_TEST_WORKERS" "${arguments[@]}"
    ;;
--sweep) DILOCO_SEED="${DILOCO_SEED:-random}" run_pytest --tiers sweep "${parallel[@]}" "${arguments[@]}" ;;
*) if [ "$#" = 0 ]; then run_pytest --tiers quick "${parallel[@]}"; else run_pytest --tiers quick,ci "$@"; fi ;;
esac
[ "$status" != 0 ] || [ -z "$progress" ] || echo "No test failed, and $(wc -l < "$progress") have passed."
[ "$status" != "$NO_TESTS" ] || echo "$0: no test was selected; the tests may need --full, --release or --sweep (see --help)" >&2
exit "$status"
