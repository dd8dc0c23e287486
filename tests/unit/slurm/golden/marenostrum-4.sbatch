#!/bin/bash
# Island 0 of run on marenostrum, from run.toml. By hand:
# mkdir -p outputs/run/island-0/logs && sbatch THIS_FILE
#SBATCH --job-name=run-3fa2c1-island-0
#SBATCH --output=/dev/null
#SBATCH --account=project
#SBATCH --partition=acc
#SBATCH --qos=acc_ehpc
#SBATCH --time=3-00:00:00
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=80
#SBATCH --gres=gpu:4
#SBATCH --exclusive
#SBATCH --signal=B:USR1@300
#SBATCH --no-requeue
#SBATCH --dependency=singleton
#SBATCH --wait-all-nodes=1

island=0
folder=outputs/run/island-0
settings=(--job.name run --slurm.nodes 4 --slurm.image /images/diloco.sif --transport.kind spool)
ranks=4
tries=3
requeue=
suffix=''
keep_caches=yes

# After an edit, `slurm submit` leaves a newer script here, so that this job keeps its place in the queue.
newer=$folder/logs/$SLURM_JOB_ID
if [[ ! $0 -ef $newer.sbatch ]]; then
    [ ! -f "$newer.next" ] || mv -f -- "$newer.next" "$newer.sbatch"
    [ ! -f "$newer.sbatch" ] || exec "$BASH" -- "$newer.sbatch"
fi

# Open the log here: if Slurm could not open it, every job in the chain would fail in turn.
exec >>"$folder/logs/$SLURM_JOB_ID.log" 2>&1 || exec >>~/"$SLURM_JOB_NAME-$SLURM_JOB_ID.log" 2>&1

type module >/dev/null 2>&1 || . /etc/profile # some sites define it only in login shells
module load singularity
(: "${TMPDIR:-}") || undefined=node_local_dir
python=python
container=(RUNTIME) # replaced below by the command that enters the image
srun=()
binds=(/gpfs "${TMPDIR:-/tmp}")
caches="${TMPDIR:-/tmp}/diloco-$SLURM_JOB_ID"
export NCCL_SOCKET_IFNAME=ib0,ib1,ib2,ib3
export NCCL_IB_HCA=mlx5_0,mlx5_1,mlx5_4,mlx5_5
export GLOO_SOCKET_IFNAME=ib0
export NCCL_NVLS_ENABLE=0
export HF_HUB_OFFLINE=1
export HF_DATASETS_OFFLINE=1
export TRANSFORMERS_OFFLINE=1
export WANDB_MODE=offline
export TRITON_CACHE_DIR="$caches/triton"
export TORCHINDUCTOR_CACHE_DIR="$caches/inductor"
# add_mount PATH [create]: mount a path of this host under its own name, and a link's target as well.
# A missing path may be in the image, or be the prefix of files.
mounts=()
add_mount() {
    local name=$1 path mounted
    [[ $name == /* ]] || name=$PWD/$name
    [ -z "${2:-}" ] || mkdir -p "$name"
    for path in "$name".*; do [[ -e $name || ! -e $path ]] || name=${name%/*}; done
    [ -e "$name" ] || return 0
    for path in "$(realpath "$name")" "$(realpath --no-symlinks "$name")"; do
        while [[ $path == *[,:]* ]]; do path=${path%/*}; done # these separate mounts, so take a parent
        for mounted in '' "${mounts[@]}" "${binds[@]}"; do [[ ${path:-/}/ != "${mounted:-/}"/* ]] || continue 2; done
        mounts+=("$path")
    done
}
add_mount "$PWD"
add_mount ./outputs create
export TORCHTITAN_DILOCO_TOKENS=${TORCHTITAN_DILOCO_TOKENS:-${XDG_CONFIG_HOME:-$HOME/.config}/torchtitan-diloco}
add_mount "$TORCHTITAN_DILOCO_TOKENS"
runtime=("$(type -P apptainer || type -P singularity || echo apptainer)" exec --nv)
for path in "${binds[@]}" "${mounts[@]}"; do runtime+=(--bind "$path"); done
runtime+=(--pwd "$PWD" /images/diloco.sif)
[ "${container[0]:-}" != RUNTIME ] || container=("${runtime[@]}" "${container[@]:1}")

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

