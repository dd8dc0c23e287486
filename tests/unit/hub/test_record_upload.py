"""The hub keeps the islands' latest model record, and unpacks it outside its event loop."""

import threading
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

from torchtitan_diloco.hub.core.handshake import RecordUploads
from torchtitan_diloco.hub.storage.store import Store
from torchtitan_diloco.hub.storage.tensor_files import HubMilestones
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.spec import MANIFEST
from torchtitan_diloco.store.model_record import CORPORA, ModelRecord


def test_a_record_is_unpacked_in_another_thread_before_the_reply():
    record, member, store, kept = ModelRecord({"model.dim": 8}), Member(0, "a"), Store(), []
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


def test_each_job_renews_the_record_unless_it_lacks_a_source(tmp_path):
    """A run that gets its decay later would otherwise publish a mean as its final model."""
    milestones = HubMilestones(tmp_path, mock.Mock(), interval=1, keep=2)
    milestones.record = ModelRecord({}, {CORPORA: {name: {"digest": name} for name in "ab"}})
    needs = lambda digests: milestones.needs_record({MANIFEST: list(digests)})
    assert needs("ab") and needs("abc") and not needs("a")
