"""Which method, merge rule and outer momentum give equal islands the lowest held-out loss?

    python -m benchmarks.method_loss                        # print the published results
    python -m benchmarks.method_loss train --results FILE   # needs a C++ compiler and Debian's dict-gcide

Run the command again to resume. The arms run on the engine of `benchmarks.speed_up`, whose README has the method.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from benchmarks.speed_up.arms import (
    BATCHES,
    FREE_LINK,
    INNER_MOMENTUM,
    MOMENTUM,
    OUTER_RATE,
    RATE,
    SHARED_LINK,
    SYNC_EVERY,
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


def losses(results: Results, arm: Arm, search: Search) -> list[float]:
    """Return the loss of each seed at the search's best settings. Raises NotRun."""
    outcomes = Comparison(results, METHODS | {arm: search}).outcomes(arm, search.steps)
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


def tables(results: Results) -> list[Iterator[str]]:
    return [table(results, "Method", METHODS), table(results, "Merge rule", RULES), momentum_table(results)]


def main(argv: Sequence[str]) -> None:
    parser = make_parser(__doc__, RESULTS)
    options = parser.parse_args(argv)
    print(printed(*tables(virtual_results(options.results, TINY, trains=bool(options.train)))))


if __name__ == "__main__":
    run_command(main)
