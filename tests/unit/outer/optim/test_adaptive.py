"""The adaptive outer step: its formula, and what reaches the anchor when islands come, go and fall behind."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch

from harness.hub_islands import RUN, fragments_of, settings_of
from harness.real_run import REPO
from harness.sites import virtual_network
from tests.helpers.codec_forms import by_loops, by_torch
from tests.helpers.counting_sites import Fleet
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, OuterConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord
from torchtitan_diloco.net.outer_factory import build_optimizer
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.optim.schedule import ADAPTIVE_SETTING, HeaviestDelta
from torchtitan_diloco.outer.quorum import weights
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.outer.state import OuterState

FADE_SETTING = "semi_sync.outer.fade_ratio"

QUICKSTART = REPO / "train_configs/quickstart.toml"


@pytest.mark.parametrize(
    "weight, done, lr, momentum",
    [
        (1, 0.0, 0.8, 0.3),  # a lone island has the configured settings
        (1 / 2, 0.8, 0.8, 0.65),
        (1 / 8, 0.5, 0.4, 0.9125),
        (1 / 7, 0.9, 0.8 / 2**0.5, 0.7875),
        (1 / 8, 1.0, 0.8, 0.0),
    ],
)
def test_the_settings_of_a_slot(weight, done, lr, momentum):
    assert HeaviestDelta(weight, 0.5).adapt(0.8, 0.3, done) == pytest.approx((lr, momentum, 0.5))


@pytest.mark.parametrize("done, momentum", [(0.5, 0.8), (0.75, 1 - 0.7 / 1.5), (1.0, 0.0)])
def test_the_momentum_fades_over_the_configured_share(done, momentum):
    assert HeaviestDelta(0.5, 1).adapt(0.8, 0.6, done, fade_ratio=0.5).momentum == pytest.approx(momentum)


def test_a_quarter_of_the_steps_or_of_the_batch_has_half_the_weight():
    assert weights([(20, 400), (5, 100), (20, 100), (0, 0)], "adaptive") == [0.5, 0.25, 0.25, 0]


def state_of(**outer):
    optimizer = build_optimizer(OuterConfig(adaptive=True, **outer), SlotClock(1, 100))
    return OuterState.found(fragments_of((1000,)), optimizer, [torch.ones(1000)])


@pytest.mark.parametrize("form", [by_loops, by_torch])
def test_both_kernels_give_the_bits_of_the_formula(form, monkeypatch):
    form(monkeypatch)
    state, (delta, old) = state_of(lr=0.8, momentum=0.3), torch.randn(2, 1000, generator=torch.Generator())
    state.states[0] = replace(state.states[0], momentum=old)
    made = state.outer_step(0, 0)(Merged.of(delta.clone()).weighted([0.3, 0.4, 0.3], [1, 1 / 3, 1]))
    lr, mu, scale = HeaviestDelta(0.4, 1 / 3).adapt(0.8, 0.3, 0.0)
    velocity = old * mu + delta * scale
    assert torch.equal(made.momentum, velocity)
    assert torch.equal(made.anchor, 1 - (delta * scale + velocity * mu) * lr)


def test_a_transport_that_omits_the_weights_fails_by_name():
    with pytest.raises(ValueError, match=ADAPTIVE_SETTING):
        state_of().outer_step(0, 0)(Merged.of(torch.ones(1000)))


def adaptive_fleet(network, folder, step_s, steps, options=None, **settings):
    fleet = Fleet(network, folder, step_s, steps, options, **settings)
    fleet.sites[0].config.outer = OuterConfig(lr=1.0, momentum=0.0, adaptive=True)  # all sites share it
    return fleet


def anchor_of(fleet):
    """Return the steps of each island that have reached the first fragment, on which all islands and the hub agree."""
    states = [site.method.outer for site in fleet.sites] + [fleet.network.hub.run.state]
    assert len({tuple(each.digest for each in state.states) for state in states}) == 1
    return states[0].states[0].anchor.numpy()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
@pytest.mark.parametrize("islands, arrived", [(1, 1.0), (2, 0.94)])
def test_a_second_island_adds_its_progress_instead_of_halving_the_first_ones(
    method, islands, arrived, tmp_path
):
    """The mean would keep half of each island's steps. The fade and the momentum that is left over cost a little."""
    with virtual_network() as network:
        fleet = adaptive_fleet(
            network, tmp_path, [1.0] * islands, 400, method=method, overlap=int(method != "diloco")
        )
        assert fleet.run() == ["done"] * islands
    np.testing.assert_allclose(anchor_of(fleet)[:islands] / 400, arrived, atol=0.02)


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize("method", ["diloco", "decoupled"])
def test_the_hub_and_the_islands_follow_a_longer_fade(method, tmp_path):
    """During the fade, the share of each island's steps that arrives falls from 1 to 1/2."""
    with virtual_network() as network:
        fleet = adaptive_fleet(
            network, tmp_path, [1.0, 1.0], 400, method=method, overlap=int(method != "diloco")
        )
        fleet.sites[0].config.outer.fade_ratio = 0.8
        assert fleet.run() == ["done"] * 2
    np.testing.assert_allclose(anchor_of(fleet)[:2] / 400, 0.2 + 0.8 * 0.75, atol=0.02)


@pytest.mark.parametrize("ratio", [0, 1.5])
def test_files_and_the_hub_refuse_a_fade_out_of_range(ratio):
    with pytest.raises(UserError, match=f"{FADE_SETTING}.*greater than 0 and at most 1"):
        load_config(QUICKSTART, [f"--{ADAPTIVE_SETTING}", f"--{FADE_SETTING}={ratio}"])
    settings = settings_of(1, CodecConfig(), 8) | {ADAPTIVE_SETTING: True, FADE_SETTING: ratio}
    with pytest.raises(ValueError, match=FADE_SETTING):
        RunSpec.from_json(RunSpec.of(RUN, settings, fragments_of((10,)), False).to_json())


def test_a_fade_without_the_adaptive_step_is_not_ignored_silently():
    notes = load_config(QUICKSTART, [f"--{FADE_SETTING}=0.5", f"--{ADAPTIVE_SETTING}=false"]).notes
    assert any(f"{FADE_SETTING}: has no effect without {ADAPTIVE_SETTING}" in note for note in notes)


@pytest.mark.ci
@pytest.mark.parametrize("max_staleness", [8, 32])
def test_work_saved_during_an_outage_is_merged_with_its_discount_even_alone(max_staleness, tmp_path):
    """Island 1 stops while it is cut off. It returns after island 0 has gone on for 15 rounds and left."""
    with virtual_network() as network:
        fleet = adaptive_fleet(network, tmp_path, [1.0, 1.0], 400, {"max_staleness": max_staleness})
        first, second = fleet.sites
        fleet.cut(1, 16.5, 100)
        fleet.run(lambda: first.run_job(140), lambda: second.run_job(48))
        before, saved = network.hub.run.state.states[0].anchor[1].item(), len(network.store.journal)
        fleet.run(lambda: second.run_job(20))
        record = next(r for r in network.store.journal[saved:] if r.participants and not r.slot % 2)
    lost = second.method.loop.token_account.counts().lost
    if max_staleness == 8:
        assert sum(lost.values()) > 30 * 64 and not record.discounts
        return
    assert not any(lost.values()) and record.weights == (1.0,) and 1 / 20 < record.discounts[0] < 1 / 12
    assert second.method.outer.states[0].digest == network.hub.run.state.states[0].digest
    # The island has saved more than 32 steps, and adds at most 20 new ones.
    assert 10 < network.hub.run.state.states[0].anchor[1].item() - before < 24
    assert SlotRecord.from_json(json.loads(json.dumps(record.to_json()))) == record


def test_a_run_without_the_setting_sends_nothing_new(tmp_path):
    with virtual_network() as network:
        fleet = Fleet(network, tmp_path, [1.0, 1.0], 80)
        fleet.cut(1, 10, 40)
        fleet.run()
    assert not any("discounts" in record.to_stored() for record in network.store.journal)


@pytest.mark.parametrize(
    "key, value",
    [
        ("outer.name", "adamw"),
        ("outer.nesterov", "false"),
        ("merge.weight", "equal"),
        ("method", "local_sgd"),
    ],
)
def test_a_setting_that_the_adaptive_step_would_ignore_is_refused(key, value):
    with pytest.raises(UserError, match=f"{ADAPTIVE_SETTING}.*semi_sync.{key}"):
        load_config(QUICKSTART, [f"--{ADAPTIVE_SETTING}", f"--semi_sync.{key}", value])


def test_the_setting_alone_brings_its_own_rate_and_momentum(tmp_path):
    (file := tmp_path / "run.toml").write_text("[semi_sync.outer]\nadaptive = true\n")
    outer = lambda *flags: load_config(file, flags).config.semi_sync.outer
    assert outer() == OuterConfig(adaptive=True, lr=0.8, momentum=0.5, fade_ratio=0.5)
    assert outer("--semi_sync.outer.lr", "1") == OuterConfig(
        adaptive=True, lr=1.0, momentum=0.5, fade_ratio=0.5
    )
    assert outer(f"--{ADAPTIVE_SETTING}=false") == OuterConfig(momentum=0.5)
    notes = load_config(file, ["--semi_sync.outer.momentum", "0.9"]).notes
    assert any(f"is high for {ADAPTIVE_SETTING}" in note for note in notes)
    assert any('use "mean"' in note for note in load_config(file, ["--semi_sync.merge.method", "rda"]).notes)
