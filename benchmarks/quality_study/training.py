"""One training run of the harness."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from benchmarks.quality_study.inner_loop import InnerLoop
from benchmarks.quality_study.islands import IncompleteMerge, connected
from benchmarks.quality_study.workload import Workload
from harness.virtual_run import VirtualRun
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.errors import Rejected, UserError


class Run(NamedTuple):
    loss: float
    """Held-out loss in nats per token; infinite if the run diverged."""
    tokens: int
    """Tokens that reached the evaluated model, by the islands' own accounts."""
    reason: str = ""
    """Why the run counts as diverged."""


def train(workload: Workload, settings: Mapping[str, Any], seed: int) -> Run:
    """Train with dotted TOML keys. The seed determines the weights and the batches.

    Method "none" trains the first island only, and "sync" one model on the batches of all islands. A run that
    does not merge all its tokens counts as diverged.
    """
    config = workload.config(settings)
    outer, data = config.semi_sync, workload.batches(config, seed)
    if data.shape[1] % outer.num_islands:
        raise UserError(
            f"{outer.num_islands} islands cannot divide a batch of {data.shape[1]}; change the batch"
        )
    data = data.unflatten(1, (1 if outer.method == "sync" else outer.num_islands, -1))
    data = data[:, :1] if outer.traits.standalone else data
    loop = InnerLoop(config, workload.replicas(config, data.shape[1], seed), data, workload.schedule(config))
    try:
        if outer.method in ("none", "sync"):
            tokens = _train_one_model(loop)
        elif outer.traits.hub_clock:
            tokens = _train_decoupled(outer, loop)
        else:
            tokens = _train_in_lockstep(outer, loop, f"seed-{seed}")
    except (FloatingPointError, IncompleteMerge, Rejected) as error:
        return Run(math.inf, 0, str(error))
    if tokens != (trained := data.shape[0] * data.shape[1] * loop.tokens):
        return Run(math.inf, tokens, f"it merged {tokens} of {trained} tokens")
    loss = loop.model.evaluate(workload.held_out(config))
    return Run(loss if math.isfinite(loss) else math.inf, tokens)


def _train_one_model(loop: InnerLoop) -> int:
    for step in range(1, len(loop.data) + 1):
        loop.step(step)
    return len(loop.data) * loop.tokens


def _train_in_lockstep(config: SemiSyncConfig, loop: InnerLoop, run_id: str) -> int:
    replicas = [loop.replica(island) for island in range(config.num_islands)]
    with connected(config, replicas, len(loop.data), loop.tokens, run_id) as (methods, sync):
        for step in range(1, len(loop.data) + 1):
            loop.step(step)
            sync(step)
    return _merged_tokens(methods)


def _train_decoupled(config: SemiSyncConfig, loop: InnerLoop) -> int:
    """Train islands of equal speed, whose results arrive after ``overlap`` steps. The first at a step takes it for all."""
    steps = [0] * config.num_islands

    def step_of(island: int, step: int) -> int:
        if not steps[island] == min(steps) == step - 1:
            raise IncompleteMerge(f"island {island} left the lockstep at step {step}")
        if step > max(steps):
            loop.step(step)
        steps[island] = step
        return loop.tokens

    replicas = [loop.replica(island) for island in range(config.num_islands)]
    upload_s = max(config.overlap, 1) - 0.8  # the download takes 0.2
    run = VirtualRun(config, len(loop.data), replicas, step_of, lambda island: 1.0, lambda header: upload_s)
    return _merged_tokens(run.run().islands)


def _merged_tokens(methods: Sequence[Any]) -> int:
    return sum(method.token_account.counts().merged for method in methods)
