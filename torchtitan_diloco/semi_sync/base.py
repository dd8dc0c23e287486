"""The interface, inputs and registry of semi-synchronous methods."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import torch

from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.data.reading.listed import ListedSource
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.collectives import Lockstep
from torchtitan_diloco.exchange.gossip.mailbox import MakeMailbox
from torchtitan_diloco.exchange.hub_client.state_transfer import EarlyDownload
from torchtitan_diloco.exchange.transport import Transport
from torchtitan_diloco.island.group import IslandGroup
from torchtitan_diloco.island.lifecycle.drain import DrainFlag
from torchtitan_diloco.island.parameters import IslandParameters
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.history.amendments import Amendment
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.history.stages import Plan
from torchtitan_diloco.outer.registry import METHOD, Registry
from torchtitan_diloco.semi_sync.data.assignment import SampleFeed
from torchtitan_diloco.semi_sync.data.counted import CountedBatches
from torchtitan_diloco.store.events import Trace

logger = logging.getLogger(__name__)


class Losses(Protocol):
    """The training losses, in nats per token. All ranks make each call together, and the gateway's result counts."""

    def take(self) -> list[tuple[float, float]]:
        """Return the loss and the learning rate of each inner step since the previous call."""
        ...

    def compare(self, steps: int) -> tuple[list[float], list[float]]:
        """Return the losses on the latest steps' batches with the present weights, and with the global parameters."""
        ...

    def along_delta(self, steps: int, reach: float) -> list[float]:
        """Return those losses with the global parameters, moved ``reach`` times the way to the present weights."""
        ...


@dataclass(slots=True)
class Setup:
    """The inputs of a method on each rank of the island.

    Attributes:
        config: The ``[semi_sync]`` table.
        island, run_id: The ids of the island and of its run.
        incarnation, started: The id of this start of the island, and its time in epoch seconds.
        group: Collectives among the island's ranks. Rank 0 is the gateway.
        parameters: This rank's shards of the parameters that the islands exchange.
        trace: The island's event log.
        drain: Set when the island is asked to stop.
        dump_sends: The folder for ``debug.dump_sends``, if that is set.
        steps: Length of the run, in run progress. With ``tokens``, only the length of the learning-rate schedule.
        make_transport: Builds the transport from the merge rule. Called on the gateway only.
        sync_every: The island's override of the run's sync interval.
        settings: Values that must match on all islands.
        feed: The data loader, if it tracks its samples.
        batches: The count of its batches, if it does not.
        ledger: The record of consumed samples, on the gateway.
        make_lockstep: Connects this rank to the other islands, for methods that act within inner steps.
        replica: The training state that such methods act on.
        make_mailbox: Opens point-to-point messaging with the other islands. Called on the gateway only.
        probe: Returns the model's logits (positions, vocabulary) on a text common to all islands. Called on all ranks.
        log_metrics: Writes scalars to TensorBoard and W&B at the current step. Called on all ranks.
        gateways: ``island.gateways``.
        background: Whether the method and the transport allow sending from a background thread.
        rewarm_steps: Length of the learning-rate warm-up after the inner optimizer's state was lost.
        tokens: The token budget, for methods with the trait ``token_budget``.
        step_tokens: Tokens of one inner step of this island; 0 if unknown.
        rollback_rewarm_steps: Like ``rewarm_steps``, after a rollback and for a probation.
        on_rollback: Called on all ranks when the island follows a rollback, with the run's rollbacks and the last of the
            island's steps that survives.
        pack_record: Returns the packed model record, which a hub adds to its milestones.
        losses: Lets the guard judge the island's progress by its loss.
        cooldown_start: With ``training.cooldown_tokens``, the merged tokens at which the learning rate begins to decay.
        lost_checkpoints: Returns the error to raise if the island's checkpoints are gone and its hub lacks the model too.
        checkpoints: The folder of the island's checkpoints, if it saves any.
        site: The name of the island's cluster, for messages.
        starts_together: Whether one launcher starts all of the run's islands.
        request_checkpoint: Called on all ranks to save after the current step, whatever the interval.
        weights_at: The islands that load pretrained weights, as far as this island's settings show.
        tokens_ahead: Returns the tokens that the island can train in the rest of its job; 0 if that is unknown.
        defaults: Those with which the island has read its file. A join raises OtherDefaults if they yield to the run's.
        has_hub: Whether a hub keeps the run's model.
        early_download: Fetches a hub's state while the checkpoint loads, on the gateway.
        stages: Those in the island's file.
        sources: Those in the island's file, in its order.
    """

    config: SemiSyncConfig
    steps: int
    island: int
    incarnation: str
    started: float
    run_id: str
    group: IslandGroup
    parameters: IslandParameters
    trace: Trace
    drain: DrainFlag
    make_transport: Callable[..., Transport]
    sync_every: int | None = None
    settings: dict[str, Any] = field(default_factory=dict)
    feed: SampleFeed | None = None
    ledger: Ledger | None = None
    dump_sends: Path | None = None
    make_lockstep: Callable[[IslandGroup], Lockstep] | None = None
    replica: Replica | None = None
    make_mailbox: MakeMailbox | None = None
    probe: Callable[[], torch.Tensor] | None = None
    log_metrics: Callable[[dict[str, Any]], None] = lambda metrics: None
    gateways: int | str = 1
    background: bool = False
    rewarm_steps: int = 0
    tokens: int | None = None
    step_tokens: int = 0
    rollback_rewarm_steps: int = 0
    on_rollback: Callable[[Sequence[Rollback], int], None] = lambda rollbacks, step: None
    pack_record: Callable[[], bytes] = bytes
    losses: Losses | None = None
    cooldown_start: int = 0
    site: str = ""
    starts_together: bool = False
    request_checkpoint: Callable[[], None] = lambda: None
    lost_checkpoints: Callable[[], str] = str
    weights_at: tuple[int, ...] = ()
    tokens_ahead: Callable[[], int] = int
    defaults: RunDefaults = field(default_factory=RunDefaults)
    early_download: EarlyDownload | None = None
    batches: CountedBatches | None = None
    has_hub: bool = False
    checkpoints: Path | None = None
    stages: Plan = field(default_factory=list)
    sources: Sequence[ListedSource] = ()

    @property
    def judges_loss(self) -> bool:
        return self.losses is not None and self.config.guard.judges_loss


class Discarded(Exception):
    """Discard the current inner step and its gradients. Raised on all ranks of the island."""


class SemiSync(ABC):
    """Base class of methods. All ranks of the island make each call together, at the same inner step.

    Steps are the island's own, counted from the beginning of the run, unless described as run progress.

    The trainer calls a method from the training thread, in this order:

    1. ``restore`` with a checkpoint, or ``begin`` with pretrained weights.
    2. ``join``.
    3. ``inner_step`` and ``after_inner_step`` for each step, and ``state`` for each checkpoint.
    4. ``save_and_leave`` at the walltime or on a signal.
    5. ``leave``.

    Args:
        setup: The settings, the model's parameters and the island's connections.
    """

    _outdated_checkpoints = 0
    inherited_tokens: int | None = None
    """In a branch of a run with a token budget, the tokens that it had merged. They are set before ``begin``."""
    inherited_amendments: tuple[Amendment, ...] = ()
    """In a branch, the amendments of the initial outer state. They are set before ``begin``."""

    @abstractmethod
    def __init__(self, setup: Setup) -> None: ...

    @property
    def rollbacks(self) -> tuple[Rollback, ...]:
        """The rollbacks that the island has followed."""
        return ()

    def begin(self, progress: int) -> int:
        """Start the run at ``progress`` from pretrained weights, and return the corresponding island step.

        Called before ``join``, instead of ``restore``.
        """
        return progress

    @abstractmethod
    def join(self, step: int) -> int:
        """Join the run with local state at ``step``, before the first inner step.

        Returns the step to continue from. Raises UserError or Resumable.
        """

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        """Call ``train(step)``, retrying whenever it raises ``Discarded``.

        Returns the completed step, which differs from ``step`` if the island healed first. No step runs if the heal reaches
        the end of the run. Raises UserError or Resumable.
        """
        train(step)
        return step

    def after_backward(self) -> None:  # noqa: B027 - most methods leave gradients alone
        """Run after each backward pass (several per step with gradient accumulation), before the gradients are used."""

    @abstractmethod
    def after_inner_step(self, step: int, tokens: int) -> int:
        """Run after inner step ``step``, which consumed ``tokens`` tokens.

        Returns the step to continue from: ``step``, or the source island's step after a heal.
        """

    def progress(self, step: int) -> int:
        """Convert an island step to run progress."""
        return step

    def schedule_step(self, step: int) -> int:
        """Return the position in the inner learning-rate schedule after an island step."""
        return self.progress(step)

    def batch_scale(self) -> int:
        """Return the factor on the configured gradient accumulation steps of the next step, equal on all ranks."""
        return 1

    def lr_scale(self) -> float:
        """Return the factor on the inner learning rate of the next step. Identical on all ranks."""
        return 1.0

    def last_step(self) -> int | None:
        """Return the island's final step, or None if it equals the run's step count. A token budget moves it."""
        return None

    def global_parameters(self) -> Sequence[tuple[Fragment, torch.Tensor | None]]:
        """Return the model to evaluate: fragments with their flat float32 values, which only the gateway needs.

        Omitted parameters keep their local values. Called between inner steps; must not change any state.
        """
        return ()

    def mark_checkpoint_outdated(self) -> None:
        """Record that the state has changed without an inner step, so that a step that is already saved is saved again."""
        self._outdated_checkpoints += 1

    def checkpoint_revision(self) -> int:
        """Return a number that distinguishes the island's states at the same step. Identical on all ranks."""
        return self._outdated_checkpoints

    def pause(self) -> None:  # noqa: B027 - most methods have nothing under way between inner steps
        """Finalize pending work before the island checkpoints and stops."""

    def save_and_leave(self, save: Callable[[], None], deadline: float | None = None) -> None:
        """Stop before the end of the run. ``save`` writes a checkpoint, and the job ends at ``deadline`` (epoch seconds)."""
        self.pause()
        self.leave("drain")  # a save may take minutes, and the others need not wait for it
        save()

    def complete(self) -> bool:
        """Return whether nothing is left to exchange after the last inner step. Identical on all ranks."""
        return True

    @abstractmethod
    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        """Return the method's checkpoint state as JSON and flat tensors. Both are empty except on the gateway."""

    @abstractmethod
    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        """Load the result of ``state``, before ``join``. Raises ValueError if it is incompatible.

        Args:
            description: The JSON part, on every rank.
            tensors: The flat tensors, on the gateway.
        """

    @abstractmethod
    def leave(self, reason: str) -> None:
        """Leave the run. Idempotent; also called after a training failure.

        Args:
            reason: "done" at the end of the run, "drain" for a stop before it, or "failure".
        """


_METHODS: Registry[type[SemiSync]] = Registry(METHOD, "method", UserError)


def register_semi_sync(name: str) -> Callable[[type[SemiSync]], type[SemiSync]]:
    """Class decorator: make a method selectable as ``[semi_sync] method = "<name>"``."""

    def register(cls: type[SemiSync]) -> type[SemiSync]:
        _METHODS.register(name, cls, built_in=cls.__module__.startswith(f"{__package__}."))
        return cls

    return register


def method_class(name: str) -> type[SemiSync]:
    """Look up a method. Raises UserError, listing the registered methods, if it is unknown."""
    return _METHODS.find(name)


def make_method(setup: Setup) -> SemiSync:
    """Build the method selected by ``[semi_sync] method``. Raises UserError if it is unknown or unsuitable."""
    if setup.tokens and not setup.config.traits.token_budget:
        raise UserError(
            f'training.tokens: is not supported with semi_sync.method = "{setup.config.method}"; remove it'
        )
    return method_class(setup.config.method)(setup)


def log_skipped_steps(setup: Setup, step: int, target: int, reason: str) -> None:
    """Warn on the gateway if the island jumps forward from ``step`` to ``target``."""
    if target > step and setup.group.is_gateway:
        logger.warning("island %d skips steps %d to %d: %s", setup.island, step + 1, target, reason)
