"""Download the hub's state while a job is still loading its checkpoint.

The job cannot join yet, because a join may found or amend the run, and the checkpoint may turn out to be damaged. So this
download only reads, and the join decides whether its tensors are of use. Every failure is left for the join to report.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Any

import torch

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.exchange.hub_client.http import STREAMS, HubLink
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_protocol import PollLog, StateOffer
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.state_key import state_key
from torchtitan_diloco.outer.history.rollback import generation_of, standing
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import StateStorage
from torchtitan_diloco.util.runtime import report_only, start_thread, threading

logger = logging.getLogger(__name__)

POLL_S = 0.05


class EarlyDownload:
    """Runs on rank 0, in a thread and over connections of its own.

    While it downloads, the checkpoint's outer state is mapped from its files, so that the two states do not both take
    memory. ``_lock`` guards ``_offer`` and ``_loaded``.

    Args:
        member: The island and the incarnation that will join.
        sizes: The number of elements of each fragment.
    """

    def __init__(
        self,
        config: TransportConfig,
        run_id: str,
        member: Member,
        sizes: Sequence[int],
        storage: StateStorage,
    ) -> None:
        self._link_arguments = config, run_id, member, config.streams or STREAMS, TokenBucket(0)
        self._sizes = sizes
        self._storage = storage
        self._lock = threading.Lock()
        self._is_stopped = False
        self._thread: threading.Thread | None = None
        self._offer: StateOffer | None = None
        self._downloader = StateDownloader()
        self._loaded: dict[str, torch.Tensor] = {}  # of the checkpoint, and still in memory

    def start(self, saved: Mapping[str, Any]) -> None:
        """Begin, given the description of the checkpoint's outer state. Only the first call counts."""
        if self._thread is None:
            self._thread = start_thread("early-download", self._run, saved, on_failure=self._report)

    def loaded(self, name: str, tensor: torch.Tensor) -> None:
        """Note a tensor that has been read from the checkpoint."""
        with self._lock:
            self._loaded[name] = tensor
            self._free_memory()

    def stop(self) -> None:
        """End the download after the chunks that are under way. Does not wait for them."""
        with self._lock:
            self._is_stopped = True
            self._loaded = {}

    def hand_over(self, pause: Callable[[float], None]) -> tuple[StateOffer, StateDownloader] | None:
        """Stop, and return the hub's offer with what has arrived of it, once. ``pause`` may raise to end the wait."""
        self.stop()
        offer = self._offer
        if offer is None or self._thread is None:  # a hub that has not answered must not delay the join
            return None
        while self._thread.is_alive():
            pause(POLL_S)
        downloader = self._downloader
        self._offer = None
        self._downloader = StateDownloader()
        return offer, downloader

    def _run(self, saved: Mapping[str, Any]) -> None:
        try:
            with closing(HubLink(*self._link_arguments)) as link:
                self._download(link, saved)
        except (Unreachable, RequestError, Resumable, UserError, ValueError) as error:
            logger.debug("the early download ends: %s", error)

    def _report(self, error: BaseException) -> None:
        if not self._is_stopped:  # afterwards, the other gateways may exit during a chunk
            report_only(error)

    def _download(self, link: HubLink, saved: Mapping[str, Any]) -> None:
        reply = link.ask("POST", "/snapshot", PollLog(state_key(saved)).to_json())
        offer = StateOffer.from_json(reply) if reply else None
        if offer is None or not self._accept(offer, saved):
            return
        logger.info("downloading the run's state of slot %d while the checkpoint loads", offer.state["slot"])

        def get(name: str, into: Upload) -> None:
            link.get(offer.path_of(name), into, self._raise_if_stopped)

        self._downloader.prefetch(reply, self._sizes, self._storage, get)

    def _accept(self, offer: StateOffer, saved: Mapping[str, Any]) -> bool:
        """Return whether to download. A hub that is behind the checkpoint will take the island's state instead."""
        theirs, mine = (standing(generation_of(state), state["slot"]) for state in (offer.state, saved))
        with self._lock:
            if self._is_stopped or theirs <= mine:
                return False
            self._offer = offer
            self._free_memory()
        return True

    def _free_memory(self) -> None:
        if self._offer is not None:
            self._storage.offload_tensors(
                self._loaded[name] for name in self._loaded.keys() & self._offer.tensors
            )
            self._loaded = {}

    def _raise_if_stopped(self, nbytes: int) -> None:
        if self._is_stopped:
            raise Resumable("the early download has been stopped")
