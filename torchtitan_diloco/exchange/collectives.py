"""Interface for per-step collectives between islands, which all share one process group at a time.

Each rank holds one instance; rank r of all islands forms a group. ``gloo.ft_manager`` implements it with TorchFT's
Manager.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch


def first_line(error: BaseException) -> str:
    """Describe a collective's error without its C++ stack trace. The result is never "", which would mean success."""
    return str(error).strip().partition("\n")[0] or type(error).__name__


@dataclass(slots=True)
class Cost:
    """This rank's all-reduce cost: seconds waited and bytes sent (equal to bytes received)."""

    seconds: float = 0.0
    sent: int = 0


class Unproven(RuntimeError):
    """A member of a process group has not proven that it holds the run's token."""

    def __init__(self, rank: int) -> None:
        super().__init__(f"member {rank} of the group does not hold the run's token")


class Lockstep(ABC):
    """Cross-island collectives of one rank. Calls block; only ``average`` is called during a training step."""

    cost: Cost
    patience_s: float
    """How long to wait for other islands."""

    @abstractmethod
    def ask(self, step: int) -> bool:
        """Request the quorum for the step after ``step``. Return False on timeout."""

    @property
    @abstractmethod
    def is_new(self) -> bool:
        """Whether the group has changed or its islands are at different steps."""

    @property
    @abstractmethod
    def islands(self) -> tuple[int, ...]:
        """Island ids in group order. A misconfigured id may appear twice."""

    @abstractmethod
    def connect(self) -> None:
        """Connect the group if necessary. Raises RuntimeError on failure."""

    def authenticate(self) -> None:  # noqa: B027 - optional
        """Have the connected members prove that they hold the run's token. Raises WrongToken or RuntimeError."""

    def connect_devices(self) -> None:  # noqa: B027 - optional
        """Connect the accelerators, once all members are known to be compatible. Raises RuntimeError on failure."""

    @abstractmethod
    def gather(self, message: bytes) -> list[bytes]:
        """All-gather one message per member, in group order. Raises RuntimeError."""

    @abstractmethod
    def broadcast(self, tensor: torch.Tensor, source: int) -> None:
        """Overwrite ``tensor`` (contiguous, on the CPU) by that of the group's member ``source``. Raises RuntimeError."""

    @abstractmethod
    def average(self, tensor: torch.Tensor) -> None:
        """Replace ``tensor`` by its mean over the group. Never raises; after an error it does nothing, see ``errored``."""

    @abstractmethod
    def vote(self, ballot: torch.Tensor) -> torch.Tensor:
        """The elementwise maximum of all ballots (int64, 1-D, equally long). Raises RuntimeError."""

    @property
    @abstractmethod
    def errored(self) -> bool:
        """Whether something went wrong on this rank since ``ask``."""

    @property
    def cause(self) -> str:
        """Why the last ``ask`` or a later call failed on this rank; "" if none did or the reason is unknown."""
        return ""

    @abstractmethod
    def fail(self, reason: str) -> None:
        """Abort the step and disconnect, so that peers notice immediately."""

    @abstractmethod
    def commit(self) -> bool:
        """Whether no rank of this island has failed; the same on all of them. Once after each ``ask`` that was used."""

    @abstractmethod
    def close(self) -> None:
        """Leave the group. Idempotent."""
