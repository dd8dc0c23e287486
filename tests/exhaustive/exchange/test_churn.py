"""Islands join and leave during slots, in seeded random schedules. DILOCO_SEEDS sets their number."""

from collections import Counter

import pytest

from tests.exhaustive.exchange.churn import KINDS, PHASES, Churn, Event, drawn, run_drawn
from tests.helpers.seeds import run_seeds, seed_ranges


@pytest.mark.parametrize("seeds", seed_ranges(ci=4, slow=16, release=120, sweep=1000))
def test_islands_that_come_and_go(seeds: range) -> None:
    """Never two digests for one version, no inner step counted twice, progress after the last event; see ``account``.

    Replay one with DILOCO_SEED=<seed> DILOCO_SEEDS=1. A failure comes with the smallest schedule that fails as well.
    """
    counts = run_seeds(run_drawn, seeds, "DILOCO_SEED={seed} DILOCO_SEEDS=1", seconds=120)
    assert counts["schedules"] == len(seeds)
    if len(seeds) >= 1000:
        rare = [f"{k} in {p}" for k in KINDS for p in PHASES if counts[f"{k} in {p}"] < len(seeds) // 1000]
        assert not rare, f"{rare}: in less than one of a thousand schedules"


FROZEN_BEFORE_IT_CONFIRMS = Churn(
    2, 5, events=(Event("freeze", "bulk", 1.8372087364134817, 8, 4.004129157509453),), seed=60
)
"""The other island evicts the frozen one, which gets the other's confirmation when it thaws."""


def test_a_thawed_island_ends_with_the_history_of_the_others() -> None:
    assert FROZEN_BEFORE_IT_CONFIRMS.run().several_ends() == [False, False]


LOST_CONFIRMATION = Churn(
    2,
    8,
    events=(Event("partition", "bulk", 5.0, 4, 7.5), Event("freeze", "training", 7.8, 11, 6.7)),
    seed=4010152,
)
"""In the last slot one has all confirmations, while its own never comes to the other, which then goes on alone."""


def test_islands_that_lose_one_another_in_the_last_slot_end_with_one_model() -> None:
    run = LOST_CONFIRMATION.run()
    assert run.late and run.several_ends() == [False, False]
    assert [actor.log[-1] for actor in run.living()] == [(7, "committed")] * 2


ALONE_AHEAD = Churn(
    3,
    4,
    fragments=3,
    overlap=2,
    events=(
        Event("leave", "confirm", 2.751919288419627, 7, 2.588705237453487),
        Event("leave", "confirm", 3.656340216918302, 7, 3.8751003820895837),
        Event("freeze", "headers", 2.488666574827243, 2, 3.3419612818197257),
        Event("partition", "headers", 5.150924973566852, 10, 5.523005192481601),
    ),
    seed=66770,
)
"""Two leave while the third is frozen, which goes on alone when it thaws. They come back with more tokens in fewer slots, and
cannot get past those that it has behind it, while it waits for their headers."""


def test_an_island_that_continued_alone_joins_the_others_also_while_it_waits_for_them() -> None:
    ALONE_AHEAD.run()


def test_a_seed_always_gives_the_same_schedule_and_the_same_run() -> None:
    first, second = drawn(11), drawn(11)
    assert first == second
    assert first.run().account.until == second.run().account.until


def test_every_kind_and_phase_is_drawn() -> None:
    drawn_events: Counter[tuple[str, str]] = Counter(
        (event.kind, event.phase) for seed in range(500) for event in drawn(seed).events
    )
    assert len(drawn_events) == len(KINDS) * len(PHASES)


GONE_WITH_ALL_IT_HAD = Churn(
    2,
    6,
    events=(
        Event("cut", "bulk", 2.4575724531419905, 12, 7.606262557622508),
        Event("cut", "healing", 7.337028013653246, 1, 4.66669787385346),
        Event("leave", "headers", 7.331430146898373, 12, 3.2114126644438),
    ),
    seed=496227157,
)
"""While one is cut off in slot 4, the other goes on to slot 26 alone, and leaves before the first has caught up."""


def test_slots_that_are_made_again_without_who_had_them_are_progress() -> None:
    GONE_WITH_ALL_IT_HAD.run()
