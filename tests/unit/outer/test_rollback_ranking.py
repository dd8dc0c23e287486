"""A rolled-back state takes precedence wherever histories are compared, and other states keep their form."""

import json
from dataclasses import replace

import pytest
import torch

from torchtitan_diloco.exchange.heal import StateDownloader
from torchtitan_diloco.exchange.transport import LineageSuperseded
from torchtitan_diloco.hub.core.recovery import later
from torchtitan_diloco.net.hub_messages import state_key
from torchtitan_diloco.outer.description import FORMAT, parse_description
from torchtitan_diloco.outer.fragments import Fragment, Piece, TensorSpec
from torchtitan_diloco.outer.history.lineage import (
    Head,
    have_diverged,
    is_superseded,
    is_too_old,
    takes_precedence,
)
from torchtitan_diloco.outer.history.membership import absent_leader
from torchtitan_diloco.outer.history.rollback import generation_of, rollbacks_of, rolled_back, standing
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.quorum import Header, select_participants
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState, OuterStepResult, combine, keeps_own, to_hold
from torchtitan_diloco.semi_sync.entry.histories import save_fork
from torchtitan_diloco.store.events import Trace

CLOCK = SlotClock(4, 24)


def after(slots):
    fragment = Fragment(0, (Piece(TensorSpec("w", (2,), torch.float32), 0, 0, 2),))
    state = OuterState.found([fragment], OuterSGD(lr=1.0), [torch.zeros(2)])
    for slot in range(slots):
        anchor = torch.full((2,), slot + 1.0)
        step = OuterStepResult(anchor, None, state.storage.digest(anchor), "", True)
        state.commit(slot, 0, step, [0], 100, {"s/0": 4 * slot + 4}, {0: {"s": "0"}})
    return state


@pytest.mark.parametrize(
    "slots", [1, 2, 3, CLOCK.slots], ids=["before", "the target", "discarded", "finished"]
)
def test_no_earlier_generation_wins(slots):
    old, new = after(slots).describe(), rolled_back(after(2).describe(), 8, ())
    assert takes_precedence(new, old) and later(new, old) and not later(old, new)
    assert keeps_own(new, old, CLOCK) and not keeps_own(old, new, CLOCK)
    for mine, theirs in ((old, new), (new, old)):
        assert combine(mine, theirs) == to_hold(mine, theirs, True, CLOCK) == new
        assert have_diverged(mine, theirs) == (slots > 2) and not is_too_old(mine, theirs)
    assert state_key(old) != state_key(new)
    assert is_superseded((slots, 100 * slots), [(2, standing(1, 200))])
    assert not is_superseded((2, standing(1, 200)), [(slots, 100 * slots)])
    assert not absent_leader({1: slots}, {0: standing(1, 2)}, "")
    assert "after a rollback" in absent_leader({1: standing(1, 2)}, {0: slots}, "")


@pytest.mark.parametrize("tokens", [200, 10**13])
def test_a_delta_of_an_earlier_generation_is_behind(tokens):
    old = Header(0, 2, 0, 2, "d", "l", tokens, 4, 100, True, {}, {}, {}, False)
    chosen = select_participants({0: old, 1: replace(old, island=1, tokens_total=200, generation=1)})
    assert (chosen.contributors, chosen.behind) == ((1,), (0,))
    assert "generation" not in old.to_json()


@pytest.mark.parametrize(
    "other, behind",
    [
        ((Head(9, 2, "aaaaaaaabbbbbbbb"), Head(5, 1, "dddddddd")), ()),
        ((Head(5, 1, "aaaaaaaa"), Head(5, 1, "dddddddd")), ()),
        ((Head(8, 2, "aaaaaaaacccccccc"), Head(5, 1, "dddddddd")), (1,)),
        ((Head(5, 1, "cccccccc"), Head(5, 1, "dddddddd")), (1,)),
        ((Head(12, 2, "aaaaaaaacccccccc"), Head(5, 1, "dddddddd")), (0,)),
    ],
    ids=["the same", "sent ahead", "forked", "forked and sent ahead", "forked with more tokens"],
)
def test_a_delta_is_behind_if_its_history_has_lost_in_another_fragment(other, behind):
    heads = Head(9, 2, "aaaaaaaabbbbbbbb"), Head(5, 1, "dddddddd")
    first = Header(0, 3, 1, 1, "d", "dddddddd", 5, 4, 100, True, {}, {}, {}, False, heads=heads)
    second = Header.from_json(json.loads(json.dumps(replace(first, island=1, heads=other).to_json())))
    assert select_participants({0: first, 1: second}).behind == behind


def test_only_a_rolled_back_state_has_the_new_format_and_it_survives_json():
    state = after(2)
    assert state.describe()["format"] == FORMAT and "rollbacks" not in state.describe()
    description = json.loads(
        json.dumps(rolled_back(state.describe(), 8, (), skip_to=[{"s/0": 20}, {"s/0": 12}]))
    )
    state.restore(description, state.tensors())
    assert state.describe() == description and description["format"] != FORMAT
    assert state.positions == {"s/0": 20}
    for damage in (
        {"format": FORMAT},
        {"rollbacks": [{}]},
        {"rollbacks": [description["rollbacks"][0] | {"versions": []}]},
    ):
        with pytest.raises(ValueError, match=r"format|generation|fragments"):
            parse_description(description | damage, 1)


def test_generations_grow_even_if_the_clock_does_not():
    first = rolled_back(after(3).describe(), 12, (), now=5000.5)
    second = rolled_back(after(1).describe(), 4, rollbacks_of(first), now=4000.0)
    assert (generation_of(first), generation_of(second)) == (5000, 5001)
    assert [each.step for each in rollbacks_of(second)] == [12, 4]


def test_a_members_heal_leaves_its_state_as_it_is():
    """A stop could otherwise save the rolled-back state with the discarded weights."""
    state, offered = after(4), {"state": rolled_back(after(2).describe(), 8, ()), "tensors": []}
    with pytest.raises(LineageSuperseded):
        StateDownloader().take(state, offered, None, whole=False)
    assert state.describe() == after(4).describe()


def test_a_full_disk_does_not_keep_an_island_from_following(tmp_path):
    (tmp_path / "forks").write_text("")
    state, trace = after(4), Trace(tmp_path, 0, "job")
    save_fork(({"outer": state.describe()}, state.tensors()), rolled_back(after(2).describe(), 8, ()), trace)
    trace.close()
    assert (tmp_path / "events.jsonl").read_text() == ""
