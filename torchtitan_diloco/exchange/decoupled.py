"""The transport interface of methods whose slots the hub schedules."""

from abc import abstractmethod
from collections.abc import Callable

import torch

from torchtitan_diloco.exchange.hub_client.follower import Follower
from torchtitan_diloco.exchange.hub_client.state_transfer import Replayed
from torchtitan_diloco.exchange.transport import Outcome, Transport
from torchtitan_diloco.outer.quorum import Header
from torchtitan_diloco.outer.state import OuterState


class DecoupledTransport(Transport):
    """What "decoupled" needs beyond ``Transport``. It submits deltas and follows results instead of offering slots.

    A submission's number is the ``slot`` of its header.
    """

    replayed: list[Replayed]
    """The slots that ``join`` has replayed from the hub's log."""

    @property
    @abstractmethod
    def address(self) -> str:
        """The other end of the link, for messages."""

    @abstractmethod
    def follow(
        self, state: OuterState, gated: bool, prepare: Callable[[int, torch.Tensor], None]
    ) -> Follower:
        """Start following the hub's announcements and results.

        Args:
            state: The state to which the first result applies.
            gated: Whether a result waits until ``Follower.allow`` has named its slot.
            prepare: Called in the background with a fragment's index and each new anchor or averaged moment, before
                training can see it.
        """

    @abstractmethod
    def report(self, step: int, step_s: float) -> None:
        """Send the island's step and step time now, because they drive the hub's clock."""

    @abstractmethod
    def submit(self, header: Header, payload: torch.Tensor) -> None:
        """Keep a delta at the hub, across hub restarts, until a slot consumes it. Does not block.

        Args:
            header: Describes the delta. Its ``slot`` is the submission's number.
            payload: The encoded delta, as a 1-D uint8 tensor that must not be modified afterwards.
        """

    @abstractmethod
    def uploading(self) -> set[int]:
        """Return the numbers of the submissions that the hub does not hold completely."""

    @abstractmethod
    def await_uploads(self, since: float, timeout_s: float) -> bool:
        """Return whether the uploads have finished or cannot finish.

        Args:
            since: The ``time.monotonic()`` at which the island began to wait. A stall counts from then at the earliest.
            timeout_s: The longest time to block.
        """

    @abstractmethod
    def receipt(self, number: int) -> Outcome | None:
        """Return the slot that consumed a submission and its participants. A rejoin voids it until it is confirmed."""

    @abstractmethod
    def forget(self, number: int) -> None:
        """Stop tracking a submission that is known to be consumed."""
