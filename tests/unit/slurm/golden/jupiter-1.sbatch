#!/bin/bash
# Island 0 of run on jupiter, from run.toml. By hand:
# mkdir -p outputs/run/island-0/logs && sbatch THIS_FILE
#SBATCH --job-name=run-3fa2c1-island-0
#SBATCH --output=/dev/null
#SBATCH --account=project
#SBATCH --partition=booster
#SBATCH --time=12:00:00
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=288
#SBATCH --gres=gpu:4
#SBATCH --exclusive
#SBATCH --signal=B:USR1@300
#SBATCH --no-requeue
#SBATCH --dependency=singleton

island=0
folder=outputs/run/island-0
settings=(--job.name run --slurm.nodes 1 --slurm.python /env/bin/python)
ranks=4
tries=3
requeue=
suffix=-interconnect-1.jupiter.internal
keep_caches=yes

# After an edit, `slurm submit` leaves a newer script here, so that this job keeps its place in the queue.
newer=$folder/logs/$SLURM_JOB_ID
if [[ ! $0 -ef $newer.sbatch ]]; then
    [ ! -f "$newer.next" ] || mv -f -- "$newer.next" "$newer.sbatch"
    [ ! -f "$newer.sbatch" ] || exec "$BASH" -- "$newer.sbatch"
fi

# Open the log here: if Slurm could not open it, every job in the chain would fail in turn.
exec >>"$folder/logs/$SLURM_JOB_ID.log" 2>&1 || exec >>~/"$SLURM_JOB_NAME-$SLURM_JOB_ID.log" 2>&1

python=/env/bin/python
container=()
srun=(--mpi=none --gpu-bind=none)
caches="/tmp/diloco-$SLURM_JOB_ID"
export NCCL_SOCKET_IFNAME=ib0
export GLOO_SOCKET_IFNAME=ib0
export HF_HUB_OFFLINE=1
export HF_DATASETS_OFFLINE=1
export TRANSFORMERS_OFFLINE=1
export WANDB_MODE=offline
export TRITON_CACHE_DIR="$caches/triton"
export TORCHINDUCTOR_CACHE_DIR="$caches/inductor"

config=$folder/logs/$SLURM_JOB_ID.toml
(umask 077; : >>"$config") 2>/dev/null # slurm.setup can hold secrets
cat >"$config" <<'END_OF_TOML' || config=''
[model]
name = "qwen3"
flavor = "14B"
[transport]
kind = "hub"
urls = ["https://hub.test"]
dir = "spool"
[slurm]
account = "project"
END_OF_TOML

