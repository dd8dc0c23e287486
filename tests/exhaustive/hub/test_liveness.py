"""After any faults have ended, every island's work is merged again. On a virtual clock, with production spools."""

import pytest

from tests.helpers.liveness.search import searching
from tests.helpers.liveness.virtual import STEP_S, VirtualDeployment
from tests.helpers.seeds import single_seeds

FAULTS, FAULTS_S = 5, 60 * STEP_S
INTERVALS, ROUND_TRIPS = 10, 20
"""After the faults, three merges of every island and fragment take at most these plus those, of the slowest site."""

REGRESSIONS = ()


def recovery_s(search):
    return INTERVALS * search.interval_s + ROUND_TRIPS * max(site.link.round_trip_s for site in search.sites)


def run_seed(folder, seed):
    """Odd seeds leave the islands their timeout. In the others, the protocol must recover without a restart."""
    with searching(VirtualDeployment, folder, seed, unmerged_timeout_s=seed % 2 * 40 * STEP_S) as search:
        if seed % 8:
            search.require_merges(recovery_s(search), merges=1)
        search.inject(FAULTS, FAULTS_S)
        took_s = search.require_merges(recovery_s(search))
        search.require_sound_history()
    return took_s / recovery_s(search)


@pytest.mark.parametrize("seed", single_seeds(ci=4, slow=40, sweep=1000, pinned=REGRESSIONS))
def test_every_island_is_merged_again_after_the_faults_end(tmp_path, seed):
    run_seed(tmp_path, seed)
