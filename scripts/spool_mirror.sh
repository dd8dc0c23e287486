#!/usr/bin/env bash
# Mirror one site's spool from the hub's host: pull the islands' messages (up) and push the hub's (down).
#
#     scripts/spool_mirror.sh [options] HOST:/shared/fs/spool /srv/spool/mn5
#
#     --once            run one round; exit with 0 on success, 1 on failure
#     --every SECONDS   delay between rounds (10)
#     --retries N       attempts per transfer in each round (3)
#     --wait SECONDS    initial retry delay, doubled each time (2)
#     --bwlimit RATE    bandwidth limit in rsync's format: 20m = 20 MiB/s (no limit)
#     --rsh COMMAND     how rsync reaches HOST (ssh with a time-out); HOST may be left out for a folder of this machine
#
# Long outages are tolerated, and logged once at their start and end. A second mirror of the same folder exits with code 3.
# Published files are immutable, so existing files are not compared. Parts are copied before their manifests, temporary files
# (.*) are skipped, and deletions are propagated.
set -euo pipefail

once=0 every=10 retries=3 wait=2 bwlimit="" rsh="ssh -o BatchMode=yes -o ConnectTimeout=20 -o ServerAliveInterval=15"
while [ "$#" -gt 2 ]; do
    case "$1" in
        --once) once=1; shift ;;
        --every) every="$2"; shift 2 ;;
        --retries) retries="$2"; shift 2 ;;
        --wait) wait="$2"; shift 2 ;;
        --bwlimit) bwlimit="$2"; shift 2 ;;
        --rsh) rsh="$2"; shift 2 ;;
        *) echo "unknown option $1" >&2; exit 2 ;;
    esac
done
if [ "$#" -ne 2 ] || [ "${1:0:2}" = "--" ]; then
    sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "${BASH_SOURCE[0]}" >&2
    exit 2
fi
for number in "every $every" "retries $retries" "wait $wait"; do
    if ! [[ "$number" =~ ^(every\ [0-9]+(\.[0-9]+)?|(retries|wait)\ [0-9]+)$ ]]; then
        echo "--$number: not a number of seconds or tries; for instance --every 10, --retries 3, --wait 2" >&2
        exit 2
    fi
done
remote="${1%/}" here="${2%/}"
for program in rsync flock; do
    command -v "$program" >/dev/null || { echo "$program is not installed" >&2; exit 2; }
done

mkdir -p "$here/up" "$here/down"
exec 9>"$here/.mirror.lock"
flock -n 9 || case $? in
    1) echo "another mirror of $here is running" >&2; exit 3 ;;
    *) echo "warning: the file system of $here has no flock; start only one mirror there" >&2 ;;
esac

log() { printf '%s %s\n' "$(date -u +%Y-%m-%dT%H:%M:%SZ)" "$*" >&2; }

# Copy files with extension $1 from $2 to $3, resuming partial transfers. Exit code 24 means that the writer deleted a file
# during the transfer.
transfer() {
    local code=0
    rsync --recursive --times --ignore-existing --delete --partial-dir=.partial --timeout=120 --rsh="$rsh" \
        ${bwlimit:+--bwlimit="$bwlimit"} --exclude='.*' --include='*/' --include="*.$1" --exclude='*' \
        "$2/" "$3/" 9>&- || code=$?
    [ "$code" -eq 0 ] || [ "$code" -eq 24 ]
}

retry() {
    local pause="$wait" try
    for ((try = 1; ; try++)); do
        transfer "$@" && return 0
        [ "$try" -ge "$retries" ] && return 1
        sleep "$pause"
        pause=$((pause * 2))
    done
}

round() {
    retry bin "$remote/up" "$here/up" && retry json "$remote/up" "$here/up" &&
        retry bin "$here/down" "$remote/down" && retry json "$here/down" "$remote/down"
}

away=0
while true; do
    if round; then
        [ "$away" -eq 0 ] || log "$remote is back"
        away=0
        [ "$once" -eq 0 ] || exit 0
    else
        [ "$away" -ne 0 ] || log "$remote is out of reach, or no island has made its folders yet; trying again every $every s"
        away=1
        [ "$once" -eq 0 ] || exit 1
    fi
    sleep "$every" 9>&-
done
