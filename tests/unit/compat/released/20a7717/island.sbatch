#!/bin/bash
# sbatch --job-name NAME --nodes 4 --gpus-per-node 4 --time 24:00:00 slurm/island.sbatch FILE.toml ISLAND_ID [--section.key value ...]
#
# Run one island as a Slurm job, without `torchtitan-diloco slurm submit`. To chain jobs, submit several with `--dependency
# singleton` and a job name unique to the island; each resumes from the previous one. `slurm status`, `drain` and `cancel`
# need the --job-name that `slurm submit --dry-run` prints.
#SBATCH --job-name=diloco-island
#SBATCH --ntasks-per-node=1
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@300
#SBATCH --no-requeue

# shellcheck disable=SC2317 # some functions are called on other nodes
usage="usage: sbatch [options of sbatch] slurm/island.sbatch FILE.toml ISLAND_ID [--section.key value ...]"
config=${1:?$usage}
island=${2:?$usage}
settings=("${@:3}")
python=${PYTHON:-python}
ranks=${RANKS_PER_NODE:-${SLURM_GPUS_ON_NODE:-1}} # on each node
container=()   # container command prefix, such as: apptainer exec --nv IMAGE
srun=()        # extra srun options
suffix=''      # hostname suffix of the high-speed network
caches=''      # node-local folder for compiled kernels; removed on exit
keep_caches=yes # not empty: carry $caches from job to job, in the island's folder
tries=3        # maximum consecutive jobs without a new checkpoint
requeue=''     # not empty: a job that has not finished requeues itself (needs sbatch --requeue)
folder=''      # island and checkpoint folders; read from FILE if empty
checkpoints=''
[ -z "$caches" ] || export TRITON_CACHE_DIR=$caches/triton TORCHINDUCTOR_CACHE_DIR=$caches/inductor

# ---- From here on the same in every job, whoever wrote what is above. ------------------------------------------------

# Capture output with `| read`, which lastpipe runs in this shell. Do not use $(...) while traps are set: bash 5.2 reparses it
# on each use and exits with "unexpected EOF" if a signal arrives meanwhile.
shopt -s lastpipe

log() { printf '%(%F %T)T island %s, job %s: %s\n' -1 "$island" "$SLURM_JOB_ID" "$*" >&2; }

# Set `jobs` to the island's pending jobs that depend on this one.
successors() {
    local number why
    jobs=()
    squeue -h -t PENDING -u "$SLURM_JOB_USER" -n "$SLURM_JOB_NAME" -o '%A %E' 2>/dev/null | while read -r number why; do
        [[ $why != *singleton* ]] || jobs+=("$number")
    done
}

# again [FIELD=VALUE ...]: requeue this job with the given updates, ahead of its successors. Returns only if Slurm does not
# requeue it.
again() {
    ended=''
    scontrol update JobId="$SLURM_JOB_ID" Requeue=1 # --no-requeue is only meant to prevent automatic requeues
    # Slurm terminates this script before restarting it, possibly before scontrol returns.
    scontrol requeue "$SLURM_JOB_ID" && for _ in {1..60}; do [ -n "$ended" ] || { sleep 1; } 2>/dev/null; done
    [ -n "$ended" ] || { log "the job cannot requeue itself here"; return; }
    log "requeued${*:+, with $*}"
    [ $# = 0 ] || scontrol update JobId="$SLURM_JOB_ID" "$@" # accepted for a completing job, not a running one
    exit "$code"
}

# out_of_reach MESSAGE: requeue with backoff, so that a transient file system failure does not consume the whole chain.
out_of_reach() {
    local starts=${SLURM_RESTART_COUNT:-0}
    log "error: $1: check that the file system is mounted and has free space"
    [ -n "$warned" ] || ((starts >= 100)) || again "StartTime=now+$((10 << (starts < 5 ? starts : 5)))minutes"
    exit "$code"
}

cancel_successors() {
    successors
    [ ${#jobs[@]} = 0 ] || { scancel "${jobs[@]}" && log "cancelled the pending jobs: ${jobs[*]}"; }
}

# give_up EXIT_CODE REASON: write the stop file and cancel the chain.
give_up() {
    printf '%s\n' "$2" >>"$stop"
    rm -f "$starts"
    log "stopping the chain: $2"
    log "fix the cause and resubmit with \`torchtitan-diloco slurm submit\`, or remove $stop first"
    cancel_successors
    exit "$1"
}

# Exit without training if the stop file exists.
check_stop() {
    local why
    [ -e "$stop" ] || return 0
    read -r -d '' why <"$stop"
    log "not started because of the stop file $stop: $why"
    cancel_successors
    exit 75
}

# Set `saved` (step of the latest complete checkpoint), `fruitless` (consecutive jobs that began at that step) and `idle`
# (seconds that this job has since waited for other islands).
read_progress() {
    local path step job seconds
    saved=0 fruitless=0 idle=0
    for path in "$checkpoints"/step-*/complete.json; do
        step=${path%/complete.json}
        step=${step##*/step-}
        [[ -e $path && $step =~ ^[0-9]+$ ]] && ((step > saved)) && saved=$step
    done
    while read -r step job seconds; do
        case $step in
            "$saved") fruitless=$((fruitless + 1)) ;;
            waited)
                fruitless=$((fruitless ? fruitless - 1 : 0))
                [ "$job" != "$SLURM_JOB_ID" ] || idle=$((idle + ${seconds:-0}))
                ;;
            *) fruitless=0 idle=0 ;;
        esac
    done <"$starts"
}

# json_field NAME FILE: set `word` to a string field of a JSON file with one field per line.
json_field() {
    word=''
    sed -n "s/^ *\"$1\": \"\(.*\)\",\{0,1\}\$/\1/p" "$2" 2>/dev/null | read -r word
    printf -v word %b "${word//\\\"/\"}" # undo JSON escapes
}

# Set `word` to the incarnation that holds the lease although its job has ended. Processes survive on nodes that Slurm loses.
outlived() {
    local job answer
    json_field job "$folder/lease.json"
    job=$word word=''
    [[ $job == *" of $SLURM_CLUSTER_NAME" ]] || return
    squeue -h -t RUNNING,SUSPENDED -j "${job%% *}" -o %A 2>&1 | read -r -d '' answer
    case $answer in
        # The job is not running, is this job after a requeue, or has been purged from Slurm's records.
        '' | "$SLURM_JOB_ID" | *'Invalid job id'*) json_field incarnation "$folder/lease.json" ;;
    esac
}

# Set `found` to a node's IPv4 address on the high-speed network. Avoid loopback addresses, which other nodes cannot reach.
address() {
    found=''
    getent ahostsv4 "$1$suffix" | read -r found _
    [ -n "$found" ] || { log "error: the node $1$suffix has no address here"; return 2; }
    [[ $found != 127.0.* ]] || hostname -I | read -r found _
}

# tend PID NOTIFY: wait for a process. After a warning, call NOTIFY repeatedly, because a starting process has no handler yet.
# Traps only set flags: bash may lose a signal that arrives while another trap runs a command.
tend() {
    while kill -0 "$1" 2>/dev/null; do
        if [ -n "$warned" ]; then
            "$2" "$1"
            { sleep 1; } 2>/dev/null # hide bash's message if Slurm signals sleep too
        else
            wait "$1"
        fi
    done
    wait "$1"
}
signal_srun() { kill -USR1 "$1" 2>/dev/null; } # srun forwards USR1 to its tasks, but turns TERM into KILL
# Try both ways: an image may lack pkill, and a kernel may lack the children file.
signal_ranks() {
    local children
    pkill -USR1 -P "$1" || { read -r -a children <"/proc/$1/task/$1/children"; kill -USR1 "${children[@]}"; }
} 2>/dev/null

# compile_cache restore|save: copy this node's compiled kernels from or to the island's folder.
compile_cache() (
    trap '' USR1 TERM # warnings repeat until the node exits
    [[ -z $caches || -z $archives ]] ||
        "$python" -m torchtitan_diloco.slurm.compile_cache "$1" "$caches" "$archives/node-$SLURM_NODEID.zip"
)

# Run torchrun on a node, inside the container. Ranks ignore warnings until the trainer installs its handlers.
node() {
    local code
    trap 'warned=1' USR1 TERM
    address "$SLURMD_NODENAME" || exit 2
    # Exit code 75 means a faulty node. Other problems are logged and left to the trainer.
    "$python" -m torchtitan_diloco preflight "$2" --island "$4" --leave-out "$bad" "${@:5}"
    [ $? != 75 ] || exit 1
    [ -z "$caches" ] || mkdir -p "$caches"
    ((fruitless > 1)) || compile_cache restore # a bad kernel may be why the previous job saved nothing
    (
        trap '' USR1 TERM
        exec "$python" -m torch.distributed.run --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "$ranks" --max-restarts 0 \
            --rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" --rdzv-endpoint "$first:$port" --local-addr "$found" \
            --rdzv-conf "is_host=$((SLURM_NODEID == 0)),read_timeout=600" --signals-to-handle SIGINT \
            -m torchtitan_diloco.train "$@"
    ) &
    tend $! signal_ranks
    code=$?
    [ "$code" != 0 ] || compile_cache save
    [ -z "$caches" ] || rm -rf "$caches"
    exit "$code"
}

functions=$(declare -f log address tend signal_ranks compile_cache node)

code=1 warned='' ended='' drained=''
trap 'warned=1' USR1            # from Slurm, before the limit
trap 'warned=1 ended=1' TERM    # cancelled, preempted, or at the limit
trap 'warned=1 drained=1' USR2  # from `torchtitan-diloco slurm drain`

if [ -n "${undefined:-}" ]; then
    log "error: $undefined in the site profile needs the variable named above;" \
        "export it in the profile's setup, or give a default as \${NAME:-default}"
    cancel_successors
    exit 2
fi
[ -n "$config" ] || out_of_reach "cannot write the run's file to $folder/logs"
[ "$PWD" != /tmp ] || [ -d "${SLURM_SUBMIT_DIR:-/}" ] || out_of_reach "there is no $SLURM_SUBMIT_DIR" # Slurm goes to /tmp then
trainer=(--job.config_file "$config" --island.id "$island" "${settings[@]}")
if [ -z "$folder" ]; then
    "${container[@]}" "$python" -m torchtitan_diloco.slurm.folders "${trainer[@]}" | { read -r folder; read -r checkpoints; }
    case ${PIPESTATUS[0]} in
        0) ;;
        2) cancel_successors; exit 2 ;; # the configuration is wrong
        *)
            [[ -e $config || ! -d ${config%"${config##*/}"}. ]] || { cancel_successors; exit 2; } # a mistyped name
            out_of_reach "cannot read $config, or start $python"
            ;;
    esac
fi
stop=$folder/stop     # blocks all jobs of this island while it exists
starts=$folder/starts # a line for each job: the step it began at
bad=$(dirname "$(dirname "$folder")")/bad-nodes # one file per faulty node
archives=${keep_caches:+$folder/compile-cache}
{ mkdir -p "$folder" && touch "$starts"; } || out_of_reach "cannot write to $folder"

check_stop
read_progress
no_progress="jobs in a row have left no new checkpoint after step" short='; check their logs and their walltime'
[ "$fruitless" -lt "$tries" ] || give_up 1 "$tries $no_progress $saved$short"
before=$fruitless began=$saved
echo "$saved $SLURM_JOB_ID" >>"$starts"
read_progress
[ "$fruitless" -gt "$before" ] || out_of_reach "cannot write to $starts" # a full disk may drop the write silently

# The first node is this one. Read to the end: a pipe that is cut short would kill scontrol.
scontrol show hostnames "$SLURM_JOB_NODELIST" | read -r -d '' hosts
[ -n "$hosts" ] || { log "error: scontrol lists no node for SLURM_JOB_NODELIST=$SLURM_JOB_NODELIST"; exit 2; }
address "${hosts%%$'\n'*}" || exit 2
first=$found
port=$((10000 + SLURM_JOB_ID % 10000))
while (: >"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done # taken, by another job on this node

# Slurm before 23.02 does not set the end time. Without it, the trainer relies on the warning signal alone.
if [ -z "${SLURM_JOB_END_TIME:-}" ]; then
    SLURM_TIME_FORMAT=standard squeue -h -j "$SLURM_JOB_ID" -o %e 2>/dev/null | read -r end
    if [[ $end == 2* ]]; then
        date -d "$end" +%s | read -r SLURM_JOB_END_TIME
        export SLURM_JOB_END_TIME
    fi
fi
# Depending on the Slurm version, srun needs --cpus-per-task as an option or as a variable.
[ -z "${SLURM_CPUS_PER_TASK:-}" ] || { export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; srun+=("--cpus-per-task=$SLURM_CPUS_PER_TASK"); }
printf -v TORCHTITAN_DILOCO_INCARNATION '%s-%(%s)T' "$SLURM_JOB_ID" -1
outlived
TORCHTITAN_DILOCO_OVER=$word
export TORCHTITAN_DILOCO_INCARNATION TORCHTITAN_DILOCO_OVER island python ranks suffix caches first port warned bad
export archives fruitless

check_stop # `slurm drain` writes the stop file first, because signals are lost while Slurm prepares a job
if [ -n "$warned" ]; then
    log "received a stop signal before launch"
else
    # The number of tasks is that of the submission, even where the job has got other nodes since (scontrol update).
    srun --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --kill-on-bad-exit=1 --wait=0 "${srun[@]}" "${container[@]}" \
        bash -O lastpipe -c "$functions; node \"\$@\"" node "${trainer[@]}" &
    tend $! signal_srun
fi
[ -z "$drained" ] || [ -e "$stop" ] || echo "drained by its user" >"$stop"

state='' how='' why='' waited='' broken=''
json_field incarnation "$folder/state.json"
[ "$word" != "$TORCHTITAN_DILOCO_INCARNATION" ] || { json_field state "$folder/state.json" && state=$word; }
case $state in
    done)
        log "the island has finished"
        cancel_successors
        exit 0
        ;;
    fatal)
        json_field reason "$folder/state.json" && why=$word
        json_field phase "$folder/state.json"
        [ "$word" = access ] || give_up 2 "$why" # a missing file or host may be available next time
        code=2 how=": $why"
        ;;
    resume)
        code=75
        json_field phase "$folder/state.json"
        # Waiting for other islands is not a failure. Count at least ten minutes per wait to limit the number of requeues.
        read_progress
        if [ "$word" = "membership wait" ] && [ "$saved" = "$began" ]; then
            waited=1
            echo "waited $SLURM_JOB_ID $((SECONDS > 600 ? SECONDS : 600))" >>"$starts"
        fi
        ;;
    *)
        json_field incarnation "$folder/lease.json"
        if [ "$folder/lease.json" -nt "$starts" ] && [ "$word" != "$TORCHTITAN_DILOCO_INCARNATION" ]; then
            log "refused: another job trains this island"
            echo "waited $SLURM_JOB_ID" >>"$starts" # do not count this against the other job's chain
            exit 2
        fi
        code=1 how=' without having saved anything newer'
        if find "$bad" -type f -newer "$starts" 2>/dev/null | read -r _; then
            "${container[@]}" "$python" -m torchtitan_diloco.slurm.nodes "$bad" | read -r broken
        fi
        ;;
esac
read_progress
log "ended at step $saved$how"
if [ -n "$drained" ] || [ -e "$stop" ]; then
    cancel_successors
    exit "$code"
fi
[ "$fruitless" -lt "$tries" ] || give_up "$code" "$tries $no_progress $saved${why:+: }${why:-$short}"
printf -v now '%(%s)T' -1
end=${SLURM_JOB_END_TIME:-$((now + 86400))}
[ -z "$ended" ] || ((now > end - 60)) || exit "$code" # cancelled, or preempted

if [ -n "$waited" ]; then
    # Requeue a job that only waited, until its waits add up to its walltime.
    if [ -z "$warned" ] && ((idle < end - now + SECONDS)); then
        if ((SECONDS < 600)); then again StartTime=now+10minutes; else again; fi
    else
        log "waited for other islands for a full walltime"
    fi
    exit "$code"
fi
change=() what='' minutes=$((10 * fruitless))
[ -n "$why" ] || minutes=$((minutes - 10)) # the node may have caused a crash: retry once without delay
if [ -n "$broken" ]; then
    change=("ExcNodeList=$broken") what="excludes $broken"
elif [ "$code" != 75 ] && ((minutes > 0)); then # the failure may be transient
    change=("StartTime=now+${minutes}minutes") what="begins in $minutes minutes"
fi
[ -z "$requeue" ] || again "${change[@]}"
[ -z "$what" ] || successors
for job in ${what:+"${jobs[@]}"}; do
    scontrol update JobId="$job" "${change[@]}" && log "job $job $what"
done
exit "$code"
