"""The hub's state machine: bootstrap, joins, slot outcomes and restart recovery."""

from functools import partial
from pathlib import Path

import pytest
import torch

from tests.helpers.hub_requests import (
    SIZES,
    Clock,
    Talker,
    a_hub,
    a_run,
    commit,
    fresh_state,
    merge,
    spec_of,
)
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.run import PAUSE_S
from torchtitan_diloco.hub.core.slot import OpenSlot
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.quorum import select_participants
from torchtitan_diloco.outer.state import OuterState


def tokens(hub: Hub) -> int:
    assert hub.run.state is not None
    return hub.run.state.tokens_total


def test_a_run_is_bootstrapped_by_the_longest_history_once_all_are_there() -> None:
    hub = a_hub()
    commit(hub, a_run(hub), 0)
    assert hub.run.state is not None
    veteran, fresh, again = Talker(a_hub(), 1), Talker(a_hub(), 0), a_hub()
    veteran.hub = fresh.hub = again
    veteran.state.restore(hub.run.state.describe(), hub.run.state.tensors())
    assert "2 islands; islands present: 0" in fresh.join()["why"]
    assert veteran.join()["status"] == "take"
    assert fresh.join()["status"] == "take"
    assert again.run.state is not None and again.run.state.describe() == hub.run.state.describe()


def test_other_settings_are_refused_and_named_but_who_is_alone_may_change_them() -> None:
    hub = a_hub()
    first, second = Talker(hub, 0), Talker(hub, 1)
    first.hello(spec_of(**{"semi_sync.outer.lr": 7.0}))
    with pytest.raises(RequestError, match=r"semi_sync.outer.lr: 0.7 here, 7.0 in the run"):
        second.hello()
    again = Talker(hub, 0, "b")
    first.hub.leave(first.member, "failure")
    assert again.hello()["status"] == "wait"
    assert second.hello()["status"] == "wait"


def test_a_slot_waits_for_everybody_and_commits_what_all_have_sent() -> None:
    hub = a_hub()
    a, b = a_run(hub)
    assert a.say(0) == {"status": "open", "phase": "headers", "islands": [1], "missing": [(0, 20)]}
    a.send(0)
    assert hub.take_job() is None
    b.say(0)
    b.send(0, part=0.5)
    assert hub.take_job() is None
    assert b.outcome(0) == {"status": "open", "phase": "payloads", "islands": [1], "missing": [(10, 20)]}
    b.send(0)
    assert merge(hub)
    assert a.outcome(0)["participants"] == (0, 1) and tokens(hub) == 80


def test_requests_are_idempotent() -> None:
    hub = a_hub()
    talkers = a_run(hub)
    commit(hub, talkers, 0)
    assert hub.run.state is not None
    before = hub.run.state.describe()
    for talker in talkers:
        assert talker.say(0)["status"] == "committed"
        with pytest.raises(RequestError, match="does not accept a payload") as refusal:
            talker.send(0)
        assert refusal.value.kind == "gone"
        assert talker.join()["status"] == "take"
        hub.admit(talker.member, 0)
        assert talker.beat() == {"member": True, "settling": False, "lr_scales": {}}
        assert hub.withdraw(talker.member, 0)["status"] == "committed"
    assert not merge(hub) and hub.run.state.describe() == before and not hub.run.open


def test_who_has_withdrawn_is_waited_for_until_it_leaves_as_the_others_may_be_to_stop_as_well() -> None:
    hub = a_hub()
    a, b = a_run(hub)
    a.say(0)
    hub.withdraw(a.member, 0)
    b.say(0)
    b.send(0)
    assert hub.take_job() is None and b.outcome(0)["islands"] == [0]
    hub.leave(a.member, "drain")
    assert merge(hub) and b.outcome(0)["participants"] == (1,)


def test_an_island_that_is_gone_is_not_waited_for_but_what_it_has_sent_counts() -> None:
    clock = Clock()
    hub = a_hub(clock)
    a, b, c = a_run_of_three(hub)
    for talker in (a, b):
        talker.say(0)
        talker.send(0)
    clock.t += 4.0
    a.beat()
    b.beat()
    clock.t += 2.0
    assert [seat.member for seat in hub.tick()] == [c.member]
    assert merge(hub) and a.outcome(0)["participants"] == (0, 1)


def live(hub: Hub, clock: Clock, seconds: int, *alive: Talker, every: int = 1, step: int = 0) -> None:
    """every: seconds from one sign of life to the next."""
    for _ in range(seconds // every):
        clock.t += every
        for talker in alive:
            talker.beat(step=step)
        hub.tick()


def a_run_of_three(hub: Hub) -> list[Talker]:
    talkers = a_run(hub)
    talkers.append(Talker(hub, 2))
    talkers[2].enter()
    return talkers


def test_slot_skips_a_silent_island_after_wait_s() -> None:
    clock = Clock()
    hub = a_hub(clock, wait_s=3.0)
    a, b = a_run(hub)
    a.say(0)
    a.send(0)
    clock.t += 3.0
    hub.tick()
    assert merge(hub) and a.outcome(0)["participants"] == (0,)
    assert b.say(0)["status"] == "behind"


@pytest.mark.parametrize("windows", [0.0, 2.0], ids=["as set", "derived"])
def test_a_slot_waits_two_windows_of_a_slow_island_but_not_for_one_that_is_gone(windows: float) -> None:
    """An hour is less than two windows of 4 steps of 600 s."""
    clock = Clock()
    hub = a_hub(clock, wait_s=3600.0, windows=windows, lease_s=150.0)
    a, b = a_run(hub)
    wait = partial(live, hub, clock, every=50, step=2)
    wait(50, a, b, step=1)
    wait(600, a, b, step=1)
    b.beat(step=2)
    a.say(0)
    a.send(0)
    wait(3600, a, b)
    if not windows:
        assert merge(hub) and a.outcome(0)["participants"] == (0,)
        return
    wait(1100, a, b)
    assert not merge(hub)
    b.say(0)
    b.send(0)
    assert merge(hub) and a.outcome(0)["participants"] == (0, 1)
    a.say(1)
    a.send(1)
    wait(200, a)
    assert merge(hub) and a.outcome(1)["participants"] == (0,)


def test_stalled_uploader_delays_one_slot_and_rejoins_after_a_sample() -> None:
    clock = Clock()
    hub = a_hub(clock, wait_s=60.0)
    a, b = a_run(hub)
    a.say(0)
    a.send(0)
    b.say(0)
    live(hub, clock, 50, a, b)
    b.send(0, 0.5)  # as long as something comes it may go on
    live(hub, clock, 59, a, b)
    assert a.outcome(0)["islands"] == [1]
    live(hub, clock, 2, a)
    assert merge(hub) and a.outcome(0)["participants"] == (0,)
    a.take()
    with pytest.raises(
        RequestError, match=r"none of its payload has arrived for 60 s \(hub.wait_s\)"
    ) as refusal:
        b.beat()
    assert refusal.value.kind == "stranger"
    assert b.hello() == {"status": "upload", "missing": {"anchor.1": [(0, 4 * (max(SIZES) - 1))]}}
    a.say(1)
    a.send(1)
    assert merge(hub) and a.outcome(1)["participants"] == (0,)  # nobody waits for it meanwhile
    a.take()
    b.enter()
    commit(hub, [a, b], 2)
    assert a.outcome(2)["participants"] == (0, 1)


def test_live_straggler_delays_one_slot_and_pins_no_memory() -> None:
    clock = Clock()
    hub = a_hub(clock, wait_s=60.0)
    a, b = a_run(hub)
    commit(hub, [a, b], 0)
    a.say(1)
    a.send(1)
    live(hub, clock, 60, a, b)
    for slot in range(1, 9):
        a.say(slot)
        if slot > 1:
            a.send(slot)
        assert merge(hub) and a.outcome(slot)["participants"] == (0,)
        a.take()
        live(hub, clock, 1, a, b)
    assert not hub.run.payloads
    assert b.say(1)["status"] == "behind"
    b.take()
    a.say(9)
    a.send(9)
    assert not merge(hub) and a.outcome(9)["islands"] == [1]  # it is there again


def test_slots_are_settled_in_their_order() -> None:
    hub = a_hub()
    talkers = a_run(hub)
    for slot in (1, 0):
        for talker in talkers:
            talker.say(slot)
    for talker in talkers:
        talker.send(1)
    assert not merge(hub)
    for talker in talkers:
        talker.send(0)
    assert merge(hub) and merge(hub) and sorted(hub.run.records) == [0, 1]


@pytest.mark.parametrize(
    "how, reason",
    [
        ({"steps": 0, "tokens": 0}, "no island has made a step"),
        ({"finite": False}, "no delta is finite"),
        ({"tokens": 0}, "no tokens from which to compute merge weights"),
    ],
)
def test_a_slot_with_nothing_to_merge_fails_and_changes_nothing(
    how: dict[str, int | bool], reason: str
) -> None:
    hub = a_hub()
    for talker in a_run(hub):
        reply = talker.say(0, **how)
    assert reply["status"] == "failed" and reason in reply["reason"]
    assert tokens(hub) == 0 and hub.run.state is not None and hub.run.state.slot == 1


def test_a_new_start_of_an_island_takes_the_place_of_what_its_predecessor_had_sent() -> None:
    """Of an island's two starts never one's header is merged with the other's payload."""
    old, new = Talker(a_hub(), 0), Talker(a_hub(), 0, "b")
    slot = OpenSlot(0, 0, 0.0)
    slot.add_header(old.member, old.header(0))
    slot.uploads[old.member] = Upload(0)
    slot.add_header(new.member, new.header(0))
    slot.participants = select_participants(slot.by_island())
    assert list(slot.headers) == [new.member] and slot.uploading() == [0]


def test_a_joiner_is_waited_for_from_the_next_slot_on() -> None:
    hub = a_hub()
    a, b = a_run(hub)
    a.say(0)
    c = Talker(hub, 2)
    c.enter()
    assert not hub.offer_state(c.member)["settled"]
    b.say(0)
    for talker in (a, b):
        talker.send(0)
    assert merge(hub) and hub.offer_state(c.member)["settled"]
    for talker in (a, b, c):
        talker.take()
    a.say(1)
    assert b.say(1)["islands"] == [2]


def test_nobody_is_admitted_who_was_not_offered_the_state() -> None:
    """A late copy of an admission must not make a member of who joins a hub that was started anew."""
    hub = a_hub()
    a = Talker(hub, 0)
    a.join()
    with pytest.raises(RequestError, match="has not been offered the run's state") as refusal:
        hub.admit(a.member, 3)
    assert refusal.value.kind == "stranger"
    with pytest.raises(RequestError, match="has not been admitted"):
        a.say(0)
    assert a.beat() == {"member": False, "settling": False, "lr_scales": {}}


def test_a_slot_that_the_run_does_not_have_is_refused() -> None:
    hub = a_hub()
    a, _ = a_run(hub)
    slots = spec_of().clock().slots
    with pytest.raises(RequestError, match=f"has {slots} slots; slot {slots} is out of range"):
        a.say(slots)
    assert not hub.run.open


def test_a_state_stays_as_it_is_while_a_joiner_reads_it() -> None:
    clock = Clock()
    hub = a_hub(clock)
    talkers = a_run(hub)
    commit(hub, talkers, 0)
    key = Talker(hub, 2).join()["key"]
    before = hub.handshake.snapshots.tensor(key, "anchor.0").clone()
    for slot in range(1, 6):
        commit(hub, talkers, slot)
        clock.t += 1.0
        assert hub.handshake.snapshots.tensor(key, "anchor.0").equal(before)


# ---- a restart -----------------------------------------------------------------------------------------------------


def restarted(folder: Path, clock: Clock | None = None) -> Hub:
    return a_hub(clock, store=FileStore(folder, every=100))


def back(hub: Hub, *talkers: Talker) -> None:
    for talker in talkers:
        talker.hub = hub


def a_run_that_lost_its_hub(folder: Path) -> tuple[Hub, Talker, Talker]:
    """Slots 0 to 3 are committed and only the first state is saved; island 1 has not learnt of the last one."""
    hub = a_hub(store=FileStore(folder, every=100))
    a, b = a_run(hub)
    for slot in range(3):
        commit(hub, [a, b], slot)
    held = b.state.copy()
    commit(hub, [a, b], 3)
    b.state = held
    hub.run.store.close()
    again = restarted(folder)
    assert again.run.state is not None and again.run.state.slot == 0
    back(again, a, b)
    return again, a, b


@pytest.mark.parametrize("first", [0, 1])
def test_after_a_restart_the_islands_bring_back_all_that_was_committed(tmp_path: Path, first: int) -> None:
    """Whoever comes first: an island that has applied a version is never sent back behind it."""
    hub, a, b = a_run_that_lost_its_hub(tmp_path)
    lineage = a.state.lineage
    one, other = (a, b) if first == 0 else (b, a)
    replies = [one.join(), other.join()]
    assert replies[1]["status"] == "take"
    assert replies[0]["status"] == ("take" if one is a else "wait")
    a.enter()
    b.enter()
    assert hub.run.state is not None and hub.run.state.lineage == lineage == b.state.lineage
    commit(hub, [a, b], 4)
    hub.run.store.close()


def test_lost_commit_is_repeated_once_no_island_holds_it(tmp_path: Path) -> None:
    hub, a, b = a_run_that_lost_its_hub(tmp_path)
    a.state = b.state.copy()
    assert "islands [1], which may hold later state" in a.join()["why"]
    assert b.join()["status"] == "take"
    a.enter()
    b.enter()
    assert hub.run.state is not None and hub.run.state.slot == 3
    commit(hub, [a, b], 3)
    hub.run.store.close()


def test_after_a_restart_the_first_island_back_does_not_continue_alone(tmp_path: Path) -> None:
    clock = Clock()
    hub = a_hub(store=FileStore(tmp_path))
    a, b = a_run(hub)
    for slot in range(3):
        commit(hub, [a, b], slot)
    hub.run.store.close()
    again = restarted(tmp_path, clock)
    back(again, a, b)
    a.enter()
    assert a.say(3)["islands"] == [1]
    clock.t += 4.0
    again.tick()
    assert a.beat()["settling"], "the island may train on meanwhile"
    b.enter()
    assert not a.beat()["settling"]
    commit(again, [a, b], 3)
    assert a.outcome(3)["participants"] == (0, 1)
    again.run.store.close()


def test_after_a_restart_an_island_that_stays_away_is_not_waited_for_for_long(tmp_path: Path) -> None:
    clock = Clock()
    hub = a_hub(store=FileStore(tmp_path))
    a, b = a_run(hub)
    commit(hub, [a, b], 0)
    hub.run.store.close()
    again = restarted(tmp_path, clock)
    back(again, a)
    a.enter()
    a.say(1)
    a.send(1)
    for _ in range(21):
        clock.t += 1.0
        a.beat()
        again.tick()
    assert merge(again) and a.outcome(1)["participants"] == (0,)
    again.run.store.close()


def test_islands_that_began_from_other_seeds_do_not_mix_them() -> None:
    """What islands begin with is no history: the first one's is the run's."""
    hub = a_hub()
    a, b = Talker(hub, 0), Talker(hub, 1)
    other = fresh_state()
    for held in other.states:
        held.anchor.add_(1.0)
    b.state = OuterState.found(
        other.fragments, OuterSGD(0.7, 0.9, True), [s.anchor for s in other.states], 2, hand_over=False
    )
    a.join()
    b.join()
    a.join()
    assert b.join()["status"] == "take"
    assert hub.run.state is not None and not hub.run.state.states[0].anchor.any()


def test_sole_joiner_starts_at_the_run_step_after_a_restart(
    tmp_path: Path,
) -> None:
    """An island with an empty folder would else train from step 0 to where the run is, in one window."""
    hub = a_hub(store=FileStore(tmp_path))
    talkers = a_run(hub)
    for slot in range(3):
        commit(hub, talkers, slot)
    hub.run.store.close()
    again = restarted(tmp_path)
    assert again.handshake.step == spec_of().clock().due(2) > 0
    fresh = Talker(again, 1, "b")
    assert fresh.join()["step"] == again.handshake.step
    again.run.store.close()


def test_joiner_starts_at_the_extrapolated_step() -> None:
    """They would wait for it at its first slot as long as it is behind them."""
    clock = Clock()
    hub = a_hub(clock)
    a, b = a_run(hub)
    for step, idle_s in (
        (0, 0.0),
        (200, 0.5),
        (202, 0.0),
    ):  # a step takes 0.75 s: 202 were done 1.5 s after the 200
        a.beat(idle_s, step)
        clock.t += 1.0
    hub.leave(b.member, "failure")
    again = Talker(hub, 1, "b")
    again.join()
    clock.t += 1.0
    again.state.slot = 102  # due at step 206
    assert hub.admit(again.member, 102)["step"] == 204
    clock.t += 60.0  # the others have stood still meanwhile
    a.beat(60.0, 202)
    assert hub.admit(again.member, 102)["step"] == 205, "later than any step of its first slot"


# ---- other settings ------------------------------------------------------------------------------------------------


def a_stopped_run(folder: Path, clock: Clock) -> tuple[Hub, list[Talker]]:
    """Slots 0 to 2 are committed; everybody has left, and the hub was started anew."""
    hub = a_hub(store=FileStore(folder))
    talkers = a_run(hub)
    for slot in range(3):
        commit(hub, talkers, slot)
    for talker in talkers:
        hub.leave(talker.member, "done")
    hub.run.store.close()
    again = restarted(folder, clock)
    back(again, *talkers)
    return again, talkers


def test_sole_island_may_extend_a_finished_run(tmp_path: Path) -> None:
    hub, (a, b) = a_stopped_run(tmp_path, Clock())
    digests = [held.digest for held in a.state.states]
    more = {"training.steps": 5000}
    a.enter(**more)
    with pytest.raises(RequestError, match=r"training.steps: 4000 here, 5000 in the run"):
        b.join()
    b.enter(**more)
    assert hub.run.state is not None and [held.digest for held in hub.run.state.states] == digests
    commit(hub, [a, b], 3)
    hub.run.store.close()
    assert (found := FileStore(tmp_path).load()) is not None
    assert found.spec.settings["training.steps"] == 5000


def test_settings_of_a_stopped_run_may_change_once_nobody_may_come_back_to_the_old_ones(
    tmp_path: Path,
) -> None:
    clock = Clock()
    hub, (a, b) = a_stopped_run(tmp_path, clock)
    changed = {"semi_sync.outer.lr": 0.3, "semi_sync.codec.wire": "int8"}
    for amend, kind in ((True, "busy"), (False, "refused")):  # the first is asked again until they are gone
        with pytest.raises(
            RequestError, match=r"lr: 0.3 here.*; only a stopped run .* islands \[1\] were in it"
        ) as refused:
            a.join(amend=amend, **changed)
        assert refused.value.kind == kind
    clock.t += 60.0
    # An old file, or a job that was queued with one, changes nothing by accident.
    with pytest.raises(
        RequestError, match=r"codec.wire: 'int8' here, 'fp32' in the run; .* island.amend = true"
    ):
        a.join(**changed)
    a.enter(amend=True, **changed)
    b.enter(**changed)
    assert hub.run.state is not None and hub.run.state.optimizer.lr == 0.3
    commit(hub, [a, b], 3)
    hub.run.store.close()


def test_an_amendment_can_split_the_data_of_an_own_loader(tmp_path: Path) -> None:
    clock = Clock()
    hub, (a, b) = a_stopped_run(tmp_path, clock)
    clock.t += 60.0
    a.enter(amend=True, **{"data.loader_ranks": 2})
    with pytest.raises(RequestError, match="loader_ranks: None here, 2 in the run"):
        b.join()
    hub.run.store.close()


@pytest.mark.parametrize("changed", [{"semi_sync.outer.momentum": 0.0}, {"semi_sync.method": "local_sgd"}])
def test_a_change_that_the_state_does_not_fit_is_refused(tmp_path: Path, changed: dict[str, object]) -> None:
    clock = Clock()
    hub, (a, _) = a_stopped_run(tmp_path, clock)
    clock.t += 60.0
    with pytest.raises(RequestError, match="this cannot be changed in a run"):
        a.join(amend=True, **changed)
    a.enter()
    hub.run.store.close()


@pytest.mark.parametrize(
    "key, value",
    [
        ("data.manifest", ["other text"]),
        ("data.shared", False),
        ("data.seed", 7),
        ("data.held_out", 0.5),
        ("training.seq_len", 4096),
        ("model.tokenizer", "another"),
        ("semi_sync.fragment_strategy", "another"),
        ("a setting of a later release", 1),
    ],
)
def test_an_amendment_changes_only_the_listed_settings(tmp_path: Path, key: str, value: object) -> None:
    clock = Clock()
    hub, (a, _) = a_stopped_run(tmp_path, clock)
    clock.t += 60.0
    with pytest.raises(RequestError, match=f"{key} cannot be changed in a run, even with island.amend"):
        a.join(amend=True, **{key: value})
    a.enter()
    hub.run.store.close()


@pytest.mark.parametrize("section", ["merge", "outer", "codec", "optimizer_state"])
def test_a_setting_that_the_hub_would_have_to_compute_with_must_be_known(
    tmp_path: Path, section: str
) -> None:
    hub, _ = a_stopped_run(tmp_path, Clock())
    assert hub.run.spec is not None
    spec = hub.run.spec.to_json()
    spec["settings"][f"semi_sync.{section}.clip"] = 0.5
    with pytest.raises(OtherRelease, match=f"sets semi_sync.{section}.clip, .* upgrade the hub"):
        RunSpec.from_json(spec)
    hub.run.store.close()


def test_while_others_are_in_the_run_nobody_changes_it() -> None:
    hub = a_hub()
    a, b = a_run(hub)
    commit(hub, [a, b], 0)
    hub.leave(b.member, "drain")
    again = Talker(hub, 1, "b")
    with pytest.raises(RequestError, match=r"training.steps: 5000 here, 4000 in the run"):
        again.join(**{"training.steps": 5000})


@pytest.mark.parametrize("found, islands, present", [("majority", 3, 2), ("any", 3, 1)])
def test_quorum_bootstraps_once_an_island_times_out(found: str, islands: int, present: int) -> None:
    hub = a_hub()
    terms = spec_of(islands, **{"semi_sync.found": found})
    talkers = [Talker(hub, island) for island in range(present)]
    for talker in talkers:
        assert f"{islands} islands; islands present: " in talker.hello(terms)["why"]
    assert talkers[-1].hello(terms, overdue=True)["status"] in ("wait", "upload")
    assert talkers[0].join(**{"semi_sync.num_islands": islands, "semi_sync.found": found})["status"] == "take"
    for talker in talkers:
        talker.enter(**{"semi_sync.num_islands": islands, "semi_sync.found": found})
    assert sorted(hub.membership.members) == list(range(present))


def test_a_minority_does_not_bootstrap_the_run_however_long_it_waits() -> None:
    hub = a_hub()
    terms = spec_of(3, **{"semi_sync.found": "majority"})
    reply = Talker(hub, 0).hello(terms, overdue=True)
    assert reply == {
        "status": "wait",
        "why": "3 islands; islands present: 0",
        "founders": 1,
        "awaited": "founders",
    }


def went_on(state: OuterState, slots: int, tokens: int, island: int) -> OuterState:
    """A copy that has committed so many slots more, with one island."""
    state = state.copy()
    for slot in range(state.slot, state.slot + slots):
        fragment = slot % len(state.states)
        change = Merged.of(torch.full((state.fragments[fragment].numel,), 0.1))
        advance = state.outer_step(fragment, slot)(change)
        state.commit(slot, fragment, advance, [island], tokens, {}, {island: {}})
    return state


def test_a_newcomer_whose_history_has_more_tokens_than_the_running_one_brings_it_and_the_others_take_it() -> (
    None
):
    """The hub's disk was set back, and island 0 has begun again from there; island 1 was away with what was lost."""
    hub = a_hub()
    a, b = a_run(hub)
    commit(hub, [a, b], 0)
    hub.leave(b.member, "drain")
    longer = went_on(b.state, 4, 1000, 1)
    commit(hub, [a], 1)
    b = Talker(hub, 1, "again")
    b.state = longer
    a.say(2)
    assert b.join()["status"] == "take"
    b.take()
    hub.admit(b.member, b.state.slot)
    assert (
        hub.run.state is not None and hub.run.state.describe()["fragments"] == longer.describe()["fragments"]
    )
    assert a.outcome(2)["status"] == "behind"
    a.take()

    commit(hub, [a, b], hub.run.state.slot)


def test_a_newcomer_whose_diverged_history_has_fewer_tokens_takes_the_hubs() -> None:
    hub = a_hub()
    a, b = a_run(hub)
    commit(hub, [a, b], 0)
    hub.leave(b.member, "drain")
    shorter = went_on(b.state, 1, 1, 1)
    commit(hub, [a], 1)
    b = Talker(hub, 1, "again")
    b.state = shorter
    b.enter()
    assert b.state.describe() == a.state.describe()


def test_a_hub_takes_a_longer_history_only_once_the_merge_that_is_under_way_has_ended() -> None:
    hub = a_hub()
    a, b = a_run(hub)
    hub.leave(b.member, "drain")
    a.say(0)
    a.send(0)
    job = hub.take_job()
    assert job is not None
    b = Talker(hub, 1, "again")
    b.state = went_on(b.state, 3, 1000, 1)
    assert "a merge to finish" in b.join()["why"]
    job.run()
    hub.done(job)
    assert b.join()["status"] == "take"


@pytest.mark.parametrize("steps, brings", [(8, False), (12, True)], ids=["ended", "with more steps to go"])
def test_late_joiner_cannot_change_a_finished_run(steps: int, brings: bool) -> None:
    """As when islands are in it: an island that was away all the time holds a longer history of its own."""
    hub, of_run = a_hub(), {"training.steps": 8}
    talkers = a_run(hub, **of_run)
    begun = talkers[1].state.copy()
    for slot in range(spec_of(**of_run).clock().slots):
        commit(hub, talkers, slot)
    for talker in talkers:
        hub.leave(talker.member, "done")
    assert hub.run.state is not None
    ended = hub.run.state.describe()["fragments"]
    late = Talker(hub, 1, "again")
    late.state = went_on(begun, 3, 1000, 1)
    longer = late.state.describe()["fragments"]
    late.enter(**{"training.steps": steps})
    assert late.state.describe()["fragments"] == hub.run.state.describe()["fragments"]
    assert hub.run.state.describe()["fragments"] == (longer if brings else ended)


def test_a_backlog_of_merges_does_not_starve_a_rollback() -> None:
    clock = Clock()
    hub = a_hub(clock)
    for island in a_run(hub):
        for slot in (0, 1):
            island.say(slot)
            island.send(slot)
    job = hub.take_job()
    assert hub.run.pause_merges()
    job.run()
    hub.done(job)
    assert hub.take_job() is None and not hub.run.pause_merges()
    clock.t += PAUSE_S  # whoever asked has gone
    assert hub.take_job() is not None
