"""The guard at a decoupled hub, where deltas arrive one by one."""

from dataclasses import replace

from tests.unit.outer.test_outliers import delta, header, new
from torchtitan_diloco.hub.core.submissions import Screening
from torchtitan_diloco.outer.quorum import Member

A, B, C = (Member(island, "first") for island in range(3))


def sent(member, report, version):
    return {member: replace(header(member.island, report), version=version)}


def after_a_merge_of_a(version=5):
    screening = Screening()
    screening.merged(A, sent(A, delta(1), version)[A])
    return screening


def test_a_late_delta_is_compared_with_the_one_merged_before_it():
    outliers, deferred = after_a_merge_of_a().screen(sent(B, new(50), 5), {}, {A, B}, {A, B})
    assert ([*outliers], deferred) == ([B], set())


def test_an_early_large_delta_waits_for_a_peer_that_decides():
    screening, early = after_a_merge_of_a(), sent(B, delta(50), 6)
    assert screening.screen(early, {}, {A, B}, {A, B}) == ({}, {B})
    assert [*screening.screen(early | sent(A, delta(1), 6), {}, {A, B}, {A, B}).outliers] == [B]
    assert screening.screen(early | sent(A, delta(40), 6), {}, {A, B}, {A, B}) == ({}, set())


def test_a_usual_delta_never_waits():
    assert after_a_merge_of_a().screen(sent(B, new(2), 6), {}, {A, B}, {A, B}) == ({}, set())


def test_no_delta_waits_for_an_island_that_has_stopped_training():
    assert after_a_merge_of_a().screen(sent(B, delta(50), 6), {}, {A, B}, {B}) == ({}, set())


def test_a_delta_left_by_a_stopped_job_is_no_evidence_against_a_new_learning_rate():
    ready = sent(A, delta(1), 6) | sent(B, delta(50), 6)
    present = {Member(0, "second"), B}
    assert after_a_merge_of_a().screen(ready, {}, present, present) == ({}, set())


def test_at_the_first_slot_a_large_delta_waits_for_the_uploads_under_way():
    arriving = sent(A, new(1), 0) | sent(B, new(1), 0)
    assert Screening().screen(sent(C, new(50), 0), arriving, {A, B, C}, {A, B, C}) == ({}, {C})
