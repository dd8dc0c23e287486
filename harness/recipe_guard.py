"""The guard's cases at the 14B recipe's [semi_sync] settings, and at the step times that `plan` predicts for its sites.

Time is in steps of the fastest site. A comparison's passes take as long as those of training.
"""

import math
from dataclasses import replace
from functools import cache
from typing import Any

from harness.guarded_runs import Case, Island, Result
from harness.settings import recipe_tables
from harness.simulation import RECIPE
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.workflows.plan.links import Link
from torchtitan_diloco.workflows.plan.scenario import build_scenario

EXCHANGE_STEPS = 1.0  # of the fastest site, for an upload and a download on 2 Gbit/s
SETTINGS: dict[str, Any] = dict(flatten(recipe_tables(RECIPE)["semi_sync"], ""))
SYNC_EVERY: int = SETTINGS["sync_every"]
FRAGMENTS: int = SETTINGS["fragments"]
TRAINED_STEPS = 180
RECOVERY_STEPS = 200
"""The steps after the bad update. They do not shrink with H, because a rejected island's warm-up does not."""
FACTORS = (-10.0, 0.1, 3.0, -1.0)
"""By seed, what a bad update multiplies the weights by."""


@cache
def slowdowns() -> dict[str, float]:
    """Return each site's step time as a multiple of the fastest one's, fastest first."""
    islands = build_scenario(load_config(RECIPE).config, [Link(math.inf)]).islands
    paces = sorted((island.pace.step_s, island.job.profile.name) for island in islands)
    return {site: step_s / paces[0][0] for step_s, site in paces}


def recipe_case(site: int, steps: int, seed: int, **changes: Any) -> Case:
    """Return a run at a constant learning rate, with ``changes`` to the island at this index of ``slowdowns``."""
    islands = [
        Island(step_s=slowdown, pass_s=slowdown, transfer_s=EXCHANGE_STEPS / 2)
        for slowdown in slowdowns().values()
    ]
    islands[site] = replace(islands[site], **changes)
    return Case(tuple(islands), SETTINGS, steps, seed=seed, decays=False)


def bad_update_case(site: int, seed: int) -> Case:
    """Return a run with one bad update to a trained model. Its step within the sync interval depends on the seed."""
    step = TRAINED_STEPS + 7 * seed % SYNC_EVERY
    return recipe_case(site, step + RECOVERY_STEPS, seed, bad_update=(step, FACTORS[seed % len(FACTORS)]))


def steps_out(case: Case, result: Result, site: int) -> float:
    """Return the run's steps from the bad update to the island's first merged delta after its last alarm.

    That is infinite if only the run's final slots merge it again, or none.
    """
    fault = case.islands[site].bad_update[0]
    back = math.inf
    is_withheld = False  # a delta from before the fault may still be merged meanwhile
    for event in result.events[site]:
        if event["event"] == "outlier" or (event["event"] == "comparison" and event["state"] != "healthy"):
            back = math.inf
            is_withheld = True
        elif event["event"] == "comparison":
            is_withheld = False
        elif event["event"] == "round" and event["island"] in event["participants"] and not is_withheld:
            # A slot may be late, and a slow island's step number lags behind the run's.
            step = max(event["step"], (event["round"] + 1) * SYNC_EVERY / FRAGMENTS)
            if fault < step < case.steps:
                back = min(back, step)
    return back - fault
