"""Of two diverged histories, one continues and the other is saved; they are never mixed."""

from functools import partial
from pathlib import Path

import pytest
import torch

from tests.helpers import event_schema
from tests.helpers.restored_islands import BOTH, Learner, go_on, network, sides_of_a_fork, together
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.commit_marker import CommitMarker, write_marker
from torchtitan_diloco.store.outer_state import OuterParts


def assert_equal(*learners: Learner) -> None:
    first = learners[0]
    for other in learners[1:]:
        assert other.outer.describe() == first.outer.describe()
        for name, tensor in first.outer.tensors().items():
            assert torch.equal(tensor, other.outer.tensors()[name])


def assert_put_aside(loser: Learner, lost: OuterState) -> None:
    """What the loser held can be had whole, and an event and a sentence say where."""
    (folder,) = loser.forks()
    saved = OuterParts().read(folder)
    assert saved is not None
    description, tensors = saved
    assert description["outer"] == lost.describe()
    for name, tensor in lost.tensors().items():
        assert torch.equal(tensors[name], tensor)
    (event,) = loser.events("error")
    assert event["kind"] == "fork" and str(folder) in event["message"]
    assert (
        f"island {loser.island} holds a history (slot {lost.slot}, {lost.tokens_total} " in event["message"]
    )
    assert event_schema.problems([event]) == []


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize(
    "durable, each, wins",
    [(1000, 20, "A"), (940, 20, "B"), (1010, 1, "B")],
    ids=["A", "B", "B-with-fewer-slots"],
)
def test_b_continues_from_slot_900_while_a_which_was_further_is_away(
    durable: int, each: int, wins: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A is queued; until slot 1001 B trains alone, so its slots hold half the tokens that theirs had together."""
    turns = network()
    b = Learner(1, tmp_path, turns, incarnation="second")
    common = b.fresh()
    go_on(common, 900, tokens=20)
    b.restore(common)
    b.join()
    turns.net.run(1.0)
    together(turns, partial(b.train, 1001))
    assert b.outer.slot == 1001
    alone = b.outer.copy()

    a = Learner(0, tmp_path, turns, incarnation="second")
    theirs = common.copy()
    go_on(theirs, durable - 900, tokens=each)
    a.restore(theirs)
    a.join()
    turns.net.run(1.0)
    winner, loser, lost = (a, b, alone) if wins == "A" else (b, a, theirs)
    together(turns, partial(a.train, 1006), partial(b.train, 1006))
    assert_put_aside(loser, lost)
    assert f"island {loser.island} holds a history" in caplog.text
    assert winner.forks() == [] and winner.events("error") == winner.events("heal") == []
    # The slot in which a running island learns of it commits without it, and is a second one.
    assert len(loser.events("heal")) in ((1, 2) if loser is b else (1,))
    assert_equal(a, b)
    kept = (theirs if wins == "A" else alone).tokens_total
    assert kept < a.outer.tokens_total <= kept + 6 * 20, "no token of the other history counts"
    last = a.events("round")[-1]
    assert last["committed"] and last["participants"] == [0, 1]


@pytest.mark.sample(5)
@pytest.mark.ci
@pytest.mark.parametrize("fragments", [1, 2])
@pytest.mark.parametrize("apart", [(3, 3), (3, 5), (5, 3)], ids=str)
@pytest.mark.parametrize("tokens", [(10, 30), (30, 10), (10, 10)], ids=str)
def test_after_a_partition_the_history_with_more_tokens_continues_and_the_other_is_kept(
    tokens: tuple[int, int], apart: tuple[int, int], fragments: int, tmp_path: Path
) -> None:
    """Both sides commit by themselves, each for so many slots, and then reach one another again."""
    home, elsewhere = network(), network()
    config = SemiSyncConfig(sync_every=fragments, fragments=fragments, num_islands=2)
    a, b = (Learner(i, tmp_path, home, tokens=tokens[i], config=config) for i in BOTH)
    for learner in (a, b):
        learner.join()
    home.net.run(1.0)
    together(home, partial(a.train, 4 * fragments), partial(b.train, 4 * fragments))
    assert_equal(a, b)
    b.move(elsewhere)
    together(home, partial(a.train, (4 + apart[0]) * fragments))
    together(elsewhere, partial(b.train, (4 + apart[1]) * fragments))
    totals = [learner.outer.tokens_total for learner in (a, b)]
    before = [learner.outer.copy() for learner in (a, b)]
    assert before[0].lineage != before[1].lineage
    b.move(home)
    together(home, partial(a.train, 14 * fragments), partial(b.train, 14 * fragments))
    assert_equal(a, b)
    losers = [learner for learner in (a, b) if learner.forks()]
    assert len(losers) == 1, "exactly one history is put aside"
    (loser,) = losers
    if totals[0] != totals[1]:
        assert loser.island == (0 if totals[0] < totals[1] else 1)
    if fragments == 1:
        assert_put_aside(loser, before[loser.island])
    assert a.events("round")[-1]["participants"] == [0, 1]


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("fragments", [1, 2])
def test_an_island_that_was_cut_off_and_got_further_alone_comes_down_to_the_others_slot(
    fragments: int, tmp_path: Path
) -> None:
    """They have fewer slots but more tokens, and could not get past slots that it has behind it."""
    home, elsewhere = network(), network()
    config = SemiSyncConfig(sync_every=fragments, fragments=fragments, num_islands=3)
    a, b, c = (Learner(i, tmp_path, home, config=config) for i in range(3))
    for learner in (a, b, c):
        learner.join()
    home.net.run(1.0)
    c.move(elsewhere)
    together(home, partial(a.train, 5 * fragments), partial(b.train, 5 * fragments))
    together(elsewhere, partial(c.train, 8 * fragments))
    alone = c.outer.copy()
    assert alone.tokens_total < a.outer.tokens_total and alone.slot > a.outer.slot
    c.move(home)
    c.transport.came_back()
    home.net.renew()
    ends = 12 * fragments
    together(home, *(partial(learner.train, ends) for learner in (a, b, c)))
    assert_equal(a, b, c)
    assert a.forks() == b.forks() == a.events("heal") == b.events("heal") == []
    assert a.method.run_entry.taken == b.method.run_entry.taken == 0 < c.method.run_entry.taken
    assert c.steps[8 * fragments + 1] <= c.steps[8 * fragments], "it goes back to where they are"
    assert a.events("round")[-1]["participants"] == [0, 1, 2]
    if fragments == 1:
        assert len(c.forks()) == 1


@pytest.mark.ci
def test_a_history_with_more_tokens_wins_although_the_other_has_more_in_one_fragment(tmp_path: Path) -> None:
    """The island that trains commits that fragment's slot without those who have come back, and they cannot get past it."""
    turns = network()
    running, *back = sides_of_a_fork(tmp_path, turns)
    running.join()
    turns.net.run(1.0)
    together(turns, partial(running.train, 6))
    for learner in back:
        learner.join()
        turns.net.run(1.0)
    together(turns, *(partial(learner.train, 20) for learner in (running, *back)))
    assert_equal(running, *back)
    assert len(running.forks()) == 1 and [learner.forks() for learner in back] == [[], []]
    assert running.events("round")[-1]["participants"] == [0, 1, 2]


def test_what_a_run_has_ended_with_is_not_changed_by_a_longer_history_that_comes_too_late(
    tmp_path: Path,
) -> None:
    turns = network()
    a, b = (Learner(i, tmp_path, turns, steps_of_run=10) for i in BOTH)
    a.join()
    turns.net.run(1.0)
    together(turns, partial(a.train, 10))
    assert a.method.complete()
    longer = b.fresh()
    go_on(longer, 7, tokens=1000, islands=(1,))
    b.restore(longer)
    b.join()
    assert b.step == 10 and b.method.complete()
    assert_equal(a, b)
    assert_put_aside(b, longer)


@pytest.mark.parametrize("tokens", [(10, 30), (10, 10)], ids=str)
def test_islands_that_have_ended_a_run_apart_say_so_when_they_meet(
    tokens: tuple[int, int], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """There is no slot left in which one could take the other's history: the run has two final models."""
    home, elsewhere = network(), network()
    a, b = (Learner(i, tmp_path, home, tokens=tokens[i], steps_of_run=6) for i in BOTH)
    for learner in (a, b):
        learner.join()
    home.net.run(1.0)
    together(home, partial(a.train, 4), partial(b.train, 4))
    b.move(elsewhere)
    together(home, partial(a.train, 6))
    together(elsewhere, partial(b.train, 6))
    assert a.method.complete() and b.method.complete() and a.outer.lineage != b.outer.lineage
    b.move(home)
    ends = [learner.outer.tokens_total for learner in (a, b)]
    a.method.leave("done")
    (event,) = a.events("error")
    assert event["kind"] == "fork" and event_schema.problems([event]) == []
    assert event["message"] in caplog.text and event["message"].endswith(
        "island 0 has ended the run with another history than islands [1], which it could not reach, so the run has "
        f"several final models; use the one with the most committed tokens (island 0: {ends[0]}, island 1: {ends[1]})"
    )
    b.method.leave("done")
    assert b.events("error") == a.forks() == b.forks() == []


def test_an_island_that_was_merely_away_heals_and_nothing_is_put_aside(tmp_path: Path) -> None:
    turns = network()
    a, b = (Learner(i, tmp_path, turns) for i in BOTH)
    state = a.fresh()
    go_on(state, 20, tokens=20)
    b.restore(state)
    go_on(state, 30, tokens=10, islands=(0,))
    a.restore(state)
    a.join()
    b.join()
    assert len(b.events("heal")) == 1 and b.events("error") == b.forks() == []
    assert_equal(a, b)


def test_the_newest_checkpoint_of_the_lost_history_is_kept_with_it_and_survives_pruning(
    tmp_path: Path,
) -> None:
    turns = network()
    a, b = (Learner(i, tmp_path, turns) for i in BOTH)
    state = a.fresh()
    go_on(state, 20, tokens=20)
    other = state.copy()
    go_on(other, 2, tokens=10, islands=(1,))
    go_on(state, 5, tokens=20, islands=(0,))
    a.restore(state)
    b.restore(other)
    for step, whole in ((18, True), (22, True), (23, False)):
        folder = tmp_path / "island-1" / "checkpoint" / f"step-{step}"
        folder.mkdir(parents=True)
        (folder / "__0_0.distcp").write_text(f"weights of {step}")
        if whole:
            write_marker(folder, CommitMarker(step=step, number=step, files={}, states=("optimizer",)))
    a.join()
    b.join()
    (kept,) = b.forks()
    pruned = tmp_path / "island-1" / "checkpoint" / "step-22"
    for file in pruned.iterdir():
        file.unlink()
    assert OuterParts().read(kept) is not None and [path.name for path in kept.glob("step-*")] == ["step-22"]
    assert (kept / "step-22" / "__0_0.distcp").read_text() == "weights of 22"


def test_a_history_that_cannot_be_kept_is_not_given_up(tmp_path: Path) -> None:
    turns = network()
    a, b = (Learner(i, tmp_path, turns) for i in BOTH)
    state = a.fresh()
    go_on(state, 3, tokens=20)
    other = a.fresh()
    go_on(other, 2, tokens=10, islands=(1,))
    a.restore(state)
    b.restore(other)
    (tmp_path / "island-1" / "forks").write_text("in the way")
    a.join()
    with pytest.raises(
        UserError, match=r"island 1 has a diverged history, .* free disk space there \(job.dump_folder\)"
    ):
        b.join()
