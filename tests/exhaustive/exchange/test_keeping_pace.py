"""With semi_sync.keep_pace, a slower site adds its tokens and holds up nobody. Over gloo, on a virtual clock."""

from contextlib import contextmanager

import pytest

from harness.events import events
from tests.helpers.liveness.campaign import campaign
from tests.helpers.liveness.paced import PacedCampaign
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status

FAST_S, EVERY = 4.0, 12
INTERVAL_S = FAST_S * EVERY


@pytest.mark.parametrize("seed", single_seeds(ci=1, slow=2, release=39, sweep=300))
def test_every_campaign_ends_with_one_model_and_exact_accounts(tmp_path, seed):
    with campaign(tmp_path, seed, kind=PacedCampaign) as run:
        run.search((1, 2, 3))


@contextmanager
def training(folder, slowness, tokens=3000, fragments=1, overlap=0, **more):
    shape = {"sync_every": EVERY, "fragments": fragments, "overlap": overlap, **more}
    with campaign(
        folder, 0, len(slowness), tokens, kind=PacedCampaign, shape=shape, first_island=None
    ) as run:
        for site, factor in zip(run.sites, slowness, strict=True):
            site.step_s = factor * FAST_S
            run.start_job(site)
        run.clock.run(INTERVAL_S + 4 * max(slowness) * FAST_S)
        yield run


def busy(run, intervals=6):
    """Return the share of the time for which each site trains."""
    before = [site.trained for site in run.sites]
    run.clock.run(seconds := intervals * INTERVAL_S)
    return [
        (site.trained - start) * site.step_s / seconds for site, start in zip(run.sites, before, strict=True)
    ]


# Without an overlap, each slot blocks all islands for about 1.3 s.
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "slowness, fragments, overlap, least",
    [
        (3, 1, 0, (0.94, 0.9)),
        (5, 1, 0, (0.94, 0.75)),  # two steps fit
        (2.5, 4, 1, (0.97, 0.95)),
        (7, 4, 1, (0.97, 0.9)),  # less than one step for each fragment
        (7, 4, 0, (0.87, 0.8)),
    ],
)
def test_the_fast_site_does_not_wait_and_no_token_is_lost(tmp_path, slowness, fragments, overlap, least):
    with training(tmp_path, (1, slowness), 3000, fragments, overlap) as run:
        fast, slow = busy(run)
        assert fast >= least[0] and slow >= least[1], (fast, slow)
        for site in run.sites:
            counts = site.method.loop.token_account.counts()
            assert not counts.lost and counts.merged > 0.7 * site.trained


def test_sites_follow_a_swap_of_speeds_and_the_departure_of_the_fastest(tmp_path):
    with training(tmp_path, (1, 3), fragments=2, overlap=1) as run:
        first, second = run.sites
        first.step_s, second.step_s = second.step_s, first.step_s
        assert min(busy(run)) > 0.9
        run.drain(second)
        run.clock.run(INTERVAL_S)
        step, trained = first.step, first.trained
        assert busy(run, 3)[0] > 0.9
        assert first.step - step == first.trained - trained


def test_equal_sites_skip_no_step(tmp_path):
    with training(tmp_path, (1, 1.02)) as run:
        assert all(site.step == site.trained > EVERY for site in run.sites)


@pytest.mark.parametrize("fragments, overlap", [(1, 0), pytest.param(4, 1, marks=pytest.mark.slow)])
def test_a_site_whose_step_outlasts_an_interval_idles_until_it_is_faster(tmp_path, fragments, overlap):
    with training(tmp_path, (1, 18), 3000, fragments, overlap) as run:
        assert busy(run, 14)[0] > 0.88
        run.sites[1].step_s = 2 * FAST_S
        busy(run, 16)
        assert min(busy(run, 3)) > 0.9


@pytest.mark.sample(1)
@pytest.mark.parametrize("tokens", [100, 107])
def test_early_sends_give_the_same_adaptive_steps_up_to_the_end_of_a_budget(tmp_path, tokens):
    outer = OuterConfig(adaptive=True, lr=0.8, momentum=0.3)
    with training(tmp_path, (1, 8), tokens, 4, 1, outer=outer) as run:
        run.run(1000, lambda: not any(site.is_running for site in run.sites))
        fast, slow = run.sites
        assert fast.done and (fast.step, fast.saved_state) == (slow.step, slow.saved_state)
        assert not [e for i in (0, 1) for e in events(tmp_path / f"island-{i}", "heal") if e["version"]]


def test_after_the_end_neither_a_late_site_nor_a_finished_one_waits(tmp_path):
    with training(tmp_path, (1, 3), 40) as run:
        run.run(1000, lambda: not any(site.is_running for site in run.sites))
        for site, reason in (
            (run.sites[0], "done"),
            (run.sites[1], "done"),
            (run.add_site(), "have finished the run"),
        ):
            end = run.start_job(site)
            run.clock.run(run.lighthouse.patience_s / 2)
            assert reason in end[0]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "slowness, settings, island, finding",
    [
        (3, {"keep_pace": False}, 0, "because island 1 is slower; set semi_sync.keep_pace = true"),
        (7, {}, 1, "its step takes 7.0 steps of the fastest island"),
        (1, {"fragments": 12}, 0, "mostly for transfers"),
        (3, {}, 0, None),
    ],
)
def test_status_names_the_cause_of_a_lasting_stall(tmp_path, slowness, settings, island, finding):
    with training(tmp_path, (1, slowness), **settings) as run:
        for site in run.sites:
            site.step_s /= 4
        run.clock.run(4 * INTERVAL_S)
    found = [text for text in run_status(read_folders(tmp_path))["warnings"] if " waits for " in text]
    if finding:
        assert found[0].startswith(f"island {island} waits for") and finding in found[0]
    else:
        assert found == []
