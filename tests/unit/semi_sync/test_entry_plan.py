"""What an entry does in each situation, for an island with two fragments at step 10 and a run at step 16."""

from dataclasses import dataclass, field, replace

import pytest

from torchtitan_diloco.exchange.transport import Joined
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.semi_sync.data.assignment import DataMove, Sharing
from torchtitan_diloco.semi_sync.entry.plan import IslandFacts, RunFacts, Situation, StateChange, plan_entry
from torchtitan_diloco.semi_sync.methods.decoupled.unmerged import resumed_step
from torchtitan_diloco.semi_sync.pending import PendingSync, SyncState

ISLAND = IslandFacts(step=10, next_slot=5, clock=SlotClock(4, 40, 2), sharing=Sharing.PERMANENT_SHARDS)
MEMBER = Joined(16)
JOINER = Joined(16, new_member=True)
AT_HUB = replace(JOINER, receipts=Receipts(since=0))
OPEN = PendingSync(4, 0, apply_at=11)
LANDED = PendingSync(4, 0, apply_at=11, state=SyncState.LANDED)
BOTH = [0, 1]


def run(joined: Joined, changed: list[int], slot: int, **more) -> RunFacts:
    change = StateChange(changed, [], diverged=False, slot=slot, amendments=(), has_new_anchors=bool(changed))
    return RunFacts(joined, change._replace(**more))


def rollback(generation: int, step: int) -> Rollback:
    return Rollback(generation, step, step // 2, "", (), {})


@dataclass
class Row:
    """The run's facts, and the expected plan. The island has the ``kept`` and the ``dropped`` syncs in flight."""

    run: RunFacts | None
    situation: str
    step: int
    next_slot: int
    shards: str
    leases: str
    replaced: list[int] = field(default_factory=list)
    rebased: list[int] = field(default_factory=list)
    kept: list[PendingSync] = field(default_factory=list)
    dropped: list[PendingSync] = field(default_factory=list)


TABLE = {
    "supplies the initial weights": Row(
        run(JOINER, [], 0, has_commits=False),
        "FOUNDING", 10, 0, shards="CONTINUE", leases="CONTINUE"),
    "loads another island's initial weights": Row(
        run(replace(JOINER, step=0), BOTH, 0, has_commits=False),
        "FOUNDING", 0, 0, shards="REREAD", leases="REREAD", replaced=BOTH),
    "has a current checkpoint with a landed result": Row(
        run(JOINER, [], 5),
        "RESUMING", 10, 5, shards="CONTINUE", leases="CONTINUE", kept=[LANDED]),
    "has a current checkpoint, under decoupled or with redistributed data": Row(
        run(AT_HUB, BOTH, 5, has_new_anchors=False),
        "RESUMING", 16, 5, shards="REREAD", leases="REREAD", replaced=BOTH),
    "has missed only failed slots": Row(
        run(MEMBER, [], 8),
        "CATCHING_UP", 10, 8, shards="SKIP_COMMITTED", leases="CONTINUE", dropped=[OPEN]),
    "has missed one fragment's slot": Row(
        run(MEMBER, [1], 4),
        "CATCHING_UP", 16, 5, shards="SKIP_COMMITTED", leases="CONTINUE", replaced=[1], kept=[OPEN]),
    "fetches its own overdue result": Row(
        run(MEMBER, [0], 5, late=[0]),
        "CATCHING_UP", 10, 5, shards="SKIP_COMMITTED", leases="CONTINUE", rebased=[0], dropped=[OPEN]),
    "finds its withdrawn delta merged": Row(
        run(JOINER, [0], 5, late=[0]),
        "CATCHING_UP", 10, 5, shards="RESUME_PAST_COMMITTED", leases="CONTINUE", rebased=[0]),
    "restarts one fragment behind a hub": Row(
        run(AT_HUB, [1], 6),
        "CATCHING_UP", 16, 6, shards="RESUME_PAST_COMMITTED", leases="CONTINUE", replaced=[1], kept=[LANDED]),
    "restarts one fragment behind its peers": Row(
        run(JOINER, [1], 6),
        "CATCHING_UP", 16, 6, shards="REREAD", leases="CONTINUE", replaced=[1]),
    "restarts far behind": Row(
        run(AT_HUB, BOTH, 8),
        "REPLACED", 16, 8, shards="REREAD", leases="REREAD", replaced=BOTH, dropped=[LANDED]),
    "heals while a slot may still merge its samples": Row(
        run(MEMBER, BOTH, 4),
        "REPLACED", 16, 5, shards="SKIP_COMMITTED", leases="REREAD", replaced=BOTH, kept=[OPEN]),
    "has trained on alone, past the run": Row(
        run(replace(JOINER, step=6), BOTH, 3, diverged=True),
        "FORKED", 6, 3, shards="REREAD", leases="REREAD", replaced=BOTH, dropped=[OPEN]),
    "has diverged in one fragment": Row(
        run(MEMBER, [1], 6, diverged=True),
        "FORKED", 16, 6, shards="REREAD", leases="GIVE_UP", replaced=[1]),
    "has trained past a rollback's target": Row(
        run(replace(JOINER, step=4), BOTH, 2, diverged=True, rollbacks=(rollback(1, 4),)),
        "ROLLED_BACK", 4, 2, shards="REREAD", leases="REREAD", replaced=BOTH, dropped=[OPEN]),
    "has a rollback's target as its checkpoint": Row(
        run(JOINER, [], 5, rollbacks=(rollback(1, 10),)),
        "ROLLED_BACK", 10, 5, shards="CONTINUE", leases="CONTINUE", kept=[LANDED]),
    "has completed the run": Row(
        None,
        "FINISHED", 10, 5, shards="CONTINUE", leases="CONTINUE"),
}  # fmt: skip


def test_the_table_has_every_situation_and_data_move():
    assert {row.situation for row in TABLE.values()} == set(Situation.__members__)
    assert {move for row in TABLE.values() for move in (row.shards, row.leases)} == set(DataMove.__members__)


@pytest.mark.parametrize("row", TABLE.values(), ids=TABLE)
def test_the_plan_of_an_island_that(row: Row):
    for sharing, move in (Sharing.PERMANENT_SHARDS, row.shards), (Sharing.LEASES, row.leases):
        plan = plan_entry(replace(ISLAND, sharing=sharing, flights=row.kept + row.dropped), row.run)
        assert plan.situation is Situation[row.situation]
        assert (plan.step, plan.next_slot) == (row.step, row.next_slot)
        assert ([*plan.replaced], [*plan.rebased]) == (row.replaced, row.rebased)
        assert ([*plan.kept_flights], [*plan.dropped_flights]) == (row.kept, row.dropped)
        assert plan.data is DataMove[move]
        assert (plan.rewind is not None) == (row.situation == "ROLLED_BACK")


@pytest.mark.parametrize("joined", [MEMBER, JOINER, AT_HUB])
def test_rotating_shards_are_read_again_exactly_if_the_anchor_changes(joined: Joined):
    island = replace(ISLAND, clock=SlotClock(2, 40, 1), sharing=Sharing.ROTATING_SHARDS)
    assert plan_entry(island, run(joined, [0], 8)).data is DataMove.REREAD
    assert plan_entry(island, run(joined, [], 8)).data is DataMove.CONTINUE


@pytest.mark.parametrize("followed, target, kept_step, discards", [(0, 4, 4, True), (1, 12, 10, False)])
def test_an_island_returns_to_the_earliest_target_that_it_has_missed(followed, target, kept_step, discards):
    rollbacks = (rollback(1, 4), rollback(2, 12))
    island = replace(ISLAND, rollbacks=rollbacks[:followed])
    rewind = plan_entry(island, run(JOINER, BOTH, 8, rollbacks=rollbacks)).rewind
    assert tuple(rewind.missed) == rollbacks[followed:]
    assert (rewind.target, rewind.kept_step, rewind.discards_steps) == (target, kept_step, discards)


def test_a_landed_result_counts_towards_the_budget_only_at_its_usual_step():
    island = replace(ISLAND, flights=[LANDED])
    assert not plan_entry(island, run(JOINER, [], 5)).recounts_tokens
    assert plan_entry(island, run(JOINER, [1], 6)).recounts_tokens
    assert plan_entry(ISLAND, run(JOINER, [], 5)).recounts_tokens


@pytest.mark.parametrize(
    "fates, run_step, is_ending, step",
    [
        (["kept", "lost"], 11, False, 10),
        (["merged", "merged"], 11, False, 10),
        (["merged", "lost"], 11, False, 11),
        ([], 8, False, 8),
        (["kept"], 12, False, 12),
        (["kept"], 11, True, 11),
    ],
)
def test_a_decoupled_island_keeps_its_step_if_its_progress_survives(fates, run_step, is_ending, step):
    assert resumed_step(10, run_step, fates, is_ending=is_ending) == step
