"""The audit matches an independent record of sample ids under any schedule of island events."""

import random
import shutil
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from tests.exhaustive.exchange.simulation import random_script
from tests.helpers.schedules import Schedule, source
from tests.helpers.seeds import run_seeds, seed_ranges, single_seeds
from torchtitan_diloco.data.auditing.audit import audit
from torchtitan_diloco.data.reading.streams import Source

REPLAY = "DILOCO_SEED={seed} DILOCO_SEEDS=1"


def holdings_of(rng: random.Random, islands: int) -> list[list[Source]]:
    """All the same, or some islands without a source or with a part of it."""
    shards = rng.choice([1, 3, 8, 11])
    big, small = rng.randrange(6, 40), rng.randrange(4, 12)
    whole = [source("a", big, shards), source("b", small, shards, weight=0.3)]
    if rng.random() < 0.6:
        return [whole for _ in range(islands)]
    parts = [
        whole,
        [source("a", big, shards, present="0")],
        [source("b", small, shards, weight=2.0)],
        [source("a", big, shards, present=f"0-{shards - 1}")],
    ]
    return [whole if rng.random() < 0.5 else rng.choice(parts) for _ in range(islands)]


def one(folder: Path, seed: int):
    rng = random.Random(seed)
    islands = 1 + seed % 5
    script = random_script(seed, faults=rng.randrange(0, 6), boundaries=60 * islands)
    schedule = Schedule(folder, holdings_of(rng, islands), seed, script, slots=rng.randrange(3, 9))
    schedule.run()
    schedule.close()
    return schedule, schedule.check()


def counted(folder: Path, seed: int) -> Counter[str]:
    own = folder / str(seed)
    _, report = one(own, seed)
    shutil.rmtree(own)
    return Counter(
        second=any(row.epoch >= 1 and row.consumed for row in report.epochs),
        lost=sum(row.lost for row in report.epochs) > 0,
    )


@pytest.mark.parametrize("seeds", seed_ranges(ci=6, slow=24, release=150, sweep=1000))
def test_the_audit_equals_an_independent_account_of_ids(seeds: range, tmp_path: Path) -> None:
    counts = run_seeds(partial(counted, tmp_path), seeds, REPLAY)
    if len(seeds) > 100:  # enough schedules reach the second epoch, and enough lose samples
        assert counts["second"] > len(seeds) // 5 and counts["lost"] > len(seeds) // 20


def with_elastic_data(folder: Path, seed: int) -> None:
    """Peers agree on leases without a hub. The run stops, and goes on with other islands."""
    rng, own = random.Random(seed), folder / str(seed)
    holdings, slots, fragments = holdings_of(rng, 5), 0, rng.choice([1, 2])
    run: Schedule | None = None
    for part in range(2):
        islands, slots = rng.randrange(1, 6), slots + rng.randrange(6, 16)
        script = random_script(7 * seed + part, faults=rng.randrange(0, 6), boundaries=150 * islands)
        elastic = bool(part or seed % 3)  # some runs switch to it
        options = {"slots": slots, "before": run, "fragments": fragments, "elastic": elastic}
        run = Schedule(own, holdings[:islands], 7 * seed + part, script, **options)
        run.run()
        run.close()
        if not elastic:
            # With shards, a rejoining island rereads the samples of a fragment that the heal leaves unchanged. So only
            # check that leases repeat none of the samples that the run has committed.
            run.truth.learnt = dict(run.truth.offers)
    assert run is not None
    report = audit(run.accounts())
    assert report.problems == []
    merged = run.truth.merged(report.lineage, fragments)
    assert all(count == 1 for counts in merged for count in counts.values()), "a sample was merged twice"
    assert len(set().union(*merged)) <= sum(row.consumed for row in report.epochs)


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=29, sweep=150))
def test_peers_with_elastic_data_merge_no_sample_twice(seed: int, tmp_path: Path) -> None:
    with_elastic_data(tmp_path, seed)


def with_other_islands(folder: Path, seed: int) -> Counter[str]:
    """A run in two fragments, whose shards therefore stay, stops and goes on with another number of islands."""
    rng, own = random.Random(seed), folder / str(seed)
    holdings, slots = holdings_of(rng, 5), 0
    run: Schedule | None = None
    for part in range(rng.randrange(2, 4)):
        islands, slots = rng.randrange(1, 6), slots + rng.randrange(2, 6)
        script = random_script(7 * seed + part, faults=rng.randrange(0, 4), boundaries=60 * islands)
        run = Schedule(own, holdings[:islands], 7 * seed + part, script, slots=slots, before=run, fragments=2)
        run.run()
        run.close()
    assert run is not None
    report = run.check()
    shutil.rmtree(own)
    return Counter(second=any(row.epoch >= 1 and row.consumed for row in report.epochs))


@pytest.mark.parametrize("seeds", seed_ranges(ci=3, slow=12, release=50, sweep=250))
def test_the_audit_is_right_when_shards_stay_and_the_number_of_islands_changes(
    seeds: range, tmp_path: Path
) -> None:
    counts = run_seeds(partial(with_other_islands, tmp_path), seeds, REPLAY)
    assert counts["second"] > len(seeds) // 4 or len(seeds) < 100


def test_what_was_read_again_after_a_fork_counts_once(tmp_path: Path) -> None:
    """Slot 7 commits with an island that dies; for the others without it, so that it reads the same samples again. At slot 8
    both histories take its offer, and the one is continued that had them already.
    """
    with_other_islands(tmp_path, 1055016248)


def test_an_island_with_a_history_of_its_own_may_come_when_nobody_is_left_to_take_it(tmp_path: Path) -> None:
    """Island 1 dies when slot 6 is committed by both, which island 0 then commits alone. It is back during the last slot."""
    one(tmp_path, 1053217781)


def test_what_has_entered_with_one_fragment_only_may_be_read_again(tmp_path: Path) -> None:
    """At slot 5 both commit alone, at slot 6 the other fragment together. Island 0 had read two streams for slot 5, and goes
    on with one of them: for the other island that one has been read from where it was, and the other has not.
    """
    with_other_islands(tmp_path, 700001220)


def test_islands_that_come_one_after_the_other_do_not_wait_for_one_that_has_left(tmp_path: Path) -> None:
    """Island 1 has come to the end alone. Two others come back with a longer history, which it makes way for."""
    with_other_islands(tmp_path, 700011071)
