"""The liveness search for links: a site that is behind must get level again, and its merged tokens must be useful.

The run is the 14B recipe, on links from a quarter to twice what it asks for. The sync interval keeps its time and its bytes,
but has fewer steps and fragments, so that a seed is cheap.
"""

import math
import random

from harness.simulation import Fault, Hardware, simulate

INTERVAL_S = 139.0
COARSE = {
    "semi_sync.sync_every": 4,
    "semi_sync.fragments": 2,
    "semi_sync.overlap": 1,
    "lighthouse.patience_s": 60.0,
}
STEP_S = tuple(INTERVAL_S / 4 * ratio for ratio in (1.3, 1.0, 1.7))
SETTLE, JUDGED = 5, 5
"""Sync intervals, as `plan` predicts them, from the rejoin to the measurement, and of the measurement."""


def draw_hardware(rng):
    factor = lambda: 2 ** rng.uniform(-2, 1)
    return Hardware((factor(), factor(), factor()), 2 * factor(), step_s=STEP_S)


def findings(folder, seed, overrides=None):
    """Let a site return from the queue while others train. Return what went wrong, by the name of its kind."""
    rng = random.Random(seed)
    hardware = draw_hardware(rng)
    late, *others = rng.sample(range(3), rng.choice([2, 2, 3]))
    calendar = {island: [(0.0, math.inf)] for island in others}
    with simulate(folder, calendar, hardware=hardware, overrides=COARSE | (overrides or {})) as run:
        run.run_until(86400, run.merged.__len__)
        returns = run.clock.now + INTERVAL_S * (3 + 45 * rng.random() ** 2)
        name = rng.choice(["dead link", "flaky link", "hub crash", "hub restart"])
        start = rng.uniform(run.clock.now, returns)
        fault = Fault(name, rng.choice(others), start, min(returns - start, rng.uniform(0, 600)))
        run.schedule({late: [(returns, math.inf)]}, [fault] * rng.choice([0, 1]))
        run.run_until(returns + 86400, lambda: run.sites[late].trained)
        assert run.sites[late].trained, "the site has not joined in a day"
        period_s = max(run.plan.sync_period_s, 4 * min(STEP_S[i] for i in (late, *others)))
        run.clock.run(SETTLE * period_s)
        began = run.clock.now
        run.clock.run(JUDGED * period_s)
        found = {}
        if (ratio := max(map(run.over_plan, run.rejoins), default=0)) > 1.3:
            found["slow rejoin"] = f"{ratio:.2f} times as long as planned"
        for island in (late, *others):
            merged, useful = run.tokens(island, began)
            # A window this short may lack one delta of each fragment.
            possible = run.possible_tokens(island, (JUDGED - 1.5) * period_s)
            if useful < max(0.85 * merged, possible) or run.lag(island) > 2:
                kind = "joiner stays behind" if island == late else "member falls behind"
                found[kind] = f"{useful / max(1, merged):.0%} useful, {run.lag(island):g} intervals behind"
        # A fragment's next exchange begins only after a step of its island, and these steps are long.
        if run.period_s(began) > max(1.3 * period_s, 1.1 * run.plan.delay_s):
            found["needless stretch"] = f"{run.period_s(began):.0f} s, not {period_s:.0f}"
        if run.alerts or run.endings:
            found["false alarm"] = f"{run.alerts} {run.endings}"
        return {kind: f"{text} ({hardware}; island {late} joins {others})" for kind, text in found.items()}
