"""[[stages]] in a run's file."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import ConfigError, load_config, to_toml
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.data.reading.source_weights import plan_of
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
        ("code = 1,", "code.x = 1,", "put a name that has a dot in quotes"),
        ("code = 1,", 'code = "1",', '"code" must be a number'),
        ("code = 1,", "code = -1,", "stages[0].weights: must be from 0 to 1e9"),
        ("code = 0.5", "code = 0", "leaves no source with a weight"),
        ("code = 0.5", "code = 1, web = 1", "names a source twice"),
        ("{ code = 1, web = 3 }", "[3, 1]", "must be a table of numbers"),
        ("weights = { code = 1, web = 3 }", "", "begins a stage that changes nothing"),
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
        ("lr_scale = 0.8", "batch_scale = 1.5", "stages[1].batch_scale: must be an integer"),
        ("lr_scale = 0.8", "batch_scale = 0", "stages[1].batch_scale: must be from 1 to"),
        ("0.8", "0", "stages[1].lr_scale: must be greater than 0"),
    ],
)
def test_a_wrong_stage_is_refused_once(tmp_path: Path, old: str, new: str, error: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load_config(written(tmp_path, RUN.replace(old, new)))
    (line,) = str(refusal.value).splitlines()
    assert error in line


def test_a_stage_lists_only_what_changes(tmp_path: Path) -> None:
    text = RUN.replace("code = 1, web = 3", "code = 2").replace('weights = { "web', '# { "web')
    first, second = plan_of(load_config(written(tmp_path, text)).config)
    assert first["weights"] == second["weights"] == {"web": 1, "code": 2}
    assert second["lr_scale"] == 0.8
    config = load_config(written(tmp_path, text)).config
    assert load_config(written(tmp_path, to_toml(config))).config.stages == config.stages


@pytest.mark.parametrize("first", ["code = 1, web = 3", "code = 1"])
def test_an_added_source_changes_no_earlier_stage(tmp_path: Path, first: str) -> None:
    text = RUN.replace("code = 1, web = 3", first)
    before = plan_of(load_config(written(tmp_path, text)).config)
    # Without a name of its own, its path would rename the other "web".
    text += '[[data.sources]]\npath = "ja/web"\nname = "ja"\nweight = 0\n'
    text += "[[stages]]\nat_tokens = 1.05e10\nweights = { ja = 1 }"
    *earlier, added = plan_of(load_config(written(tmp_path, text)).config)
    assert earlier == before
    assert added["weights"] == {"code": 0.5, "ja": 1}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('data.sources = [{path = "a", name = "b"}, {path = "b"}]', "is already the name of data.sources[1]"),
        (
            'data.sources = [{path = "a", name = "x"}, {path = "b", name = "x"}]',
            "the name of data.sources[0]",
        ),
        ('data = {max_epochs = 4, sources = [{path = "a"}]}', "set training.tokens"),
        ("data.temperature = 0", "must be greater than 0"),
    ],
)
def test_a_wrong_mixture_is_refused_once(tmp_path: Path, text: str, error: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load_config(written(tmp_path, text))
    (line,) = str(refusal.value).splitlines()
    assert error in line
