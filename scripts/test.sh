#!/usr/bin/env bash
# Install the package into .venv if needed, then run tests. CONTRIBUTING.md describes the tiers.
#   test.sh                          the quick tier
#   test.sh ARGS                     the quick and CI tiers in one process, with pytest's ARGS, such as a folder
#   test.sh --ci [ARGS]              the tests that CI adds to the quick tier
#   test.sh --full [ARGS]            all tiers; the tests that bound elapsed time run last, and alone
#   test.sh --sweep [ARGS]           long sweeps over new seeds
# With --full, --continue leaves out the tests that passed since the same command last ran without it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

mode="" continuing="" arguments=()
for word in "$@"; do
    case "$word" in
    --ci | --full | --sweep)
        [ -z "$mode" ] || { echo "$0: $mode and $word exclude each other; give one of them" >&2 && exit 2; }
        mode="$word"
        ;;
    --continue) continuing=yes ;;
    *) arguments+=("$word") ;;
    esac
done
if [ -n "$continuing" ] && [ "$mode" != --full ]; then
    echo "$0: --continue needs --full; repeat the interrupted command and add --continue" >&2
    exit 2
fi

. scripts/venv.sh
install_package .installed-dev ".[dev]"

. scripts/test_env.sh
install_gc_hook .venv

pytest=(.venv/bin/python -m pytest)
# The tests of one file share fixtures, so each file stays in one worker.
parallel=(-n 2 --dist loadfile --no-loadscope-reorder)

case "$mode" in
"")
    [ "$#" -gt 0 ] || exec "${pytest[@]}" --tiers quick "${parallel[@]}"
    exec "${pytest[@]}" --tiers quick,ci "$@"
    ;;
--ci) exec "${pytest[@]}" --tiers ci "${parallel[@]}" "${arguments[@]}" ;;
--sweep) DILOCO_SEED="${DILOCO_SEED:-random}" exec "${pytest[@]}" --tiers sweep "${parallel[@]}" "${arguments[@]}" ;;
esac

# Each list of arguments has its own record, so rerunning one failed test does not erase that of the whole tier.
progress=".pytest_cache/progress/$(printf '%s\n' "${arguments[@]%/}" | sha256sum | cut -c -16)"
if [ -z "$continuing" ]; then
    mkdir -p "${progress%/*}"
    : > "$progress"
elif [ ! -e "$progress" ]; then
    echo "$0: this command has not run before; give the arguments of the interrupted one, or omit --continue" >&2
    exit 2
fi

NO_TESTS=5 # pytest's exit code
status=$NO_TESTS
[ ! -s "$progress" ] || status=0
run_tiers() {
    local code=0
    "${pytest[@]}" --progress "$progress" "$@" || code=$?
    case "$code" in
    0) [ "$status" = 1 ] || status=0 ;;
    1) status=1 ;;
    "$NO_TESTS") ;;
    *) exit "$code" ;; # interrupted, or wrong arguments
    esac
}
run_tiers --tiers quick,ci,slow "${parallel[@]}" "${arguments[@]}"
run_tiers "${arguments[@]}" --tiers timed -n 0
[ "$status" != 1 ] || echo "$0: tests failed; add --continue to the same command to rerun only those" >&2
exit "$status"
