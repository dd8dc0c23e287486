"""No baseline gains from a default that its published figure was measured without."""

import pytest

from benchmarks import fault_goodput, gossip_utilization, method_loss, slow_link_goodput
from benchmarks.speed_up.arms import Run
from benchmarks.speed_up.campaign.arms import SEARCH, SHARE, STOCK, Campaign
from torchtitan_diloco.config.load import load_config, take_config_file
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, OuterConfig


def from_words(words):
    return load_config(*take_config_file(words)).config


def on_a_slow_link(arm):
    (run,) = slow_link_goodput.plan(slow_link_goodput.parse(["--arms", arm]))
    return from_words(slow_link_goodput.words_of(run, 0, "http://127.0.0.1:1"))


def under_faults(arm):
    return load_config(fault_goodput.CONFIG, [*fault_goodput.SETTINGS, *fault_goodput.ARMS[arm]]).config


def beside_gossip():
    _, *words = gossip_utilization.island_words(gossip_utilization.Run("diloco", 36, 6, 3, 0.25), 0)
    return from_words(words)


BASELINES = {
    "blocking on a slow link": lambda: on_a_slow_link("blocking"),
    "TorchFT on a slow link": lambda: on_a_slow_link("torchft_delay_4"),
    "TorchFT under faults": lambda: under_faults("torchft"),
    "TorchFT in the campaign": lambda: Campaign(STOCK, 1000, 0, SEARCH.starts[0] | {SHARE: 1.0}).config(0),
    "DiLoCo beside gossip": beside_gossip,
    "DiLoCo among the methods": lambda: Run(method_loss.DILOCO, method_loss.STEPS, 0).config(0),
}


@pytest.mark.parametrize("name", BASELINES)
def test_a_baseline_is_the_published_diloco(name):
    config = BASELINES[name]()
    assert config.semi_sync.outer == OuterConfig(lr=0.7, momentum=0.9, nesterov=True, adaptive=False)
    assert config.semi_sync.codec == CodecConfig(wire="fp32")
    assert not config.semi_sync.keeps_overlap
    assert config.data.assignment == "shards"
