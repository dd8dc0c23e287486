"""With a team's own loader, which may end, runs finish on both paths and merge no batch twice. On a virtual clock."""

import pytest

from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.ending import run_to_the_end
from tests.helpers.liveness.operated_hub import operated
from tests.helpers.liveness.own_loader import (
    OwnCampaign,
    OwnOperatedCampaign,
    OwnOperatedSearch,
    OwnWholeRun,
    with_lengths,
)
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.exchange.gloo.state_transfer import Handover
from torchtitan_diloco.semi_sync.data.counted import CountedBatches


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=39, sweep=400))
def test_a_campaign_with_a_lighthouse_ends_with_one_model(tmp_path, seed):
    with campaign(tmp_path, seed, kind=with_lengths(OwnCampaign, seed)) as run:
        run.search(faults=(1, 2, 3))


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=18, sweep=200))
def test_without_faults_no_site_needs_a_person_after_another_has_run_out_of_data(tmp_path, seed):
    with campaign(tmp_path, seed, kind=with_lengths(OwnCampaign, 3 * seed + 1)) as run:
        run.search(faults=())


@pytest.mark.parametrize("overtake", [False, True])
@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=18, sweep=200))
def test_a_campaign_with_a_lighthouse_survives_its_operator(tmp_path, seed, overtake):
    kind = with_lengths(OwnOperatedCampaign, seed)
    with campaign(tmp_path, seed, tokens=160, kind=kind, overtake=overtake) as run:
        run.search(faults=(2,))


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=29, sweep=400))
def test_the_healthy_sites_of_a_hub_finish_the_budget(tmp_path, seed):
    run_to_the_end(tmp_path, seed, with_lengths(OwnWholeRun, seed))


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=18, sweep=200))
def test_a_run_with_a_hub_survives_its_operator(tmp_path, seed):
    with operated(tmp_path, seed, kind=with_lengths(OwnOperatedSearch, seed)) as run:
        run.search()


def search_with_a_lighthouse(folder, seed):
    with campaign(folder, seed, kind=with_lengths(OwnCampaign, seed)) as run:
        run.search(faults=(1, 2, 3) if seed % 3 == 0 else ())


def search_with_a_hub(folder, seed):
    run_to_the_end(folder, seed, with_lengths(OwnWholeRun, seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "search, owner, name, finding",
    [
        (search_with_a_lighthouse, CountedBatches, "follow", "merged twice"),
        (search_with_a_hub, CountedBatches, "follow", "merged twice"),
        (search_with_a_lighthouse, Handover, "awaited", "without a handover"),
    ],
)
def test_the_searches_find_a_missing_safeguard(tmp_path, monkeypatch, search, owner, name, finding):
    monkeypatch.setattr(owner, name, lambda *_, **__: [])
    with pytest.raises(AssertionError, match=finding):  # noqa: PT012 - any seed may find it
        for seed in range(60):
            search(tmp_path / str(seed), seed)
