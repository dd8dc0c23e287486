"""TorchTitan's validation, applied to the global model, interruptible and safe for ranks with unequal amounts of data."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from torch import nn
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.distributed import utils as dist_utils

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag, outlast_signals
from torchtitan_diloco.observe.scores import Score, mixture_score
from torchtitan_diloco.titan.api import DATA_PARALLEL, BaseValidator, Validator
from torchtitan_diloco.titan.loaders.dataloader import HeldOutLoader
from torchtitan_diloco.titan.loaders.partition import (
    Batch,
    Reader,
    even_batches,
    is_text_loader,
    pad_rows,
    partition,
    stack_rows,
)
from torchtitan_diloco.titan.model.loss import next_token_loss
from torchtitan_diloco.util.logs import without_message
from torchtitan_diloco.util.versions import TITAN_03

CHECKSUMS = 1 << 32


class _Interrupted(Exception):
    """Raised on all ranks to interrupt validation before the next batch."""


class _FollowsRun(BaseValidator):
    """Validates the global model at the run's steps. ``connect`` sets its attributes.

    Attributes:
        stops: Whether to interrupt. It is a collective.
        global_model: Opens the context in which the model holds the parameters to evaluate.
        last_step: The island's final step, which is always validated.
        previous_step: The step before the current one, from which the island may have jumped; None before it joins.
    """

    config: Any

    def __init__(self, config: Any, **arguments: Any) -> None:
        self.config = config
        self.stops: Callable[[], bool] = lambda: False
        self.global_model: Callable[[], AbstractContextManager[None]] = nullcontext
        self.last_step: int | None = None
        self.previous_step: int | None = None
        super().__init__(config, **arguments)

    def connect(
        self,
        global_model: Callable[[], AbstractContextManager[None]],
        last_step: int,
        group: IslandGroup,
        drain: DrainFlag,
    ) -> None:
        self.global_model, self.last_step = global_model, last_step
        self.stops = lambda: group.any(drain.is_set())
        self.validate = drain.watch(self.validate, "validation")  # type: ignore[has-type]

    def should_validate(self, step: int) -> bool:
        """Whether ``step`` has reached or jumped over a multiple of ``freq``. Call once after every step."""
        crossed = False
        if self.previous_step is not None:
            crossed = step // self.config.freq > self.previous_step // self.config.freq
            self.previous_step = step
        return bool(super().should_validate(step)) or crossed or step == self.last_step


class OwnValidator(_FollowsRun):
    """Lets a validator of the user's, which reads its own data, score the global model."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseValidator.Config):
        if not TITAN_03:  # on 0.3, the trainer requires this field of every validator
            enable: bool = False

    def should_validate(self, step: int) -> bool:
        return self.config.enable and super().should_validate(step)

    def validate(self, model_parts: Sequence[nn.Module], step: int) -> None:
        if not self.stops():
            with self.global_model():
                super().validate(model_parts, step)


class IslandValidator(_FollowsRun, Validator):
    """Interruptible validator that leaves training unchanged. All ranks call ``stops`` before every batch.

    Attributes:
        weights: The weight of each training source in the loss, by name.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(Validator.Config):
        """TorchTitan's fields, extended."""

        sequences: int = 0
        """Sequences of one validation, over all ranks; 0 leaves the size to ``steps``."""

    config: Config
    dl_config: Any
    metrics_processor: Any

    def __init__(self, config: Config, **arguments: Any) -> None:
        with without_message("Setting validation steps to -1 might cause hangs"):
            super().__init__(config, **arguments)
        self.loss_fn: Any = next_token_loss(self.loss_fn)
        self.weights: dict[str, float] = {}
        self._tokens = self._checksum = 0
        self._sources: dict[str, Callable[[int], Iterable[Batch]]] | None = None
        self._current = ""  # the source of the pass in progress
        self._loader, self.dl_config = (
            self.dl_config,
            self,
        )  # upstream has it build a loader for every validation

    def build(self, **arguments: Any) -> Iterator[Any]:
        """The batches of one pass, equally many on all ranks. Raises UserError if there are none."""
        dims, rows = self.parallel_dims, arguments["local_batch_size"]
        batches = self._sources[self._current](rows) if self._sources else self._open(arguments)
        if dims.pp_enabled:
            batches = (pad_rows(batch, rows) for batch in batches)
        mesh = dims.get_mesh(DATA_PARALLEL) if dims.dp_enabled else None
        empty = True
        for batch in even_batches(batches, mesh, self.local_batch_size // rows):
            if self.stops():
                raise _Interrupted
            empty = False
            self._count(batch[1])
            yield batch
        if empty:
            raise UserError(
                f"validation.dataset_path: no rank has enough text for one sequence of {self.seq_len} tokens; use a "
                "larger dataset, or set validation.enable = false"
            )

    def _count(self, labels: torch.Tensor) -> None:
        valid = labels != IGNORE_INDEX
        self._tokens += int(valid.sum())
        self._checksum = (self._checksum + int((labels * valid).cumsum(-1).sum())) % CHECKSUMS

    def _sample(self) -> dict[str, int]:
        """Identify the validated sequences, however they were divided among ranks and batches. Collective."""
        sums = [self._tokens, self._checksum]
        if self.parallel_dims.dp_enabled:
            mesh = self.parallel_dims.get_mesh(DATA_PARALLEL)
            sums = [int(dist_utils.dist_sum(torch.tensor(n, device=mesh.device_type), mesh)) for n in sums]
        return {"tokens": sums[0], "checksum": sums[1] % CHECKSUMS}

    def _open(self, arguments: dict[str, Any]) -> Any:
        """The loader of a rank. Every island validates on the whole set."""
        text = is_text_loader(self._loader)
        loader = self._loader.build(**(arguments | {"dp_world_size": 1, "dp_rank": 0} if text else arguments))
        outlast_signals(loader)
        if text:
            partition(
                loader,
                loader,
                Reader(rank=arguments["dp_rank"], ranks=arguments["dp_world_size"]),
                "validation",
            )
        return loader

    def _select(self) -> dict[str, Callable[[int], Iterable[Batch]]]:
        """Return this rank's part of a fixed sample, by source; empty if every validation builds a new loader."""
        config, ranks = self.config, self.dp_world_size
        common = {"tokenizer": self.tokenizer, "seq_len": self.seq_len}
        if isinstance(config.dataloader, HeldOutLoader.Config):
            loader: HeldOutLoader = config.dataloader.build(
                dp_world_size=ranks, dp_rank=self.dp_rank, local_batch_size=self.local_batch_size, **common
            )
            limit = config.steps * self.local_batch_size * ranks if config.steps > 0 else config.sequences
            return dict(loader.by_source(limit))
        if not config.sequences:
            return {}
        # TorchTitan's loaders pack each rank's documents into batches, so every rank reads the same single sequences.
        stream = self._open({"dp_world_size": 1, "dp_rank": 0, "local_batch_size": 1, **common})
        own = list(islice(stream, self.dp_rank, config.sequences, ranks))
        return {"": lambda rows: stack_rows(own, rows)}

    def validate(self, model_parts: Sequence[nn.Module], step: int) -> None:
        """Run validation. An interrupted pass reports no loss, since it covers fewer samples."""
        if self.stops():
            return
        self._tokens = self._checksum = 0
        self.metrics_processor.validation_sample = self._sample
        # Starting a torch DataLoader draws a seed from the CPU generator.
        with torch.random.fork_rng(devices=[]), suppress(_Interrupted):
            if self._sources is None:
                self._sources = self._select()
            with self.global_model():
                self._score(model_parts, step, list(self._sources))
        for part in model_parts:
            part.train()

    def _score(self, model_parts: Sequence[nn.Module], step: int, names: list[str]) -> None:
        """Run one of TorchTitan's passes for each source, since a pass returns only its mean, and log the result."""
        if len(names) < 2:
            self._current = "".join(names)
            super().validate(model_parts, step)
            return
        sources, before = {}, 0
        for name in names:
            self._current = name
            with self.metrics_processor.withhold_validation() as losses:
                super().validate(model_parts, step)
            tokens = self._sample()["tokens"]
            sources[name] = Score(losses[0], tokens - before)
            before = tokens
        loss = mixture_score(sources, self.weights).loss
        self.metrics_processor.log_validation(loss, step, sources=sources, weights=self.weights)
