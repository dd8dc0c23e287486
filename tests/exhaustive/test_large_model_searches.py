"""The fault searches with the ten fragments and the overlap that a large model gets by default. On a virtual clock.

The searches draw the rest: the method, unequal sites, spools with slow mirrors, and runs that begin as branches.
"""

import pytest

from harness.deployment import STEP_S, VirtualDeployment
from tests.exhaustive.hub.test_liveness import FAULTS, recovery_s
from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.ending import WholeRun, run_to_the_end
from tests.helpers.liveness.operated import OperatedCampaign
from tests.helpers.liveness.operated_hub import OperatedSearch, operated
from tests.helpers.liveness.paced import PacedCampaign
from tests.helpers.liveness.search import Search, searching
from tests.helpers.seeds import single_seeds

SHAPE = {"sync_every": 20, "fragments": 10, "overlap": 4}

pytestmark = pytest.mark.parametrize("seed", single_seeds(ci=0, slow=1, release=3, sweep=100))


def with_large_model(search):
    return type(search.__name__, (search,), {"draw_shape": lambda self: SHAPE})


@pytest.mark.parametrize("method", ["decoupled", "diloco"])
def test_the_hub_merges_every_island_again_after_the_faults_end(tmp_path, seed, method):
    with searching(VirtualDeployment, tmp_path, seed, method, kind=with_large_model(Search)) as search:
        search.require_merges(recovery_s(search), merges=1)
        search.inject(FAULTS, 8 * SHAPE["sync_every"] * STEP_S)
        search.require_merges(recovery_s(search))
        search.require_sound_history()


def test_the_healthy_sites_finish_the_budget_with_the_hubs_final_model(tmp_path, seed):
    run_to_the_end(tmp_path, seed, with_large_model(WholeRun))


def test_a_run_through_a_hub_survives_its_operator(tmp_path, seed):
    with operated(tmp_path, seed, None, kind=with_large_model(OperatedSearch)) as search:
        search.search()


def test_unequal_sites_with_a_lighthouse_end_with_one_model_and_exact_accounts(tmp_path, seed):
    with campaign(tmp_path, seed, tokens=400, kind=PacedCampaign, shape=SHAPE) as run:
        run.search((1, 2, 3))


def test_a_run_with_a_lighthouse_survives_its_operator(tmp_path, seed):
    with campaign(tmp_path, seed, tokens=400, kind=OperatedCampaign, shape=SHAPE) as run:
        run.search((2,))
