"""The check of the network between an island's nodes: a job step that runs ``island.fabric_probe``, and its verdict.

The job script starts the step, because ``selftest`` itself may run in a container that has no srun.
"""

import json
import shlex
from pathlib import Path
from typing import Any

from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import shell_function
from torchtitan_diloco.workflows.run.selftest.trial import CheckFailed, first_errors, require

FABRIC = "fabric"
"""The name of the check, and of the folder that holds its files."""
LEAST_SHARE = 0.1
"""The share of ``fabric_gbit`` that FSDP's collectives must reach. docs/reference/large-models.md gives the reason."""
REMEDY = (
    "compare the profile's address_suffix, interfaces and env with the centre's guide, check that NCCL finds its network "
    "plug-in, and repeat with NCCL_DEBUG=INFO (docs/guides/large-models.md#test-the-network-between-nodes)"
)

# The nodes meet as in `launch` and `run_node` of slurm/island.sbatch. torchrun needs up to 30 s to kill its ranks.
_STEP = r"""log() { echo "$*" >&2; }
probe_node() {
    local code is_host=0
    resolve "$SLURMD_NODENAME" || exit 2
    [ "$SLURMD_NODENAME" != "$rendezvous_node" ] || is_host=1
    mkdir -p "$caches"
    timeout -k 60 "$timeout_s" "$python" -m torch.distributed.run --nnodes "$step_nodes" --nproc-per-node "$ranks" \
        --rdzv-backend c10d --rdzv-id "$SLURM_JOB_ID" --rdzv-endpoint "$rendezvous" --local-addr "$address" \
        --rdzv-conf "is_host=$is_host,read_timeout=600" -m torchtitan_diloco.island.fabric_probe "$@"
    code=$?
    [ "$code" != 124 ] || log "error: timed out after $timeout_s s (--timeout)"
    rm -rf "$caches"
    exit "$code"
}
probe_fabric() (
    shopt -s lastpipe
    resolve "$SLURMD_NODENAME" || exit 2
    port=$((10000 + SLURM_JOB_ID % 10000))
    while (: >"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done
    export rendezvous=$address:$port rendezvous_node=$SLURMD_NODENAME step_nodes=$SLURM_JOB_NUM_NODES
    export python ranks suffix caches timeout_s
    exec_step "$step_nodes" "$SLURM_JOB_NODELIST" \
        bash -O lastpipe -c "$(declare -f log resolve probe_node); probe_node \"\$@\"" node "$@"
)"""


def step_lines(job: Job, folder: Path, timeout_s: float) -> list[str]:
    """Render the lines that probe all nodes of the job and write to ``folder``. The job goes on if they fail."""
    where = shlex.quote(str(folder))
    return [
        f"ranks={job.ranks} suffix={shlex.quote(job.site.address_suffix)} timeout_s={timeout_s:g}",
        shell_function("resolve"),
        _STEP,
        f"rm -f {where}/result.json; mkdir -p {where}",  # an interrupted job may have left a result
        f"probe_fabric {where}/result.json {job.site.fabric_gbit or 0} >{where}/step.log 2>&1",
    ]


def judge(folder: Path) -> str:
    """Describe the rates that the step wrote to ``folder``. Raises CheckFailed if it failed, hung or was too slow."""
    file = folder / "result.json"
    result: dict[str, Any] = (
        json.loads(file.read_text()) if file.exists() else {"stage": "start of the ranks"}
    )
    if result["stage"] != "done":
        log = folder / "step.log"
        problem = f"the {result['stage']} did not finish; see {log}"
        text = log.read_text(errors="replace")
        raise CheckFailed("\n".join([problem, first_errors(text, text), REMEDY]))
    rates = result["gbit"]
    listed = ", ".join(f"{name} {rate:.1f}" for name, rate in rates.items())
    seen = f"{result['layout']}, in Gbit/s per node: {listed}"
    if not result["profile_gbit"]:
        return f"{seen}\nthe rates were not judged, because the site's profile has no fabric_gbit"
    share = min(rates["all-gather"], rates["reduce-scatter"]) / result["profile_gbit"]
    seen += f"\nFSDP's collectives reach {share:.1%} of the profile's fabric_gbit ({result['profile_gbit']})"
    require(share >= LEAST_SHARE, f"{seen}; below {LEAST_SHARE:.0%}, they probably go over TCP\n{REMEDY}")
    return seen
