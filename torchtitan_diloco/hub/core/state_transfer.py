"""State transfer to islands that join or heal, and from islands whose history the hub adopts."""

import hashlib
import json
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch

from torchtitan_diloco.hub.core.backend import MergeBackend
from torchtitan_diloco.hub.core.membership import MemberEntry, Membership
from torchtitan_diloco.hub.core.slot import OpenSlot
from torchtitan_diloco.hub.remote_tensor import digest_of, last_read_of
from torchtitan_diloco.hub.storage.tensor_files import fragment_of
from torchtitan_diloco.net.chunks import CHUNK_S, CONNECT_S
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.description import extra_names
from torchtitan_diloco.outer.history.lineage import have_diverged, tokens_of
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.state import OuterState, combine
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

PINNED = 2  # states that joiners may be reading
SAMPLE = 1 << 20  # bytes an island uploads to prove that payloads reach the hub
UNREAD_S = 4 * (CONNECT_S + CHUNK_S)
"""An unread snapshot is released after this time, which outlasts three requests in a row that time out."""


@dataclass(eq=False)
class Pin:
    """A tensor of a snapshot. An ``Offloader`` may move it to disk."""

    data: torch.Tensor


class PinnedSnapshots:
    """State snapshots that stay unchanged for their readers while the run keeps committing.

    A commit replaces tensors, so a snapshot needs no copy, and snapshots share the fragments that they have in common.
    At most ``PINNED`` are held, because each can keep a whole state in memory. Used on the hub's event loop.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._states: dict[str, dict[str, Pin]] = {}
        self._pins: WeakValueDictionary[tuple[str, str], Pin] = WeakValueDictionary()  # by name and history
        self._read: dict[str, float] = {}  # time of the last read
        self._readers: dict[Member, str] = {}
        self.early: set[Member] = set()
        """The readers whose snapshot dates from before their join."""

    def put(self, state: OuterState, reader: Member) -> str:
        """Pin a state temporarily and return its key, which identifies the state across hub restarts."""
        key = hashlib.sha256(json.dumps(state.describe()).encode()).hexdigest()[:16]
        pins = self._states[key] = {}
        for name, tensor in state.tensors().items():
            held = state.states[fragment_of(name)]
            pins[name] = self._pins.setdefault((name, held.lineage + held.digest), Pin(tensor))
        self._read[key] = self._now()
        self._readers[reader] = key
        self.early.discard(reader)
        # A snapshot that its reader has given up goes first, however recently it was read.
        in_use = set(self._readers.values())
        while len(self._states) > PINNED:
            del self._states[min(self._states, key=lambda held: (held in in_use, self._read[held]))]
        return key

    def done(self, reader: Member) -> None:
        """Release the reader's pin."""
        self._readers.pop(reader, None)
        self.tidy()

    def has_room(self) -> bool:
        """Whether another snapshot would release none that is being read."""
        return len(self._states) < PINNED

    def is_read_by(self, reader: Member) -> bool:
        """Whether the reader's snapshot is still held for it."""
        return reader in self._readers

    def tensor(self, key: str, name: str) -> torch.Tensor:
        """Return a tensor of a pinned state. Raises RequestError."""
        return self.pin(key, name).data

    def pin(self, key: str, name: str) -> Pin:
        """Like ``tensor``, for a slow reader, which must not keep the tensor in memory."""
        pin = self._states.get(key, {}).get(name)
        if pin is None:
            raise RequestError("gone", f"{name} of state {key} is no longer held")
        self._read[key] = self._now()
        return pin

    def pins(self) -> list[Pin]:
        return list(self._pins.values())

    def tidy(self, joiners: Iterable[Member] = ()) -> None:
        """Release unread snapshots, which keep old versions alive. Those of live ``joiners`` count as being read."""
        self._read |= {self._readers[member]: self._now() for member in joiners if member in self._readers}
        # A read from a worker does not pass through ``pin``. Its time is on the system's clock, not the hub's.
        for key, pins in self._states.items():
            unread_s = time.monotonic() - last_read_of(pin.data for pin in pins.values())
            self._read[key] = max(self._read[key], self._now() - unread_s)
        unread = {key for key, at in self._read.items() if self._now() - at > UNREAD_S}
        self._readers = {reader: key for reader, key in self._readers.items() if key not in unread}
        self.early &= self._readers.keys()
        self._read = {key: at for key, at in self._read.items() if key in self._readers.values()}
        self._states = {key: state for key, state in self._states.items() if key in self._read}


class StateUploads:
    """Tensors that islands upload, to supply a longer history or to prove that payloads reach the hub.

    An uploaded state takes effect only when it is complete and matches its description. Used on the hub's event loop.
    """

    def __init__(self, backend: MergeBackend) -> None:
        self._backend = backend
        self._coming: dict[Member, dict[str, Upload]] = {}
        self._owing: set[int] = set()
        self.digests: WeakKeyDictionary[Upload, str] = WeakKeyDictionary()
        """Digests of uploaded anchors. ``adopt`` computes any that is missing, which is slow."""

    def stuck(
        self, open_: Mapping[int, OpenSlot], membership: Membership, now: float, wait_s: float
    ) -> list[MemberEntry]:
        """Drop live islands whose stalled upload blocks the oldest slot.

        A proxy may pass messages but reject payloads. Such an island must upload a sample to rejoin; see ``owed``.
        """
        stuck = open_[min(open_)].stuck(now, wait_s) if open_ else []
        self._owing.update(stuck)
        why = f"none of its payload has arrived for {wait_s:g} s (hub.wait_s)"
        return [membership.give_up(island, why) for island in stuck]

    def owed(self, member: Member, sizes: Sequence[int]) -> dict[str, list[tuple[int, int]]]:
        """Return the missing ranges of the sample, like ``adopt``. ``sizes`` are fragment sizes. Raises RequestError."""
        if member.island not in self._owing:
            return {}
        largest = max(range(len(sizes)), key=sizes.__getitem__)
        name = f"anchor.{largest}"
        coming = self._coming.setdefault(member, {})
        if name not in coming:
            # Less than the whole anchor, so that an island can tell a sample from a request for a small model's state.
            nbytes = min(SAMPLE, 4 * max(1, sizes[largest] - 1))
            coming[name] = self._backend.upload("anchor", largest, nbytes, member)
        if missing := coming[name].missing():
            return {name: missing}
        self._owing.discard(member.island)
        self.drop(member)
        return {}

    def adopt(
        self, member: Member, state: OuterState, described: Mapping[str, Any], bootstrap: bool
    ) -> dict[str, list[tuple[int, int]]]:
        """Update ``state`` from the member's uploads: all fragments at bootstrap, otherwise only the newer ones.

        Returns:
            Missing byte ranges by tensor name. If there are any, ``state`` is unchanged.

        Raises:
            RequestError: The tensors do not match ``described``.
        """
        mine = state.describe()
        description = dict(described) if bootstrap else combine(mine, described)
        wanted: dict[str, tuple[int, int]] = {}  # name -> fragment, bytes
        held = {} if bootstrap else state.tensors()
        for i, (entry, own) in enumerate(zip(description["fragments"], mine["fragments"], strict=True)):
            if entry == own and not bootstrap:
                continue
            names = [f"{kind}.{i}" for kind in ("anchor", *extra_names(entry))]
            if state.optimizer.keeps_momentum and entry["version"] > 0:
                names.append(f"momentum.{i}")
            wanted |= dict.fromkeys(names, (i, 4 * state.fragments[i].numel))
            held = {name: t for name, t in held.items() if name not in (f"anchor.{i}", f"momentum.{i}")}
        coming = self._coming.setdefault(member, {})
        for name, (i, nbytes) in wanted.items():
            if name not in coming:
                coming[name] = self._backend.upload(name.partition(".")[0], i, nbytes, member)
        missing = {name: coming[name].missing() for name in wanted if not coming[name].complete}
        if missing:
            return missing
        del self._coming[member]
        brought = {name: coming[name].values() for name in wanted}
        # Hashing an anchor here would block the event loop, so use the digests that are known.
        known = {id(fragment.anchor): fragment.digest for fragment in state.states}
        known |= {id(tensor): self.digests.get(coming[name], "") for name, tensor in brought.items()}
        try:
            state.restore(description, held | brought, lambda t: known.get(id(t)) or digest_of(t))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise RequestError(
                "refused", f"the state of island {member.island} does not fit: {error}"
            ) from error
        # The other uploads were requested by comparison with the state that has just been replaced.
        self._coming.clear()
        if have_diverged(mine, described):
            logger.warning(
                "the state of island %d, with %d committed tokens, replaces the hub's state with %d: the two "
                "histories have diverged; islands that hold the replaced history set it aside when they join",
                member.island, tokens_of(described) // len(state.states), tokens_of(mine) // len(state.states),
            )  # fmt: skip
        return {}

    def of(self, member: Member, name: str) -> Upload:
        """Return a tensor's buffer. Raises RequestError if the tensor was not requested."""
        upload = self._coming.get(member, {}).get(name)
        if upload is None:
            raise RequestError("gone", f"the hub has not requested {name} of island {member.island}")
        return upload

    def requested(self, member: Member) -> int:
        """Return the size in bytes of the tensors that the member is to upload."""
        return sum(upload.nbytes for upload in self._coming.get(member, {}).values())

    def complete(self) -> list[Upload]:
        """List the tensors that have arrived and wait for the rest of their state."""
        return [upload for coming in self._coming.values() for upload in coming.values() if upload.complete]

    def unhashed(self, member: Member) -> list[Upload]:
        """List the member's complete anchors that are not in ``digests``."""
        anchors = (u for name, u in self._coming.get(member, {}).items() if name.startswith("anchor."))
        return [upload for upload in anchors if upload.complete and upload not in self.digests]

    def drop(self, member: Member) -> None:
        self._coming.pop(member, None)
