"""The settings that `init --sites` writes, from which our arms start."""

import tomllib
from functools import cache
from pathlib import Path

from benchmarks.speed_up.arms import RECIPE_SPEEDS
from harness.settings import Settings
from torchtitan_diloco.cli.init import draft_of
from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.workflows.init import CLUSTER_RECIPE
from torchtitan_diloco.workflows.init.draft import Inputs

HUB_SITES = ("jupiter", "leonardo", "lumi")
LIGHTHOUSE_SITES = ("cloud", "cloud", "cloud")
"""`init` chooses a Lighthouse only for sites that reach each other."""
STEP_S = 7.8
"""The fastest site's step time with 14B parameters, as `plan` predicts it."""
OF_THE_MODEL = ("model.", "data.sources", "training.", "compile.")
OF_THE_SITES = ("islands", "transport.urls", "transport.token_file", "lighthouse.address")


@cache
def written_by_init(sites: tuple[str, ...]) -> Settings:
    """Return the file's keys, without those of the model and the sites, which the benchmark replaces."""
    step_s = [STEP_S * slowdown for slowdown in RECIPE_SPEEDS]
    inputs = Inputs(sites=sites, wan=["2Gbit,25ms"], step_s=step_s)
    tables = tomllib.loads(draft_of(CLUSTER_RECIPE, Path("run.toml"), inputs).toml())
    return {key: value for key, value in flatten(tables) if not key.startswith(OF_THE_MODEL + OF_THE_SITES)}
