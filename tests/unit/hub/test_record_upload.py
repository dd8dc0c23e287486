"""The hub unpacks an island's model record outside its event loop."""

import threading
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

from torchtitan_diloco.hub.core.handshake import RecordUploads
from torchtitan_diloco.hub.storage.store import NoStore
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.store.model_record import ModelRecord


def test_a_record_is_unpacked_in_another_thread_before_the_reply():
    record, member, store, kept = ModelRecord({"model.dim": 8}), Member(0, "a"), NoStore(), []
    packed = record.pack()
    hello = SimpleNamespace(member=member, record_bytes=len(packed), spec=SimpleNamespace(settings={}))
    keep = lambda found: kept.append((found, threading.current_thread()))
    with closing(store.writes), mock.patch.multiple(store, needs_record=lambda _: True, keep_record=keep):
        store.writes.deferred = True  # as while the hub serves
        uploads = RecordUploads(store)
        assert uploads.missing(hello)
        uploads.of(member).put(0, packed)
        uploads.of(member).add(0, len(packed))
        assert not uploads.missing(hello)
        store.writes.wait()
    ((found, thread),) = kept
    assert found == record and thread is not threading.current_thread()
