#!/bin/bash
# sbatch --job-name NAME --nodes 4 --gpus-per-node 4 --time 24:00:00 slurm/island.sbatch FILE.toml ISLAND_ID [--section.key value ...]
#
# Run one island as a Slurm job, without `torchtitan-diloco slurm submit`. To chain jobs, submit several with `--dependency
# singleton` and a job name unique to the island; each resumes from the previous one. `slurm status`, `drain` and `cancel`
# need the --job-name that `slurm submit --dry-run` prints. With slurm.min_nodes, also pass --no-kill.
#SBATCH --job-name=diloco-island
#SBATCH --ntasks-per-node=1
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@300
#SBATCH --no-requeue

# shellcheck disable=SC2317 # functions are called on other nodes, or by the supervisor's commands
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
folder=''      # the island's folder; read from FILE if empty
[ -z "$caches" ] || export TRITON_CACHE_DIR=$caches/triton TORCHINDUCTOR_CACHE_DIR=$caches/inductor

# ---- From here on the same in every job, whoever wrote what is above. ------------------------------------------------
#
# This script launches, forwards signals and calls Slurm. The supervisor (torchtitan_diloco/slurm/supervisor.py) decides
# which of its functions to call.

# Capture output with `| read`, which lastpipe runs in this shell. Do not use $(...) while traps are set: bash 5.2 reparses it
# on each use and exits with "unexpected EOF" if a signal arrives meanwhile.
shopt -s lastpipe

# The user's profile may set defaults that hide jobs from squeue and scancel, or make scancel ask for confirmation.
unset "${!SQUEUE_@}" "${!SCANCEL_@}" "${!SCONTROL_@}"

# query FORMAT OPTION...: print squeue's rows, also for a hidden partition. The prefix tells them from a site's banner.
query() {
    local line
    SLURM_TIME_FORMAT=%s squeue --all -h "${@:2}" -o "row:$1" | while IFS= read -r line; do
        [[ $line != row:* ]] || printf '%s\n' "${line#row:}"
    done
    return "${PIPESTATUS[0]}"
}

log() { printf '%(%F %T)T island %s, job %s: %s\n' -1 "$island" "$SLURM_JOB_ID" "$*" >&2; }

# wait_for PID NOTIFY: after a warning, call NOTIFY repeatedly, because a starting process has no handler yet.
# Traps only set flags: bash may lose a signal that arrives while another trap runs a command.
wait_for() {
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

# Set `address` to a node's IPv4 address on the high-speed network. Avoid loopback addresses, which other nodes cannot reach.
resolve() {
    address=''
    getent ahostsv4 "$1$suffix" | read -r address _
    [ -n "$address" ] || { log "error: the node $1$suffix has no address here"; return 2; }
    [[ $address != 127.0.* ]] || hostname -I | read -r address _
}

# signal_children SIGNAL PID. Try both ways: an image may lack pkill, and a kernel may lack the children file.
signal_children() {
    local children
    pkill "-$1" -P "$2" || { read -r -a children <"/proc/$2/task/$2/children"; kill "-$1" "${children[@]}"; }
} 2>/dev/null

# limit_start_up SECONDS SIGNAL PID [HEARTBEATS]: end the process with SIGNAL, and kill its children, unless it exits in time
# or a rank puts its file in the folder HEARTBEATS. A rank does so once it has built its trainer, before it loads a checkpoint,
# waits or compiles. Python cannot do this, because its own files may be what hangs. Counting ignores a suspension of the job.
limit_start_up() (
    trap '' USR1 USR2 TERM
    {
        for ((second = 0; second < $1; second++)); do
            sleep 1
            kill -0 "$3" || exit
            for file in ${4:+"$4"/*}; do [ ! -e "$file" ] || exit; done
        done
        [ -z "${4:-}" ] || { touch "$folder/dump" & sleep 5; } # the ranks write their stacks
        kill -STOP "$3"
        signal_children KILL "$3"
        kill "-$2" "$3"
        kill -CONT "$3"
    } &>/dev/null &
)

# ---- On each node, inside the container ------------------------------------------------------------------------------

signal_ranks() { signal_children USR1 "$1"; }

# compile_cache restore|save: copy this node's compiled kernels from or to the island's folder.
compile_cache() (
    trap '' USR1 TERM # warnings repeat until the node exits
    [[ -z $caches || -z $keep_caches ]] ||
        "$python" -m torchtitan_diloco.slurm.compile_cache "$1" "$caches" "$folder/compile-cache/node-$SLURM_NODEID.zip"
)

# run_node TRAINER_ARGUMENTS: run preflight and torchrun. Ranks ignore warnings until the trainer installs its handlers.
run_node() {
    local code heartbeats='' is_host=0
    trap 'warned=1' USR1 TERM
    export SLURM_JOB_NUM_NODES=$step_nodes
    resolve "$SLURMD_NODENAME" || exit 2
    [ "$SLURMD_NODENAME" != "$rendezvous_node" ] || is_host=1 # not SLURM_NODEID: a step orders its nodes in its own way
    { mktemp -d || mktemp -d -p /tmp; } 2>/dev/null | read -r heartbeats
    [[ -z $heartbeats || $start_up_s == 0 ]] || limit_start_up "$start_up_s" ALRM $$ "$heartbeats"
    # Exit code 75 means a faulty node. Other problems are logged and left to the trainer.
    "$python" -m torchtitan_diloco preflight "$2" --island "$4" --leave-out "$bad_nodes" "${@:5}"
    [ $? != 75 ] || { rm -rf ${heartbeats:+"$heartbeats"}; exit 1; }
    [ -z "$caches" ] || { rm -rf "$caches"; mkdir -p "$caches"; } # a killed step leaves them behind
    [ -z "$restore_cache" ] || compile_cache restore
    if [ -n "$heartbeats" ]; then
        (trap '' USR1 TERM; exec "$python" -m torchtitan_diloco.observe.heartbeats "$heartbeats") &
    fi
    (
        trap '' USR1 TERM
        TORCHTITAN_DILOCO_HEARTBEATS=$heartbeats exec "$python" -m torch.distributed.run \
            --nnodes "$step_nodes" --nproc-per-node "$ranks" --max-restarts 0 \
            --rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" --rdzv-endpoint "$rendezvous" --local-addr "$address" \
            --rdzv-conf "is_host=$is_host,read_timeout=600" --signals-to-handle SIGINT \
            -m torchtitan_diloco.train "$@"
    ) &
    wait_for $! signal_ranks
    code=$?
    [ "$code" != 0 ] || compile_cache save
    rm -rf ${caches:+"$caches"} ${heartbeats:+"$heartbeats"}
    exit "$code"
}

node_functions=$(declare -f log wait_for resolve signal_children limit_start_up signal_ranks compile_cache run_node)

# ---- Steps -----------------------------------------------------------------------------------------------------------

# exec_step COUNT NODES COMMAND...: replace this shell with an srun that starts one task on each node, inside the container.
# Steps inherit --export=NONE from sbatch, and a step on a dead node may still hold the other nodes.
exec_step() {
    # Depending on the Slurm version, srun needs --cpus-per-task as an option or as a variable.
    [ -z "${SLURM_CPUS_PER_TASK:-}" ] || export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
    exec srun --export=ALL --overlap --nodes="$1" --ntasks="$1" --ntasks-per-node=1 --nodelist="$2" --kill-on-bad-exit=1 \
        --wait=0 ${SLURM_CPUS_PER_TASK:+"--cpus-per-task=$SLURM_CPUS_PER_TASK"} "${srun[@]}" "${container[@]}" "${@:3}"
}

# exec_python ARGUMENTS...: replace this shell with one Python process on this node, inside the container.
exec_python() {
    case " ${srun[*]}" in
        *' --container'* | *' --environment'*) # only srun can enter the image, and it must not label the output's lines
            unset SLURM_LABELIO
            for i in "${!srun[@]}"; do [[ ${srun[i]} != -l && ${srun[i]} != --label ]] || unset 'srun[i]'; done
            exec_step 1 "$SLURMD_NODENAME" "$python" "$@"
            ;;
        *) exec "${container[@]}" "$python" "$@" ;;
    esac
}

small_step=(srun --export=ALL --overlap --nodes=1 --ntasks=1) # outside the container

signal_srun() { kill -USR1 "$1" 2>/dev/null; } # srun forwards USR1 to its tasks, but turns TERM into KILL

# launch NODE...: train until the island ends. After a failure, set `responding` to the nodes that can still run a task.
launch() {
    local node list port=$((10000 + (SLURM_JOB_ID + launches) % 10000))
    resolve "$1" || exit 2
    while (: >"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done # taken, by another job on this node
    export rendezvous=$address:$port rendezvous_node=$1 step_nodes=$#
    export island python ranks suffix caches keep_caches restore_cache folder bad_nodes start_up_s warned
    launched='' responding=''
    # `slurm drain` writes the stop file first, because signals are lost while Slurm prepares a job.
    [[ -z $warned && ! -e $folder/stop ]] || { log "asked to stop before the launch"; return; }
    launched=1
    unset DILOCO_JOBS_LEFT
    if [[ -z $requeue || -n $is_gap ]] && find_successors; then export DILOCO_JOBS_LEFT=${#successors[@]}; fi
    printf -v list %s, "$@"
    exec_step $# "${list%,}" bash -O lastpipe -c "$node_functions; run_node \"\$@\"" node "${trainer[@]}" &
    wait_for $! signal_srun
    step_code=$?
    [ "$step_code" != 0 ] || return
    [[ -z $warned && $nodes == *$'\n'* ]] || return
    # Slurm takes minutes to notice a dead node. A node gets one minute.
    for node in $nodes; do
        { timeout -k 5 60 "${small_step[@]}" --nodelist="$node" true && echo "$node"; } &
    done | read -r -d '' responding
}

pause() {
    local second
    for ((second = 0; second < $1; second++)); do [ -n "$warned" ] || { sleep 1; } 2>/dev/null; done
}

# check_lease_holder [JOB INCARNATION]: let the trainer replace an incarnation that holds the lease although its step has
# ended. Processes survive on nodes that Slurm loses.
check_lease_holder() {
    local answer
    export TORCHTITAN_DILOCO_OVER=''
    [ $# != 0 ] || return 0
    # An error is read only after a failure, because stderr may hold a banner too.
    if query %A -t RUNNING,SUSPENDED -j "$1" 2>/dev/null | read -r answer; ((PIPESTATUS[0])); then
        query %A -t RUNNING,SUSPENDED -j "$1" 2>&1 | read -r -d '' answer
        [[ $answer == *'Invalid job id'* ]] || return 0 # then Slurm has purged the job from its records
    elif [[ -n $answer && $answer != "$SLURM_JOB_ID" ]]; then
        return 0
    fi
    TORCHTITAN_DILOCO_OVER=$2
}

# watch_batch_host NODE: end the job from that node if this one dies. With --no-kill, Slurm would leave it idle until its limit.
watch_batch_host() {
    local definition
    [ -z "$watcher" ] || kill "$watcher" 2>/dev/null
    declare -f query | read -r -d '' definition
    # shellcheck disable=SC2016 # expanded on the other node
    "${small_step[@]}" --nodelist="$1" bash -c "$definition"'; while sleep 20; do
        left=$(query %N -t RUNNING -j "$SLURM_JOB_ID") && left=$(scontrol show hostnames "${left:-$0}") || continue
        grep -qxF "$0" <<<"$left" || { [ -n "$1" ] && scontrol requeue "$SLURM_JOB_ID"; } || scancel "$SLURM_JOB_ID"
    done &>/dev/null' "$SLURMD_NODENAME" "$requeue" &>/dev/null &
    watcher=$!
}

# shrink_job COUNT: give back the nodes that the model cannot be sharded over.
shrink_job() {
    local variables=$folder/logs/slurm_job_${SLURM_JOB_ID}_resize # scontrol writes it to the working directory
    scontrol update JobId="$SLURM_JOB_ID" Requeue=1 # without a database, Slurm takes no update of a resized job
    # shellcheck disable=SC1090 # the job's SLURM_* variables for its new size
    if (cd "$folder/logs" && scontrol update JobId="$SLURM_JOB_ID" NumNodes="$1" >/dev/null); then
        . "$variables.sh"
    else
        log "Slurm does not let the job shrink, so the other nodes stay as spares"
    fi
    rm -f "$variables.sh" "$variables.csh"
}

# ---- The chain -------------------------------------------------------------------------------------------------------

# find_jobs NAME: set `running` and `waiting` to the jobs of that name. Fails if Slurm does not answer.
# A completing job may have requeued itself, so it is in `waiting` as well as in `completing`.
find_jobs() {
    local job state
    running=() waiting=() completing=()
    query '%A %T' -u "$UID" -n "$1" 2>/dev/null | while read -r job state; do
        case $state in
            PENDING) waiting+=("$job") ;;
            COMPLETING) waiting+=("$job") completing+=("$job") ;;
            CONFIGURING | RUNNING | RESIZING | SIGNALING | STOPPED | SUSPENDED) running+=("$job") ;;
        esac
    done
    return "${PIPESTATUS[0]}"
}

# Set `successors` to the chain's pending jobs that follow this one. Fails if Slurm does not answer.
find_successors() {
    local job dependency
    successors=()
    if [ -n "$is_gap" ]; then
        find_jobs "$chain" && successors=("${waiting[@]}")
        return
    fi
    query '%A %E' -t PENDING -u "$UID" -n "$SLURM_JOB_NAME" 2>/dev/null | while read -r job dependency; do
        [[ $dependency != *singleton* ]] || successors+=("$job")
    done
    return "${PIPESTATUS[0]}"
}

# Succeeds if `slurm drain` has stopped this job and cancelled its successors. Pending jobs are then a new chain.
is_drained() {
    : "$folder"/logs/* # makes NFS refresh its cached listing
    [ -e "$folder/logs/$SLURM_JOB_ID.drained" ]
}

cancel_successors() {
    find_successors
    ! is_drained || return 0 # asked second, so that the list cannot hold a job of a new chain
    [ ${#successors[@]} = 0 ] || { scancel "${successors[@]}" && log "cancelled the pending jobs: ${successors[*]}"; }
}

# update_job JOB FIELD=VALUE...: ExcNodeList adds to the nodes that the job excludes, whereas scontrol would replace them.
update_job() {
    local change excluded changes=()
    for change in "${@:2}"; do
        if [[ $change == ExcNodeList=* ]]; then
            query %x -j "$1" | read -r excluded || continue
            [[ $excluded == '' || $excluded == '(null)' ]] || change+=,$excluded
        fi
        changes+=("$change")
    done
    [ ${#changes[@]} != 0 ] && scontrol update JobId="$1" "${changes[@]}"
}

# update_successors DESCRIPTION FIELD=VALUE
update_successors() {
    local job
    find_successors
    for job in "${successors[@]}"; do update_job "$job" "$2" && log "job $job $1"; done
}

# record_event KIND JSON_FIELDS: append an event, which `status` reads. Python may be what does not work.
record_event() {
    local torn=''
    tail -c 1 "$folder/events.jsonl" 2>/dev/null | read -r torn
    printf '%s{"t": %(%s)T, "event": "%s", "island": %d, "incarnation": "%s", "step": 0, %s}\n' \
        "${torn:+$'\n'}" -1 "$1" "$island" "${TORCHTITAN_DILOCO_INCARNATION:-$SLURM_JOB_ID}" "$2" >>"$folder/events.jsonl"
}

record_error() {
    local text=${1//\\/\\\\}
    text=${text//\"/\\\"}
    record_event error "\"kind\": \"config\", \"message\": \"${text//[[:cntrl:]]/ }\""
}

# Record the job's end, for the node-hours.
record_job() {
    local began=${TORCHTITAN_DILOCO_QUEUED#* }
    [[ $began =~ ^[0-9]+$ ]] || began=${SLURM_JOB_START_TIME:-null}
    [[ -z $folder || ! -e $folder/events.jsonl ]] || record_event job "\"nodes\": ${DILOCO_JOB_NODES:-0}, \"job_start\": $began"
}

# hand_over OPTION...: submit this script as a small job that only runs the remaining milestones.command. A line after its
# first one makes sbatch ignore the training job's directives. The job asks for no memory only if Slurm refuses that.
hand_over() (
    local name memory answer
    set -- --job-name="$chain-publish" --nodes=1 --ntasks=1 --export=ALL --open-mode=append \
        --output="${folder//%/%%}/logs/%j.log" ${SLURM_JOB_ACCOUNT:+"--account=$SLURM_JOB_ACCOUNT"} "$@"
    for name in "${!SLURM@}" "${!SRUN_@}" "${!TORCHTITAN_DILOCO_@}" {CUDA,ROCR,HIP}_VISIBLE_DEVICES GPU_DEVICE_ORDINAL; do
        case $name in SLURM_CONF* | SLURM_JWT | SLURM_CLUSTERS | SLURM_ACCOUNT) ;; *) export -n "${name?}" ;; esac
    done
    for memory in --mem=16G ''; do
        [[ " $*" != *' --mem'* ]] || memory=''
        { echo '#!/bin/bash'; echo "publishes=yes; set --$arguments"; cat "${BASH_SOURCE[0]}"; } |
            sbatch ${memory:+"$memory"} "$@" 2>&1 | read -r -d '' answer
        ((PIPESTATUS[1])) || { log "a job of its own runs the remaining milestones.command: ${answer##*$'\n'}"; return; }
    done
    log "error: Slurm refuses a job for the remaining milestones.command: $answer"
    log "run \`torchtitan-diloco publish\` with the run's file, and set slurm.publish_directives for later runs"
)

# give_up EXIT_CODE REASON: write the stop file and cancel the chain. The gap job ends alone, since its size may be the cause.
give_up() {
    [ -z "$is_gap" ] || { log "no more gaps are used until the next \`slurm submit\`, but the chain stays: $2"; exit "$1"; }
    log "stopping the chain: $2"
    ! is_drained || exit "$1"
    if [ -n "$folder" ] && printf '%s\n' "$2" >>"$folder/stop"; then
        record_error "the job chain was cancelled, and needs \`slurm submit\` again: $2"
        log "fix the cause and resubmit with \`torchtitan-diloco slurm submit\`, or remove $folder/stop first"
    fi
    cancel_successors
    exit "$1"
}

# requeue_job EXIT_CODE [FIELD=VALUE ...]: requeue this job ahead of its successors. Returns only if Slurm does not requeue it.
requeue_job() {
    local now
    printf -v now '%(%s)T' -1
    [ -z "$terminated" ] || ((now > ${limit_begins:-now})) || exit "$1" # cancelled, or preempted
    ! is_drained || exit "$1"
    terminated=''
    scontrol update JobId="$SLURM_JOB_ID" Requeue=1 # --no-requeue is only meant to prevent automatic requeues
    # Slurm terminates this script before restarting it, possibly before scontrol returns.
    scontrol requeue "$SLURM_JOB_ID" && for _ in {1..60}; do [ -n "$terminated" ] || { sleep 1; } 2>/dev/null; done
    [ -n "$terminated" ] || { log "the job cannot requeue itself here"; return; }
    log "requeued${2:+, with ${*:2}}"
    [ -n "$gives_way" ] || record_job # now, because Slurm may kill this script while an update waits
    trap - EXIT
    [ -z "$is_gap" ] || restore_walltime
    # Slurm accepts this for a completing job, not a running one. Without its dependency, the gap job would start again and again.
    [ $# = 1 ] || update_job "$SLURM_JOB_ID" "${@:2}" || [[ $2 != Dependency=* ]] || scancel "$SLURM_JOB_ID"
    release_gap_job yes
    exit "$1"
}

# wait_for_files MESSAGE: requeue with backoff, so that a transient file system failure does not consume the whole chain.
wait_for_files() {
    local requeues=${SLURM_RESTART_COUNT:-0}
    log "error: $1: check that the file system is mounted and has free space"
    [ -n "$warned" ] || ((requeues >= 100)) || requeue_job 1 "StartTime=now+$((10 << (requeues < 5 ? requeues : 5)))minutes"
    exit 1
}

# ---- The gap job -----------------------------------------------------------------------------------------------------
#
# A requeue erases a job's age in the queue. So with slurm.backfill, the chain's jobs wait for their whole request, and a job
# named CHAIN-gap takes the short starts meanwhile. Each side looks for the other once it runs, so at least one sees the other.

# await_completing NAME: as find_jobs, but give completing jobs a minute to end, since a cancelled one is still saving.
# On a dead node, a job may be completing for hours.
await_completing() {
    for _ in {1..12}; do
        find_jobs "$1" || return
        ((${#completing[@]})) || return 0
        pause 5
    done
}

# In the gap job: return only if it may train, because the chain is waiting.
give_way() {
    gives_way=1
    if ! await_completing "$chain"; then
        log "Slurm does not say whether a job of the chain is running"
        requeue_job 75 StartTime=now+10minutes
    elif ((${#running[@]})); then
        log "job ${running[0]} of the chain is running"
        requeue_job 75 "Dependency=afterany:${running[0]}"
    elif ((${#waiting[@]} > ${#completing[@]})); then
        gives_way=''
        return
    elif ((${#completing[@]})); then
        log "job ${completing[0]} may be the chain's last, and is still completing"
        requeue_job 75 StartTime=now+10minutes
    else
        log "not started, because the chain has ended"
    fi
    exit 75
}

# In a job of the chain: have the gap job save and requeue itself, and keep it waiting until this job has ended.
displace_gap_job() {
    local job polls=0 failures=0 find=await_completing
    while [ -z "$warned" ]; do
        if ! "$find" "$chain-gap"; then
            [ -n "${uses_gaps:-}" ] && ((++failures < 12)) || return # the island's lease still keeps them apart
        elif ((${#running[@]} == 0)); then
            for job in "${waiting[@]}"; do scontrol update JobId="$job" "Dependency=afterany:$SLURM_JOB_ID"; done
            return
        elif ((++polls < 360)); then # half an hour, which is more than the save of a large model takes
            ((polls > 1)) || log "waiting for job ${running[*]} to save and leave its gap"
            scancel --batch --signal=URG "${running[@]}" # unlike USR1, it does not end a script that has no trap yet
            find=find_jobs                               # it will have saved when it is completing
        else
            scancel "${running[@]}"
            return
        fi
        pause 5
    done
}

# release_gap_job IS_REQUEUED: as a job of the chain ends. A requeue fulfils no dependency, and the last job ends the gap job.
release_gap_job() {
    local job gap_jobs
    [ -z "$is_gap" ] && find_jobs "$chain-gap" && ((${#waiting[@]})) || return
    gap_jobs=("${waiting[@]}")
    if [ -n "$1" ]; then
        for job in "${gap_jobs[@]}"; do scontrol update JobId="$job" Dependency=; done
    elif find_jobs "$chain" && ((${#running[@]} + ${#waiting[@]} <= 1)); then
        scancel "${gap_jobs[@]}"
    fi
}

# A requeued job would never get more time than it last had. A user may raise that only to the partition's limit, whatever the QOS.
restore_walltime() {
    local partition
    update_job "$SLURM_JOB_ID" "${backfill_time:-}" 2>/dev/null && return
    scontrol --all show partition "$SLURM_JOB_PARTITION" | read -r -d '' partition
    [[ $partition =~ MaxTime=([0-9:-]+) ]] && update_job "$SLURM_JOB_ID" "TimeLimit=${BASH_REMATCH[1]}" && return
    log "Slurm refuses $backfill_time, so this job's next start is no longer than the last"
}

# ---- The supervisor --------------------------------------------------------------------------------------------------

# Set `commands` to the supervisor's answer. Fails if it gives none.
ask_supervisor() {
    local end='' allocation=''
    query '%e %N' -t RUNNING -j "$SLURM_JOB_ID" 2>/dev/null | read -r end allocation
    scontrol show hostnames "${allocation:-$SLURM_JOB_NODELIST}" | read -r -d '' nodes
    [ -n "$nodes" ] || { log "error: scontrol lists no node for SLURM_JOB_NODELIST=$SLURM_JOB_NODELIST"; exit 2; }
    echo "$nodes" | wc -l | read -r DILOCO_JOB_NODES
    ! is_drained || warned=1 drained='' # `slurm submit` may have removed the stop file, which must not return
    set -- -m torchtitan_diloco.slurm.decide job="$SLURM_JOB_ID" cluster="${SLURM_CLUSTER_NAME:-}" \
        batch_host="$SLURMD_NODENAME" nodes="$nodes" responding="$responding" ranks="$ranks" elapsed="$SECONDS" \
        end="$end ${SLURM_JOB_END_TIME:-}" launched="$launched" warned="$warned" terminated="$terminated" \
        drained="$drained" tries="$tries" requeue="$requeue" code="$step_code" backfill_s="${backfill_s:-}" \
        gap="$is_gap" displaced="$displaced" state="$job_state" -- "${trainer[@]}"
    (
        trap '' USR1 USR2 TERM
        limit_start_up 1800 KILL "$BASHPID"
        exec_python "$@"
    ) </dev/null | read -r -d '' commands
    supervisor_code=${PIPESTATUS[0]}
    [[ $commands == *$'<diloco-commands>\n'*$'\n</diloco-commands>'* ]] || return
    commands=${commands#*<diloco-commands>}
    commands=${commands%</diloco-commands>*}
}

# End the job without Python. Its file system may be down, or its path wrong. Slurm also starts no step in a job that is ending.
end_unsupervised() {
    local failures=() problem="cannot run $python -m torchtitan_diloco.slurm.decide"
    if [ -n "$warned" ]; then
        [[ -z $requeue || -n $drained ]] || requeue_job 75
        exit 75
    fi
    [ "$supervisor_code" != 137 ] || wait_for_files "$python hangs, or was killed" # so its path is not wrong
    local file=$folder/python-failures${is_gap:+-gap} # the gap job must not use up the chain's tries
    if [ -n "$folder" ] && echo "$SLURM_JOB_ID" >>"$file"; then mapfile failures <"$file"; fi
    ((${#failures[@]} >= tries)) || wait_for_files "$problem"
    rm -f "$file"
    give_up 2 "$problem; check slurm.python, slurm.image and slurm.setup, and that torchtitan_diloco there is 0.4 or newer"
}

[ -z "${publishes:-}" ] || exec_python -m torchtitan_diloco publish "$config" --island "$island" "${settings[@]}"
export TORCHTITAN_DILOCO_HANDS_OVER=yes # so the trainer does not wait for milestones.command
printf -v arguments ' %q' "$@"

warned='' terminated='' drained='' launched='' responding='' watcher='' step_code=0 gives_way='' displaced=''
is_gap=${backfill_time:+yes} chain=${SLURM_JOB_NAME:-}
[ -z "$is_gap" ] || chain=${chain%-gap}
job_state='' limit_begins='' launches=0 restore_cache='' bad_nodes='' start_up_s=0 # set by the supervisor
trainer=(--job.config_file "$config" --island.id "$island" "${settings[@]}")
trap 'warned=1' USR1              # from Slurm, before the limit
trap 'warned=1 terminated=1' TERM # cancelled, preempted, or at the limit
trap 'warned=1 drained=1' USR2    # from `torchtitan-diloco slurm drain`
trap 'warned=1 displaced=1' URG   # from a job of the chain, to the gap job

if [ -n "$is_gap" ]; then give_way; else displace_gap_job; fi

[ -z "${undefined:-}" ] || give_up 2 "$undefined in the site profile needs the variable named in the job's log; export it in \
the profile's setup, or give a default as \${NAME:-default}"
[ -n "$config" ] || wait_for_files "cannot write the run's file to $folder/logs (if it was deleted, submit again)"
[ "$PWD" != /tmp ] || [ -d "${SLURM_SUBMIT_DIR:-/}" ] || wait_for_files "there is no $SLURM_SUBMIT_DIR" # Slurm goes to /tmp then

# The island counts its node-hours from the job's start. A container lacks squeue.
query '%V %S' -j "$SLURM_JOB_ID" 2>/dev/null | read -r TORCHTITAN_DILOCO_QUEUED
export TORCHTITAN_DILOCO_QUEUED DILOCO_JOB_NODES=${SLURM_JOB_NUM_NODES:-0}
trap 'record_job; release_gap_job "${terminated:+$requeue}"' EXIT # Slurm requeues such a job when it preempts it

while ask_supervisor; do
    [ -z "$folder" ] || rm -f "$folder"/python-failures{,-gap}
    eval "$commands"
done
end_unsupervised
