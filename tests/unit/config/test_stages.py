"""[[stages]] in a run's file."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import ConfigError, load_config, to_toml
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.stages import plan_of
from torchtitan_diloco.outer.history.stages import Mixture
from torchtitan_diloco.workflows.plan.shares import planned_mixtures

RUN = """
[training]
tokens = "11B"
[[data.sources]]
path = "data/web.auto-00000000"
[[data.sources]]
path = "data/code.bin"
weight = 0
[[stages]]
at_tokens = "8B"
weights = { code = 1, web = 3 }
[[stages]]
at_tokens = 1e10
weights = { "web.auto-12345678" = 0, code = 0.5 }
lr_scale = 0.8
sync_every = 40
"""


def written(folder: Path, text: str) -> Path:
    file = folder / "run.toml"
    file.write_text(text)
    return file


def test_stages_have_tokens_and_weights_by_the_names_of_the_sources(tmp_path: Path) -> None:
    config = load_config(written(tmp_path, RUN)).config
    assert plan_of(config) == [
        {"at_tokens": 8 * 10**9, "weights": {"web": 3, "code": 1}},
        {"at_tokens": 10**10, "weights": {"code": 0.5}, "lr_scale": 0.8, "sync_every": 40},
    ]
    assert load_config(written(tmp_path, to_toml(config))).config.stages == config.stages


def test_the_plan_of_a_cooldown_begins_with_the_stage_that_its_run_has_reached(tmp_path: Path) -> None:
    config = load_config(written(tmp_path, RUN)).config
    config.training.cooldown_tokens = Count(2 * 10**9)
    assert planned_mixtures(config)[0] == Mixture(9 * 10**9, 10**10, {"web": 0.75, "code": 0.25})


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("code = 1,", "cod = 1,", 'stages[0].weights: "cod" names no source; the sources are "web", "code"'),
        ("code = 1,", "", 'stages[0].weights: lacks "code"'),
        ("code = 1,", "code.x = 1,", "put a name that has a dot in quotes"),
        ("code = 1,", 'code = "1",', '"code" must be a number'),
        ("code = 1,", "code = -1,", "stages[0].weights: must be from 0 to 1e9"),
        ("code = 0.5", "code = 0", "and not all 0"),
        ("code = 0.5", "code = 1, web = 1", "names a source twice"),
        ("{ code = 1, web = 3 }", "[3, 1]", "must be a table of numbers"),
        ("weights = { code = 1, web = 3 }", "", "stages[0].weights: is missing"),
        ('at_tokens = "8B"', "", "stages[0].at_tokens: is missing"),
        ("1e10", "8e9", "stages[1].at_tokens: (8,000,000,000) must be above"),
        ("1e10", '"11B"', "must be below training.tokens"),
        ('tokens = "11B"', "", "set training.tokens"),
        ("[training]", "semi_sync.overlap = 45\nsemi_sync.sync_every = 100\n[training]", "give at least 46"),
        (
            "[training]",
            'semi_sync.method = "none"\n[training]',
            'not supported with semi_sync.method = "none"',
        ),
        ("[training]", "data.shared = false\n[training]", "set data.shared = true"),
        ("0.8", "0", "stages[1].lr_scale: must be greater than 0"),
    ],
)
def test_a_wrong_stage_is_refused_once(tmp_path: Path, old: str, new: str, error: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load_config(written(tmp_path, RUN.replace(old, new)))
    (line,) = str(refusal.value).splitlines()
    assert error in line
