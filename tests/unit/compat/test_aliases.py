"""Released import paths behave like the modules they stand for."""

import pickle
from dataclasses import replace
from unittest import mock

from torchtitan_diloco.net import errors


def test_patching_an_old_name_reaches_the_new_one_and_is_undone(monkeypatch):
    original, old = errors.RequestError, "torchtitan_diloco.hub.refusal.Refusal"
    with mock.patch(old, 1):
        assert errors.RequestError == 1
    assert errors.RequestError is original
    with monkeypatch.context() as patch:
        patch.setattr(old, 2)
        assert errors.RequestError == 2
    assert errors.RequestError is original


def test_a_renamed_field_is_accepted_under_both_names():
    from torchtitan_diloco.hub.store import Snapshot

    old = Snapshot(terms="a", state=None)
    assert old == Snapshot(spec="a", state=None) == Snapshot("a", None)
    assert (old.terms, replace(old, terms="b").spec, replace(old, spec="c").terms) == ("a", "b", "c")


def test_a_class_pickled_under_its_old_name_loads():
    assert pickle.loads(b"ctorchtitan_diloco.hub.refusal\nRefusal\n.") is errors.RequestError  # noqa: S301


def test_a_star_import_includes_old_names():
    names = {}
    exec("from torchtitan_diloco.hub.refusal import *", names)
    assert names["Refusal"] is errors.RequestError


def test_a_moved_subpackage_is_still_an_attribute_of_its_old_parent():
    from torchtitan_diloco import semi_sync

    assert semi_sync.sync.GradientSync is semi_sync.GradientSync
    assert semi_sync.decoupled.method.Decoupled is semi_sync.Decoupled
