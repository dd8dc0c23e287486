"""The checks of ``selftest``. Each returns what it observed, or raises CheckFailed or Skipped."""

import importlib.util
import json
import os
import shlex
import signal
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from torchtitan_diloco.island.accelerator import VISIBLE
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.script import shell_function
from torchtitan_diloco.store.folder import RunPaths, step_name
from torchtitan_diloco.workflows.run.command import visible_gpus
from torchtitan_diloco.workflows.run.selftest.trial import (
    MOST_RANKS,
    SETTINGS,
    CheckFailed,
    Trial,
    first_errors,
    for_reference,
    require,
    tiny_run,
)

Options = dict[str, object]

TOLERANCE = 0.02
"""Largest relative difference between losses that should agree. GPUs compute in bfloat16 and the CPU in float32."""
LEAST_GAIN = 0.02
"""By how much the held-out loss must fall between two validations. Weight decay alone gains less."""

HUB: Options = {"transport.kind": "hub"}
PACED: Options = {"debug.pace_step_seconds": 0.25}
STREAMING: Options = {"semi_sync.fragments": 2, "semi_sync.overlap": 1}
METHODS: dict[str, Options] = {
    "diloco": {"semi_sync.method": "diloco", **HUB, **STREAMING},
    "local_sgd": {"semi_sync.method": "local_sgd"},
    "decoupled": {
        "semi_sync.method": "decoupled",
        "semi_sync.decoupled.quorum": 2,
        **HUB,
        **STREAMING,
        **PACED,
    },
    "gossip": {"semi_sync.method": "gossip", **HUB},
    "sync": {"semi_sync.method": "sync"},
    "sync-nccl": {"semi_sync.method": "sync", "transport.all_reduce": "nccl"},
}
ALONE: Options = {"semi_sync.method": "none", "islands": 1}
ON_CPU = dict.fromkeys(VISIBLE, "")

FABRIC = "fabric"
"""The name of the check of the network between an island's nodes, and of the folder that holds its files."""
LEAST_FABRIC_SHARE = 0.1
"""The share of ``fabric_gbit`` that FSDP's collectives must reach. docs/reference/large-models.md gives the reason."""
_FABRIC_REMEDY = (
    "compare the profile's address_suffix, interfaces and env with the centre's guide, check that NCCL finds its network "
    "plug-in, and repeat with NCCL_DEBUG=INFO (docs/guides/large-models.md#test-the-network-between-nodes)"
)
LEAST_GLOO_GBIT = 2.0
"""A lower rate of Gloo suggests a management network, which often has 1 Gbit/s."""
_GLOO_REMEDY = (
    "set the profile's gloo_ifname to the fast network, which `ip -brief address` lists on a compute node"
)

# The nodes meet as in `launch` and `run_node` of slurm/island.sbatch. torchrun needs up to 30 s to kill its ranks.
_FABRIC_STEP = r"""log() { echo "$*" >&2; }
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


class Skipped(Exception):
    """This machine cannot run the check."""


@dataclass
class Suite:
    """Runs trials of two islands in one workspace, with two ranks each if there are four GPUs.

    ``settings`` are the user's, by dotted key.
    """

    workspace: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    timeout_s: float = 600.0
    settings: Mapping[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.gpus = len(visible_gpus({**os.environ, **self.environment}).names)
        self.ranks = MOST_RANKS if self.gpus >= 2 * MOST_RANKS else 1
        self._reference: Trial | None = None

    def trial(self, name: str, options: Options, environment: Mapping[str, str] | None = None) -> Trial:
        variables = {**self.environment, **(environment or {})}
        trial = Trial(self.workspace, name, {"ranks": self.ranks, **options}, variables, self.timeout_s)
        if not self.settings:
            return trial
        is_reference = environment == ON_CPU
        file = self.workspace.absolute() / ("reference.toml" if is_reference else SETTINGS)
        settings = for_reference(self.settings) if is_reference else self.settings
        file.write_text(tiny_run(settings), encoding="utf-8")
        return replace(trial, config=file)

    def comparable(self, name: str, options: Options, environment: Mapping[str, str] | None = None) -> Trial:
        """Return a trial that starts from the reference's weights. Random initialization depends on the device."""
        weights = RunPaths("initial").island(0).checkpoint / step_name(1)
        start: Options = {"checkpoint.initial_load_path": str(weights)}
        return self.trial(name, start | options, environment)

    def reference(self) -> Trial:
        """Return DiLoCo's run on the CPU, training it on the first call."""
        if self._reference is None:
            self.trial("initial", {**ALONE, "ranks": 1, "training.steps": 1}, ON_CPU).run()
            self._reference = self.comparable("cpu", METHODS["diloco"], ON_CPU).run()
        return self._reference


def require_learning(trial: Trial) -> str:
    first = min(trial.losses().items())[1]
    last = trial.held_out_loss
    require(
        last < first - 0.5, f"the held-out loss is {last:.3f}, after a first training loss of {first:.3f}"
    )
    return f"loss {first:.3f} at first, {last:.3f} held out"


def require_same_losses(trial: Trial, reference: Trial) -> str:
    worst = 0.0
    for kind in ("inner", "validation"):
        losses = trial.losses(kind)
        for step, expected in reference.losses(kind).items():
            require(step in losses, f"step {step} has no {kind} loss")
            worst = max(abs(losses[step] / expected - 1), worst)
            require(
                worst <= TOLERANCE,
                f"step {step} has {kind} loss {losses[step]:.3f}, but {expected:.3f} on the CPU",
            )
    return f"losses within {worst:.2%} of the CPU run"


def require_steady_gains(trial: Trial) -> str:
    losses = sorted(trial.losses("validation").items())
    for (earlier, before), (later, after) in pairwise(losses):
        require(
            after < before - LEAST_GAIN,
            f"the model stopped learning: held-out loss {before:.3f} at step {earlier}, and {after:.3f} at step {later}",
        )
    return f"held-out losses {', '.join(f'{loss:.3f}' for _, loss in losses)}"


def cpu(suite: Suite) -> str:
    return require_learning(suite.reference())


def learning(suite: Suite) -> str:
    """Require that the weights keep learning after syncs and validations, in a new job and in a resumed one."""
    # With one island and no outer momentum, only this island's steps can lower the loss.
    # The rate is low and constant, so that the loss does not level off.
    options: Options = {
        "islands": 1,
        "semi_sync.outer.lr": 1.0,
        "semi_sync.outer.momentum": 0.0,
        "optimizer.lr": 5e-3 if suite.settings.get("optimizer.name") == "Muon" else 1.5e-3,
        "lr_scheduler.decay_ratio": 0.0,
    }
    for steps in (16, 32):
        trial = suite.trial("learning", HUB | options | {"training.steps": steps}).run()
    trained = [event["step"] for event in trial.events(0, "inner")]
    require(trained == [*range(1, 33)], f"resumed after step 16, and trained steps {trained} in all")
    return f"one island kept learning through syncs, validations and a resume: {require_steady_gains(trial)}"


def method(suite: Suite, name: str) -> str:
    """Train two islands. The launcher fails if their global parameters differ."""
    options = METHODS[name]
    if "transport.kind" not in options and importlib.util.find_spec("torchft") is None:
        raise Skipped("needs torchft")
    if "transport.all_reduce" in options and suite.gpus < 2:
        raise Skipped("needs two GPUs")
    reference = suite.reference()
    trial = suite.comparable(name, options).run()
    require(trial.joint_rounds(0), "no slot merged the work of both islands")
    return require_same_losses(trial, reference) if name == "diloco" else require_learning(trial)


def resume(suite: Suite) -> str:
    """Stop after an asynchronous save, resume, and compare with the uninterrupted run. Then check `learning`."""
    reference = suite.reference()
    mode = "async_with_pinned_mem" if suite.gpus else "async"
    saving: Options = {
        "checkpoint.async_mode": mode,
        "checkpoint.interval": 5,
        "debug.pace_step_seconds": 0.5,
    }
    trial = suite.comparable("resume", METHODS["diloco"] | saving)
    with trial.running():
        trial.wait_for(lambda: len(trial.events(0, "inner")) > 5, "six steps")
        trial.stop()
    stopped = max(trial.losses())
    steps = [event["step"] for event in trial.run().events(0, "inner")]
    require(steps == [*reference.losses()], f"stopped at step {stopped}, and trained steps {steps} in all")
    loss, expected = trial.held_out_loss, reference.held_out_loss
    seen = (
        f"resumed at step {stopped}; held-out loss {loss:.3f}, and {expected:.3f} on the CPU without a stop"
    )
    require(abs(loss / expected - 1) <= TOLERANCE, seen)
    return f"{seen}\n{learning(suite)}"


def rejoin(suite: Suite, name: str = "diloco", options: Options | None = None) -> str:
    """Kill an island that has no checkpoint. It has to heal from the run and contribute again."""
    endless: Options = {"training.steps": 100_000, "checkpoint.interval": 100_000, "max-restarts": 1}
    trial = suite.trial(f"rejoin-{name}", METHODS[name] | PACED | endless | (options or {}))
    with trial.running():
        trial.wait_for(
            lambda: any(one["step"] >= 16 for one in trial.joint_rounds(1)), "slots with both islands"
        )
        killed = trial.events(1, "start")[-1]["incarnation"]
        trial.signal_ranks(1, signal.SIGKILL)
        trial.wait_for(
            lambda: trial.joint_rounds(1)[-1]["incarnation"] != killed, "island 1 to contribute again"
        )
        trial.stop()
    steps = trial.events(1, "inner")
    healed = next(event for event in steps if event["incarnation"] != killed)
    seen = f"rejoined at step {healed['step']} with loss {healed['loss']:.3f}, from {steps[0]['loss']:.3f} at first"
    require(healed["loss"] < steps[0]["loss"] - 0.5, seen)
    return seen


def fabric_step_lines(job: Job, folder: Path, timeout_s: float) -> list[str]:
    """Render the job step that runs ``island.fabric_probe`` on all nodes and writes to ``folder``.

    The job script starts the step, because ``selftest`` itself may run in a container that has no srun. The job
    continues if the step fails.
    """
    where = shlex.quote(str(folder))
    return [
        f"ranks={job.ranks} suffix={shlex.quote(job.site.address_suffix)} timeout_s={timeout_s:g}",
        shell_function("resolve"),
        _FABRIC_STEP,
        f"rm -f {where}/result.json; mkdir -p {where}",  # an interrupted job may have left a result
        f"probe_fabric {where}/result.json {job.site.fabric_gbit or 0} >{where}/step.log 2>&1",
    ]


def judge_fabric(folder: Path) -> str:
    """Describe the rates that the step wrote to ``folder``. Raises CheckFailed if it failed, hung or was too slow."""
    file = folder / "result.json"
    result: dict[str, Any] = (
        json.loads(file.read_text()) if file.exists() else {"stage": "start of the ranks"}
    )
    if result["stage"] != "done":
        log = folder / "step.log"
        problem = f"the {result['stage']} did not finish; see {log}"
        text = log.read_text(errors="replace")
        raise CheckFailed("\n".join([problem, first_errors(text, text), _FABRIC_REMEDY]))
    rates = result["gbit"]
    listed = ", ".join(f"{name} {rate:.1f}" for name, rate in rates.items())
    seen = f"{result['layout']}, in Gbit/s per node: {listed}"
    seen += f"\nGloo carries the weights of a sync over {result['interface']}"
    profile_gbit = result["profile_gbit"]
    gloo_gbit = rates["gather over Gloo"]
    if gloo_gbit < LEAST_GLOO_GBIT:
        seen += f", at less than {LEAST_GLOO_GBIT:g} Gbit/s, so a large model would wait; {_GLOO_REMEDY}"
    if not profile_gbit:
        return f"{seen}\nthe rates were not judged, because the site's profile has no fabric_gbit"
    share = min(rates["all-gather"], rates["reduce-scatter"]) / profile_gbit
    seen += f"\nFSDP's collectives reach {share:.1%} of the profile's fabric_gbit ({profile_gbit})"
    require(
        share >= LEAST_FABRIC_SHARE,
        f"{seen}; below {LEAST_FABRIC_SHARE:.0%}, they probably go over TCP\n{_FABRIC_REMEDY}",
    )
    # A site whose whole fabric is slow has no better interface.
    require(gloo_gbit >= min(LEAST_GLOO_GBIT, LEAST_FABRIC_SHARE * profile_gbit), seen)
    return seen


def fabric(suite: Suite) -> str:
    """Judge the collectives that the Slurm job has sent between its nodes."""
    if not (suite.workspace / FABRIC).exists():
        raise Skipped("needs a Slurm job of several nodes; give --site NAME and --nodes 2")
    return judge_fabric(suite.workspace / FABRIC)


CHECKS: dict[str, Callable[[Suite], str]] = {
    "cpu": cpu,
    **{name: partial(method, name=name) for name in METHODS},
    "resume": resume,
    "rejoin": rejoin,
    FABRIC: fabric,
}


def run_check(suite: Suite, name: str) -> dict[str, Any]:
    began = time.monotonic()
    try:
        result, detail = "pass", CHECKS[name](suite)
    except Skipped as reason:
        result, detail = "skip", str(reason)
    except CheckFailed as reason:
        result, detail = "fail", str(reason)
    return {"name": name, "result": result, "seconds": round(time.monotonic() - began, 1), "detail": detail}
