"""Gossip's settings."""

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError


def load(folder, line="", overrides=()):
    (folder / "run.toml").write_text(f'[semi_sync]\nmethod = "gossip"\n{line}\n')
    return load_config(folder / "run.toml", list(overrides)).config.semi_sync.gossip


@pytest.mark.parametrize("value, text", [("auto", "auto"), (["lm_head", "layers.0"], "lm_head,layers.0")])
def test_the_subset_is_a_keyword_or_a_list(tmp_path, value, text):
    assert load(tmp_path, f"gossip.mix2_subset = {value!r}").mix2_subset == value
    assert load(tmp_path, "", ["--semi_sync.gossip.mix2_subset", text]).mix2_subset == value


def test_the_flag_with_which_the_launcher_resumes_a_hub_run_is_accepted(tmp_path):
    assert load(tmp_path, "[island]\namend = true") == load(tmp_path)


@pytest.mark.parametrize(
    "overrides",
    [
        "--semi_sync.fragments 2",
        "--semi_sync.overlap 1",
        "--semi_sync.codec.wire topk",
        "--semi_sync.codec.error_feedback true",
        "--semi_sync.outer.name adamw",
        "--transport.kind memory",
        "--hub.workers 2",
        "--semi_sync.gossip.mix2_fraction 0.2",
        "--semi_sync.gossip.js_probe_every 0 --semi_sync.gossip.mix2 adaptive",
        "--semi_sync.gossip.js_probe_every 1 --parallelism.pipeline_parallel_degree 2",
        "--semi_sync.gossip.mix1 pair --semi_sync.method diloco",
    ],
)
def test_a_setting_that_cannot_be_honored_is_refused_by_name(tmp_path, overrides):
    with pytest.raises(UserError, match=overrides.split()[0][2:]):
        load(tmp_path, "", overrides.split())
