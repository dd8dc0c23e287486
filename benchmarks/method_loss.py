"""Which method, merge rule and outer momentum give equal islands the lowest held-out loss, and what do islands cost?

    python -m benchmarks.method_loss                        # print the published results
    python -m benchmarks.method_loss train --results FILE   # needs a C++ compiler and three of Debian's dictionaries

Run the command again to resume. The dictionaries are dict-gcide, dict-foldoc and dict-freedict-deu-eng.
The arms run on the engine of `benchmarks.speed_up`, whose README has the method.
"""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from benchmarks.speed_up.arms import (
    ADAPTIVE,
    BATCHES,
    FADE,
    FREE_LINK,
    INNER_MOMENTUM,
    MOMENTUM,
    OUTER_RATE,
    RATE,
    SHARED_LINK,
    SYNC_EVERY,
    TEXT_PER_ISLAND,
    THREE_TEXTS,
    TINY,
    Arm,
    Link,
)
from benchmarks.speed_up.command import make_parser, run_command
from benchmarks.speed_up.comparison import Comparison, virtual_results
from benchmarks.speed_up.report import header, mean_and_range, printed, row
from benchmarks.speed_up.results import PUBLISHED, NotRun, Results
from benchmarks.speed_up.search import Point, Search
from harness.settings import Settings, section
from torchtitan_diloco.outer.codec import make_codec

RESULTS = PUBLISHED.with_name("method_loss.jsonl")
ISLANDS = 4
STEPS = 400
TRIALS = 6
RULE_TRIALS = 3
BETA2 = "optimizer.beta2"
LADDERS = {
    RATE: (0.002, 0.004, 0.007, 0.012, 0.02, 0.035),
    OUTER_RATE: (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8),
    MOMENTUM: (0.0, 0.4, 0.6, 0.75, 0.85),
    INNER_MOMENTUM: (0.7, 0.8, 0.9, 0.95, 0.98),
    BETA2: (0.9, 0.95, 0.99, 0.998),
}
START = {RATE: 0.012}
MUON = {"optimizer.name": "Muon"}

Table = dict[Arm, Search]


def islands(name: str, count: int = ISLANDS, link: Link = FREE_LINK) -> Arm:
    return Arm(name, "equal", (1.0,) * count, link, TINY)


def one_model(name: str) -> Arm:
    return Arm(name, "alone", model=TINY)


def inner_search(batches: int, settings: Settings) -> Search:
    """Tune one model on the batches of that many islands. It has no outer step, so it tunes its betas instead."""
    start = START | {INNER_MOMENTUM: 0.9, BETA2: 0.99, BATCHES: batches} | settings
    return Search([start], LADDERS, TRIALS, batches * STEPS)


def outer_search(settings: Settings, outer_rate: float = 0.7) -> Search:
    """Tune both rates and the outer momentum."""
    start = START | {SYNC_EVERY: 10, OUTER_RATE: outer_rate, MOMENTUM: 0.6} | settings
    return Search([start], LADDERS, TRIALS, STEPS)


def rate_search(settings: Settings, outer_rate: float = 0.7) -> Search:
    """Tune only the outer rate, at DiLoCo's best other settings. A rule that lengthens the delta starts at a lower one."""
    start = settings | {OUTER_RATE: outer_rate}
    return Search([start], {OUTER_RATE: LADDERS[OUTER_RATE]}, RULE_TRIALS, STEPS, after=DILOCO)


def variant(settings: Settings) -> Search:
    """Change DiLoCo's best settings, without further trials."""
    return Search([settings], steps=STEPS, after=DILOCO)


def codec(wire: str, **options: object) -> Settings:
    return section("semi_sync.codec", {"wire": wire} | options)


def merge(method: str, **options: object) -> Settings:
    return section("semi_sync.merge", {"method": method} | options)


DILOCO = islands("DiLoCo")
MEAN = replace(DILOCO, name="`mean`")
DECOUPLED = section("semi_sync", {"method": "decoupled", "fragments": 2, "overlap": 1})
GOSSIP = section("semi_sync", {"method": "gossip", "gossip.js_probe_every": 0})
SPARSE = codec("topk_2bit", density=0.125, error_feedback=True, error_decay=0.6, result="exact")
MOMENTS = section("semi_sync.optimizer_state", {"exp_avg": 3, "exp_avg_sq": 6})

METHODS: Table = {
    DILOCO: outer_search({}),
    one_model("One island, a quarter of the tokens"): inner_search(1, {}),
    one_model("Data parallel, AdamW"): inner_search(ISLANDS, {}),
    one_model("Data parallel, Muon"): inner_search(ISLANDS, MUON),
    islands("DiLoCo with Muon (MuLoCo)"): outer_search(MUON),
    islands("Decoupled", link=SHARED_LINK): outer_search(DECOUPLED),
    islands("Gossip"): outer_search(GOSSIP, 0.5),
    islands("SparseLoCo"): outer_search(SPARSE, 1.0),
    islands("DiLoCo, `int4`"): variant(codec("int4")),
    islands("DiLoCo, `int4`, error feedback"): variant(codec("int4", error_feedback=True)),
}
RULES: Table = {
    MEAN: rate_search({}),
    islands("`rda`"): rate_search(merge("rda"), 0.5),
    islands("`iso_c`"): rate_search(merge("iso_c"), 1.0),
    # Two blocks, as the default block size makes of the 14B model's width.
    islands("`iso_c_fast`"): rate_search(merge("iso_c_fast", iso_c_block=16), 1.0),
    islands("`fisher`"): rate_search(merge("fisher")),
    islands("`ties`"): rate_search(merge("ties"), 0.5),
    islands("`dare`"): rate_search(merge("dare")),
    islands("`mean`, averaged moments"): rate_search(MOMENTS),
}

ADVISED: Point = {OUTER_RATE: 0.7, MOMENTUM: 0.5}
"""What `validate` suggests in place of a high momentum."""
HIGH_MOMENTUM = [
    # The merge rule, the number of islands, H, the outer rate and the momentum
    ("mean", 2, 5, 0.7, 0.8),
    ("mean", 2, 20, 0.7, 0.9),
    ("mean", 2, 20, 0.4, 0.9),
    ("mean", 2, 20, 0.2, 0.9),
    ("rda", 2, 20, 0.4, 0.9),
    ("rda", 2, 20, 0.2, 0.9),
]
"""The cases behind that note."""

GLOBAL_BATCHES = 8
"""The batches of `THREE_TEXTS` that all islands of an arm share in one step."""
INTERVALS = (30, 150)
SPLIT_TRIALS = 5
SHIPPED = codec("int4") | {ADAPTIVE: True, OUTER_RATE: 0.8, MOMENTUM: 0.5, FADE: 0.5}
"""The default codec and outer step."""
SPLIT_LADDERS = {RATE: (0.004, 0.007, 0.012, 0.02, 0.035), OUTER_RATE: (0.2, 0.3, 0.45, 0.6, 0.8, 1.1, 1.6)}


def split_among(count: int, name: str = "") -> Arm:
    return Arm(name or f"{count} islands", "equal", (1.0,) * count, FREE_LINK, THREE_TEXTS)


def split_search(count: int) -> Search:
    """Tune both rates of islands that divide the global batch. Many islands may need a much higher outer rate."""
    start = START | SHIPPED | {BATCHES: GLOBAL_BATCHES // count, SYNC_EVERY: INTERVALS[0]}
    starts = [start, start | {OUTER_RATE: 1.6}] if count == GLOBAL_BATCHES else [start]
    return Search(starts, SPLIT_LADDERS, SPLIT_TRIALS, THREE_TEXTS.batches // count)


DATA_PARALLEL = Arm("Data parallel", "alone", model=THREE_TEXTS)
SPLITS: Table = {
    DATA_PARALLEL: Search(
        [START | {INNER_MOMENTUM: 0.9, BATCHES: GLOBAL_BATCHES}],
        {RATE: SPLIT_LADDERS[RATE], INNER_MOMENTUM: LADDERS[INNER_MOMENTUM]},
        SPLIT_TRIALS,
        THREE_TEXTS.batches,
    ),
    **{split_among(count): split_search(count) for count in (2, 4, 8)},
}
PAPER_GAPS = {2: ("+0.7%", "-0.1%"), 4: ("+2.0%", "+0.3%"), 8: ("+3.9%", "+1.1%")}
"""By the number of islands, at 35M and 2.4B parameters. From Table 4 of Scaling Laws for DiLoCo, arXiv 2503.09799."""
TEXT_RULES = {
    "mean": {},
    "rda": merge("rda") | {OUTER_RATE: 0.45},
    # Two blocks, as above.
    "iso_c_fast": merge("iso_c_fast", iso_c_block=24),
}


def text_search(rule: str, sync_every: int, *, text_per_island: bool) -> Search:
    """Tune the outer rate of four islands, at the best other settings of their mean."""
    start = TEXT_RULES[rule] | {SYNC_EVERY: sync_every} | ({TEXT_PER_ISLAND: True} if text_per_island else {})
    ladder = {OUTER_RATE: SPLIT_LADDERS[OUTER_RATE]}
    return Search([start], ladder, RULE_TRIALS, THREE_TEXTS.batches // ISLANDS, after=split_among(ISLANDS))


def losses(results: Results, arm: Arm, search: Search) -> list[float]:
    """Return the loss of each seed at the search's best settings. Raises NotRun."""
    outcomes = Comparison(results, METHODS | SPLITS | {arm: search}).outcomes(arm, search.steps)
    return [outcome["loss"] for outcome in outcomes]


def changes(own: Sequence[float], baseline: Sequence[float]) -> list[float]:
    """Compare seed by seed, because the runs of a seed share their initial weights and batches."""
    return [loss / other - 1 for loss, other in zip(own, baseline, strict=True)]


def table(results: Results, title: str, arms: Table) -> Iterator[str]:
    """Yield a row for each arm whose runs exist or can be trained. The first arm is the baseline."""
    baseline = next(iter(arms))
    yield from header(
        title, "Held-out loss", f"Against {baseline.name}", "Inner rate", "Outer rate", "Outer momentum"
    )
    for arm, search in arms.items():
        with suppress(NotRun):
            own = losses(results, arm, search)
            change = changes(own, losses(results, baseline, arms[baseline]))
            best, _ = Comparison(results, METHODS | arms).search(arm)
            yield row(
                arm.name,
                mean_and_range(own),
                "" if arm == baseline else mean_and_range(change, "+.1%"),
                *(best.get(key, "") for key in (RATE, OUTER_RATE, MOMENTUM)),
            )


def against_advised(
    results: Results, rule: str, count: int, sync_every: int, rate: float, momentum: float
) -> list[float]:
    """Return each seed's relative change in the loss from the `ADVISED` outer step to this one. Raises NotRun."""
    arm = islands(f"{count} islands", count)
    shared = merge(rule) | {SYNC_EVERY: sync_every}
    own = losses(results, arm, variant(shared | {OUTER_RATE: rate, MOMENTUM: momentum}))
    return changes(own, losses(results, arm, variant(shared | ADVISED)))


def momentum_table(results: Results) -> Iterator[str]:
    yield from header("Merge rule", "Islands", "H", "Outer rate", "Outer momentum", "Change in the loss")
    for case in HIGH_MOMENTUM:
        with suppress(NotRun):
            yield row(*case, mean_and_range(against_advised(results, *case), "+.1%"))


def traffic_saved(sync_every: int) -> float:
    """Return the bytes of a gradient in bfloat16 at every step, over those of a delta in int4 at every sync."""
    values = 2**20
    delta = make_codec("int4")
    return sync_every * 2 * values / delta.nbytes(values)


def split_table(results: Results) -> Iterator[str]:
    titles = ("Against data parallel", "Traffic saved", "Paper, 35M", "Paper, 2.4B")
    yield from header("Training", "Held-out loss", *titles, "Inner rate", "Outer rate")
    for arm, search in SPLITS.items():
        with suppress(NotRun):
            own = losses(results, arm, search)
            cells = ["" for _ in titles]
            if arm != DATA_PARALLEL:
                gap = mean_and_range(
                    changes(own, losses(results, DATA_PARALLEL, SPLITS[DATA_PARALLEL])), "+.1%"
                )
                cells = [gap, f"{traffic_saved(INTERVALS[0]):.0f} times", *PAPER_GAPS[len(arm.slowdowns)]]
            best, _ = Comparison(results, SPLITS).search(arm)
            yield row(arm.name, mean_and_range(own), *cells, best[RATE], best.get(OUTER_RATE, ""))


def text_table(results: Results) -> Iterator[str]:
    yield from header("H", "Merge rule", "Random shares", "One text each", "Change", "Outer rates")
    arm = split_among(ISLANDS, "4 islands, merge rules")
    for sync_every, rule in itertools.product(INTERVALS, TEXT_RULES):
        with suppress(NotRun):
            searches = [text_search(rule, sync_every, text_per_island=each) for each in (False, True)]
            shares, texts = (losses(results, arm, search) for search in searches)
            rates = [
                Comparison(results, SPLITS | {arm: each}).search(arm)[0][OUTER_RATE] for each in searches
            ]
            yield row(
                sync_every,
                f"`{rule}`",
                mean_and_range(shares),
                mean_and_range(texts),
                mean_and_range(changes(texts, shares), "+.1%"),
                ", ".join(map(str, rates)),
            )


def tables(results: Results) -> list[Iterator[str]]:
    return [
        table(results, "Method", METHODS),
        table(results, "Merge rule", RULES),
        momentum_table(results),
        split_table(results),
        text_table(results),
    ]


def main(argv: Sequence[str]) -> None:
    parser = make_parser(__doc__, RESULTS)
    options = parser.parse_args(argv)
    results = virtual_results(options.results, TINY, THREE_TEXTS, trains=bool(options.train))
    print(printed(*tables(results)))


if __name__ == "__main__":
    run_command(main)
