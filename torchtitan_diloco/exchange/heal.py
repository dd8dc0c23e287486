"""Download outer state for a joining or healing island. Downloads are incremental and resumable."""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from torchtitan_diloco.exchange.traffic import TransferProgress
from torchtitan_diloco.exchange.transport import LineageSuperseded
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.description import extra_names
from torchtitan_diloco.outer.history.lineage import fork_between, is_too_old, takeovers_of
from torchtitan_diloco.outer.history.rollback import generation_of
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState, StateStorage, to_hold


class StateDownloader:
    """Keeps received data, so that an interrupted heal can resume from any source.

    The thread that joins or heals uses it, on rank 0. The island's state changes only when a download is complete.
    """

    def __init__(self) -> None:
        self._coming: dict[str, Upload] = {}  # by tensor and history
        self._moving: TransferProgress | None = None

    def done(self) -> None:
        """Release the downloaded data."""
        self._coming = {}
        self._moving = None

    def progress(self) -> str:
        """Describe the download progress; "" when idle. Called from another thread."""
        moving = self._moving
        if moving is None:
            return ""
        moving.reach(_here(self._coming))
        return str(moving)

    def prefetch(
        self,
        offered: Mapping[str, Any],
        sizes: Sequence[int],
        storage: StateStorage,
        get: Callable[[str, Upload], None],
    ) -> None:
        """Download an offered state for a later ``take``, given the fragments' sizes.

        Raises ValueError if the state has another number of fragments. Exceptions of ``get`` propagate.
        """
        for i, (entry, size) in enumerate(zip(offered["state"]["fragments"], sizes, strict=True)):
            for name, key in _keys(i, entry).items():
                if name in offered["tensors"]:
                    self._coming[key] = Upload(4 * size, storage.new_values(i))
                    get(name, self._coming[key])

    def take(
        self,
        state: OuterState,
        offered: Mapping[str, Any],
        get: Callable[[str, Upload], None],
        whole: bool,
        clock: SlotClock | None = None,
        is_ancestor: bool = False,
    ) -> int:
        """Copy the offered state, or only its newer fragments, into ``state``. Return the bytes downloaded.

        Raises ValueError on corrupt data, leaving ``state`` unchanged; the next call downloads everything again. Raises
        UserError as ``to_hold`` does, and LineageSuperseded if a member is offered a later generation.

        Args:
            offered: The source's description of its state under "state", and its tensors' names under "tensors".
            whole: Whether the island is joining. A member takes only the newer fragments; see ``to_hold``.
            clock: The run's slot clock.
            is_ancestor: Whether the offered history is known to continue ``state``, where that is too old to compare.
            get: Fetches the missing ranges of a tensor. Its exceptions propagate and leave ``state`` unchanged.
        """
        if not whole and generation_of(offered["state"]) > state.generation:
            raise LineageSuperseded("the run was rolled back")
        mine = state.describe()
        description = to_hold(mine, offered["state"], whole, clock)
        is_continued = is_ancestor or bool(takeovers_of(description)) or _hub_vouches(mine, offered)
        is_behind = is_continued and is_too_old(mine, description) and not fork_between(mine, description)
        # This saves a fork if the histories have diverged. A state that is only too old to compare is no fork.
        state.storage.before_replace(mine if is_behind else description)
        tensors = state.tensors()
        coming: dict[str, Upload] = {}
        parts: dict[int, dict[str, Upload]] = {}  # by fragment and name
        for i, (theirs, ours) in enumerate(zip(description["fragments"], mine["fragments"], strict=True)):
            if theirs == ours:
                continue
            for name, key in _keys(i, theirs).items():
                tensors.pop(name, None)
                if name in offered["tensors"]:
                    coming[key] = self._coming.get(key) or Upload(
                        4 * state.fragments[i].numel, state.storage.new_values(i)
                    )
                    tensors[name] = coming[key].data.view(torch.float32)
                    parts.setdefault(i, {})[name] = coming[key]
        self._coming = coming  # drop partial downloads of other versions
        nbytes = sum(upload.nbytes for upload in coming.values())
        self._moving = TransferProgress(nbytes, _here(coming)) if parts else None
        _download(state, parts, get)
        self._moving = None
        try:
            state.restore(description, tensors)
        except ValueError:
            self._coming = {}
            raise
        return nbytes


def _keys(index: int, entry: Mapping[str, Any]) -> dict[str, str]:
    """Identify the values of each tensor that a fragment may have. Equal lineages have the same bits at every source."""
    names = (f"{kind}.{index}" for kind in ("anchor", "momentum", *extra_names(entry)))
    return {name: f"{name} {entry['lineage']} {entry['digest']}" for name in names}


def _hub_vouches(mine: Mapping[str, Any], offered: Mapping[str, Any]) -> bool:
    """Whether a hub's history continues ``mine``, where that is too old to compare, as after a long wait in a queue.

    A hub keeps an island's receipts for as long as its history is unbroken. If it has one from after ``mine``, the island
    has followed this history since, and would have saved a fork then. A rollback erases the receipts, but the state shows
    which histories it has discarded.
    """
    if (receipts := offered.get("receipts")) is None:
        return False
    has_later_receipt = any(entry["slot"] >= mine["slot"] for entry in receipts.get("entries", ()))
    was_rolled_back = generation_of(offered["state"]) > generation_of(mine)
    return bool(receipts["since"] <= mine["slot"] or has_later_receipt or was_rolled_back)


def _download(
    state: OuterState, parts: Mapping[int, Mapping[str, Upload]], get: Callable[[str, Upload], None]
) -> None:
    """Download fragment by fragment, and meanwhile free the memory of the fragment that was replaced last.

    The two overlap because a source releases its snapshot when the download pauses.
    """
    with ThreadPoolExecutor(1, "offload") as disk:
        for previous, uploads in zip([None, *parts], parts.values(), strict=False):
            offloaded = (
                None if previous is None else disk.submit(state.storage.offload, state.states[previous])
            )
            for name, upload in uploads.items():
                if not upload.complete:
                    get(name, upload)
            if offloaded is not None:
                offloaded.result()


def _here(coming: Mapping[str, Upload]) -> int:
    """Count the received bytes."""
    uploads = list(coming.values())
    return sum(upload.arrived_bytes for upload in uploads)
