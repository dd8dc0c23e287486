"""Obtain the model record from a joining island, for the hub's milestones."""

import logging
from functools import partial

from torchtitan_diloco.hub.storage.store import Store
from torchtitan_diloco.net.hub_messages import Hello
from torchtitan_diloco.net.hub_protocol import MODEL_RECORD
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.identity import identity_in
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.model_record import MAX_PACKED_BYTES, ModelRecord

logger = logging.getLogger(__name__)


class RecordUploads:
    """Asks each joining island for the record until the store has it.

    An incarnation is asked once, so an unreadable record does not block its join. Used on the hub's event loop.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._coming: dict[int, tuple[Member, Upload]] = {}  # by island
        self._received: dict[int, Member] = {}

    def missing(self, hello: Hello) -> dict[str, list[tuple[int, int]]]:
        """Return the ranges that the island must upload, and store its record once there are none."""
        member = hello.member
        island = hello.member.island
        is_offered = 0 < hello.record_bytes <= MAX_PACKED_BYTES and self._received.get(island) != member
        if not (is_offered and self._store.needs_record(identity_in(hello.spec.settings))):
            self._coming.pop(island, None)
            return {}
        if (upload := self.of(member)) is None:
            upload = Upload(hello.record_bytes)
            self._coming[island] = (member, upload)
        if ranges := upload.missing():
            return {MODEL_RECORD: ranges}
        del self._coming[island]
        self._received[island] = member
        self._store.writes.submit(partial(self._keep, island, upload))
        return {}

    def _keep(self, island: int, upload: Upload) -> None:
        """Unpack a record for the store. That can take seconds, so it must not run on the event loop."""
        try:
            self._store.keep_record(ModelRecord.unpack(bytes(upload.room(0, upload.nbytes))))
        except ValueError as error:  # training does not depend on it
            logger.warning("the model record of island %d cannot be read: %s", island, error)

    def of(self, member: Member) -> Upload | None:
        """Return the buffer for the member's record, if that was requested."""
        sender, upload = self._coming.get(member.island, (None, None))
        return upload if sender == member else None
