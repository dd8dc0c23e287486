"""Run one island of TorchTitan's DiLoCo or local SGD (torchtitan.experiments.torchft), the baseline of several benchmarks.

    python -m benchmarks.torchft_island --job.config_file FILE.toml --island.id N [--section.key value ...]

The script reads our TOML, so that model, data, batch, inner optimizer, H and step time match. ``fragments``, ``overlap``,
``mix_alpha`` and ``island.own_sync_every`` become upstream's fragments, sync delay, update alpha and sync steps. The trainer,
exchange and outer optimizer are upstream's, unchanged, with these additions:

- It runs on the CPU, with the same adaptations as our trainer (``torchtitan_diloco.titan.cpu``).
- It advertises MASTER_ADDR, since the machine's host name is unreachable from a network namespace.
- A hook before DiLoCo's pads each inner step to ``debug.pace_step_seconds``, as our trainer does.
- The outer SGD takes the rate and momentum of ``[semi_sync.outer]``. TorchFT accepts any, but TorchTitan fixes 0.7 and 0.9.

Upstream's quantization (``should_quantize``) needs an accelerator, so deltas are always float32.

With ``checkpoint.enable``, islands may leave and rejoin. The remaining islands commit without them, and a returning
island copies the model and optimizer from a peer, since nothing is written to disk.

``inner`` and ``round`` events are written to the same place as ours. The ``tokens`` of a round are this island's alone. They
are counted as our token account counts them: a step is lost if a result, a failed commit or a heal overwrites it before it is
sent, even if ``mix_alpha`` keeps a share of it.

The environment must be that of a single rank, with MASTER_ADDR set to this island's address.
"""

import hashlib
import logging
import os
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any
from unittest.mock import patch

socket.gethostname = lambda: os.environ["MASTER_ADDR"]  # torchft takes it as a default argument, at import

import torch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.experiments.torchft import trainer as upstream
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.config.job_config import FaultTolerance
from torchtitan.experiments.torchft.diloco import fragment_llm
from torchtitan.experiments.torchft.optimizer import TorchFTOptimizersContainer
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.trainer import Trainer

from torchtitan_diloco.config.load import load_config, take_config_file
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.store.events import INCARNATION, Trace
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import init_logger
from torchtitan_diloco.titan.attributes import alias
from torchtitan_diloco.titan.metrics import IslandMetrics
from torchtitan_diloco.train import end
from torchtitan_diloco.util.process import die_with_parent
from torchtitan_diloco.util.versions import TITAN_03

if not TITAN_03:
    from torchtitan.experiments.torchft.optimizer import TorchFTOptim

    from torchtitan_diloco.titan.engine import as_microbatch
    from torchtitan_diloco.titan.installed import internals

NEVER = 1 << 40


class PacedTrainer(FaultTolerantTrainer):
    """Upstream's trainer with step pacing and an event log."""

    @dataclass(kw_only=True, slots=True)
    class Config(FaultTolerantTrainer.Config):
        island: int = 0
        """Number of this island."""
        pace_step_seconds: float = 0.0
        """Stretch every inner step to this wall time by sleeping."""
        tokens_per_step: int = 0
        outer_lr: float = 0.7
        outer_momentum: float = 0.9

    config: Config
    metrics_processor: IslandMetrics

    if not TITAN_03:
        ft_manager = alias("engine.ft_manager")
        model_parts = alias("engine.model_parts")
        ntokens_seen = alias("engine.ntokens_seen")
        optimizers = alias("engine.optim.optimizers")
        step = alias("engine.num_completed_steps")

        def microbatch_generator(self, batches: Any) -> Any:
            self.metrics_processor.num_flops_per_token = internals.flops_per_token(self.engine)
            return super().microbatch_generator(map(as_microbatch, batches))

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        cpu.adapt_model(self.model_parts)
        self.trace = Trace(Path(config.dump_folder), config.island, os.environ.get(INCARNATION, "torchft"))
        self.trace.state("running")
        self.metrics_processor.trace = self.trace
        self.metrics_processor.last_step = config.training.steps
        self.metrics_processor.tokens_per_step = config.tokens_per_step
        # Hooks run in the order of their registration, and DiLoCo's comes when training begins.
        self.optimizers.register_step_post_hook(self._rest)
        self._vote: tuple[int, bool] | None = None  # this step's slot, and whether it was committed
        self._unsent = [0] * config.fault_tolerance.num_fragments  # own steps in each fragment's weights
        # The only place where torchft reports a slot's outcome.
        commits = logging.getLogger("torchft_commits")
        commits.setLevel(logging.INFO)
        commits.addFilter(self._note_commit)

    def train(self) -> None:
        build = upstream.maybe_semi_sync_training

        def configured(*arguments: Any, **options: Any) -> Any:
            diloco = build(*arguments, **options | {"fragment_fn": fragment_llm})
            self.fragments = getattr(diloco, "_fragments", [])  # LocalSGD has none
            for fragment in self.fragments:
                for group in fragment._outer_optimizer.param_groups:
                    group.update(lr=self.config.outer_lr, momentum=self.config.outer_momentum)
            return diloco

        with patch.object(upstream, "maybe_semi_sync_training", configured):
            super().train()

    def train_step(self, data_iterator: Any) -> None:
        self._began = time.monotonic()
        self.trace.step = (
            self.step if TITAN_03 else self.step + 1
        )  # the engine counts a step after its update
        version = self.ft_manager.manager.current_step()
        super().train_step(data_iterator)
        self._account_for_step(version)
        self.metrics_processor.end_step(time.monotonic() - self._began)

    def _rest(self, *_: Any) -> None:
        time.sleep(max(0.0, self._began + self.config.pace_step_seconds - time.monotonic()))
        self._rested = time.monotonic()

    def _note_commit(self, record: Any) -> bool:
        self._vote = (record.step, record.commit_result)
        return False  # no human-readable message

    def _account_for_step(self, version: int) -> None:
        """Count the step in every fragment, and log its slot. ``version`` is the manager's step before it."""
        slot, committed = self._vote or (None, False)
        self._vote = None
        healed = self.ft_manager.manager.current_step() != version + committed
        self._unsent = [0 if healed else steps + 1 for steps in self._unsent]
        if slot is None:
            return
        fragment = slot % len(self._unsent)
        if committed:
            self._trace_round(slot, self._unsent[fragment] - self.config.fault_tolerance.fragment_sync_delay)
        if committed or self.fragments:  # after a failed commit, only DiLoCo restores the global parameters
            self._unsent[fragment] = 0

    def _trace_round(self, slot: int, steps: int) -> None:
        """Log a committed slot, whose delta held ``steps`` of this island's own steps."""
        seconds = time.monotonic() - self._rested
        self.trace.step = self.step  # a heal may have moved it
        fragment = slot % len(self._unsent)
        shared = self.model_parts[0].parameters()
        if self.fragments:
            shared = self.fragments[fragment].original_parameters.values()
        digest = hashlib.sha256()
        for tensor in shared:
            digest.update(local_part(tensor.detach()).view(torch.uint8).numpy())
        self.trace.event(
            "round",
            round=slot,
            fragment=fragment,
            version=slot + 1,
            tokens=steps * self.metrics_processor.tokens_per_step,
            exchange_s=seconds,
            stall_s=seconds,
            committed=True,
            digest=digest.hexdigest(),
        )


def same_fields(target: Any, source: Any) -> dict[str, Any]:
    return {f.name: getattr(source, f.name) for f in fields(target) if hasattr(source, f.name)}


def upstream_config(words: Sequence[str]) -> PacedTrainer.Config:
    resolved = load_config(*take_config_file(list(words))).one_island()
    ours = trainer_config(resolved)
    islands, exchange_s = ours.semi_sync.num_islands, ours.transport.exchange_timeout_s
    cpu.adapt_config(ours, ours.written)
    config = PacedTrainer.Config(**same_fields(Trainer.Config, ours))
    # The loader sees a single island: upstream splits batches by data-parallel rank across all islands.
    config.dataloader.num_islands, config.dataloader.island_id = 1, 0
    # Upstream's fault-tolerant trainer never passes the output layer to the (equivalent) chunked loss.
    config.loss = CrossEntropyLoss.Config(global_vocab_size=ours.model_spec.model.vocab_size)
    optimizer = TorchFTOptimizersContainer.Config(
        **same_fields(TorchFTOptimizersContainer.Config, ours.optimizer)
    )
    come_and_go = ours.checkpoint.enable
    saving = {"interval": NEVER, "enable_ft_dataloader_checkpoints": False}
    if TITAN_03:
        config.optimizer = optimizer
        config.checkpoint = TorchFTCheckpointManager.Config(enable=come_and_go, **saving)
    else:
        config.optim = TorchFTOptim.Config(
            **same_fields(TorchFTOptim.Config, ours.optim) | {"optimizer": optimizer}
        )
        config.checkpointer = TorchFTCheckpointManager.Config(**saving) if come_and_go else None
        config.validator = None
    config.fault_tolerance = FaultTolerance(
        enable=True,
        replica_id=ours.island.id,
        group_size=islands,
        min_replica_size=1 if come_and_go else islands,
        semi_sync_method=ours.semi_sync.method,
        sync_steps=ours.island.own_sync_every or ours.semi_sync.sync_every,
        num_fragments=ours.semi_sync.fragments,
        fragment_sync_delay=ours.semi_sync.overlap,
        fragment_update_alpha=ours.semi_sync.mix_alpha,
        process_group="gloo",
        process_group_timeout_ms=int(1000 * exchange_s),
    )
    config.tokens_per_step = resolved.config.training.local_batch_size * ours.training.seq_len
    config.outer_lr, config.outer_momentum = ours.semi_sync.outer.lr, ours.semi_sync.outer.momentum
    config.island, config.pace_step_seconds = ours.island.id, ours.pace_step_seconds
    os.environ["TORCHFT_LIGHTHOUSE"] = ours.lighthouse.address
    # Without this, a trainer exits immediately when the Lighthouse does not respond.
    os.environ["TORCHFT_QUORUM_RETRIES"] = "10"
    return config


def main(words: Sequence[str]) -> None:
    train(upstream_config(words))


def train(config: PacedTrainer.Config) -> None:
    die_with_parent()
    init_logger()
    trainer = config.build()
    try:
        trainer.train()
    finally:
        trainer.close()
    trainer.trace.event("end", tokens=trainer.ntokens_seen)
    trainer.trace.state("done")
    trainer.trace.close()
    end(0)


if __name__ == "__main__":
    main(sys.argv[1:])
