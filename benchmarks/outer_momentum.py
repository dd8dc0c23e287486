"""Which outer momentum, fade and inner decay suit a run of 50, 200 or 800 rounds?

    python -m benchmarks.outer_momentum                        # print the rows whose runs are stored
    python -m benchmarks.outer_momentum train --results FILE   # needs what `benchmarks.speed_up train` needs

Run the command again to resume. The arms run on the engine of `benchmarks.speed_up`, whose README has the method.
"""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from benchmarks.speed_up.arms import (
    DECAY,
    FADE,
    LONG_TEXT,
    MOMENTUM,
    OUTER_RATE,
    RATE,
    RECIPE_SPEEDS,
    SYNC_EVERY,
    WARM_START,
    Arm,
)
from benchmarks.speed_up.command import make_parser, run_command
from benchmarks.speed_up.comparison import Comparison, virtual_results
from benchmarks.speed_up.report import header, mean_and_range, printed, row
from benchmarks.speed_up.results import PUBLISHED, NotRun, Results
from benchmarks.speed_up.search import Point, Search

RESULTS = PUBLISHED.with_name("outer_momentum.jsonl")
INTERVAL = 20
ROUNDS = (50, 200, 800)
RATES = {50: (0.008, 0.016, 0.032), 200: (0.004, 0.008, 0.016)}
"""The inner rates of the first three trials, by the number of rounds."""
SHARED = {SYNC_EVERY: INTERVAL, OUTER_RATE: 0.8, WARM_START: 200}
CENTER = {MOMENTUM: 0.5, FADE: 0.5, DECAY: 0.6}
CORNERS = [
    {MOMENTUM: momentum, FADE: fade, DECAY: decay}
    for momentum, fade, decay in itertools.product((0.3, 0.7), (0.2, 0.8), (0.2, 1.0))
]
"""A high momentum may need a long fade, which a move of one key at a time would not find."""
LADDERS = {
    RATE: (0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064),
    MOMENTUM: (0.0, 0.3, 0.5, 0.7, 0.8, 0.9),
    FADE: (0.05, 0.2, 0.5, 0.8, 1.0),
    DECAY: (0.2, 0.6, 1.0),
}
TRIALS = 16
"""The center, the corners and seven moves from the best of them."""
LONG_TRIALS = 10
"""The longest runs are costly, so their search starts from the best settings for a quarter of the rounds."""
LIGHT_STEP = {MOMENTUM: 0.3, FADE: 0.2}

ALONE = Arm("One", "alone", model=LONG_TEXT)
UNEQUAL = Arm("Three unequal", "ours", RECIPE_SPEEDS, model=LONG_TEXT)
EQUAL = Arm("Two equal", "ours", (1.0, 1.0), model=LONG_TEXT)
ARMS = {"one": ALONE, "three": UNEQUAL, "two": EQUAL}


def best_settings(results: Results, arm: Arm, rounds: int) -> Point:
    """Tune an arm at full length. Two equal islands take the settings of the three unequal ones. Raises NotRun."""
    tuned = UNEQUAL if arm == EQUAL else arm
    if rounds not in RATES:
        shorter = best_settings(results, tuned, rounds // 4)
        search = Search([shorter | {RATE: shorter[RATE] / 2}], LADDERS, LONG_TRIALS, rounds * INTERVAL)
        return Comparison(results, {tuned: search}).search(tuned)[0]
    # Simulating the recipe's 20 fragments would take several times as long as the training.
    shared = SHARED | {"semi_sync.fragments": 1 if arm == ALONE else 2}
    rates = [shared | CENTER | {RATE: rate} for rate in RATES[rounds]]
    first = replace(tuned, name=f"{tuned.name}, inner rate")
    searches = {
        first: Search(rates, {}, len(rates), rounds * INTERVAL),
        tuned: Search([CENTER, *CORNERS], LADDERS, TRIALS, rounds * INTERVAL, after=first),
    }
    return Comparison(results, searches).search(tuned)[0]


def losses(results: Results, arm: Arm, rounds: int, settings: Point) -> list[float]:
    """Return the loss of each seed that tuning did not use. Raises NotRun."""
    outcomes = Comparison(results, {arm: Search([settings])}).outcomes(arm, rounds * INTERVAL)
    return [outcome["loss"] for outcome in outcomes]


def table(results: Results, lengths: Sequence[int], arms: Sequence[Arm]) -> Iterator[str]:
    """Yield a row for each number of rounds and arm whose runs exist or can be trained."""
    settings = "Inner rate", "Outer momentum", "Fade", "Inner decay"
    yield from header("Rounds", "Islands", *settings, "Held-out loss", "Change with 0.3 and 0.2")
    for rounds, arm in itertools.product(lengths, arms):
        with suppress(NotRun):
            best = best_settings(results, arm, rounds)
            tuned = losses(results, arm, rounds, best)
            light = losses(results, arm, rounds, best | LIGHT_STEP)
            changes = [after - before for before, after in zip(tuned, light, strict=True)]
            values = (best[key] for key in LADDERS)
            yield row(rounds, arm.name, *values, mean_and_range(tuned), mean_and_range(changes, "+.3f"))


def main(argv: Sequence[str]) -> None:
    parser = make_parser(__doc__, RESULTS)
    parser.add_argument(
        "--rounds", type=int, nargs="+", choices=ROUNDS, default=ROUNDS, help="only these lengths"
    )
    parser.add_argument(
        "--islands",
        nargs="+",
        choices=ARMS,
        default=[*ARMS],
        help="only these arms; processes can share one file",
    )
    options = parser.parse_args(argv)
    results = virtual_results(options.results, LONG_TEXT, trains=bool(options.train))
    print(printed(table(results, options.rounds, [ARMS[name] for name in options.islands])))


if __name__ == "__main__":
    run_command(main)
