"""[[stages]] in a run's file."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import ConfigError, load_config, to_toml
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.stages import written_plan
from torchtitan_diloco.outer.history.stages import Mixture, Stage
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
    assert written_plan(config) == [
        Stage(8 * 10**9, {"web": 3, "code": 1}),
        Stage(10**10, {"code": 0.5}, lr_scale=0.8, sync_every=40),
    ]
    assert load_config(written(tmp_path, to_toml(config))).config.stages == config.stages


def test_the_written_plan_a_cooldown_begins_with_the_stage_that_its_run_has_reached(tmp_path: Path) -> None:
    config = load_config(written(tmp_path, RUN)).config
    config.training.cooldown_tokens = Count(2 * 10**9)
    assert planned_mixtures(config)[0] == Mixture(9 * 10**9, 10**10, {"web": 0.75, "code": 0.25})


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("code = 1,", "cod = 1,", 'stages[0].weights: "cod" names no source; the sources are "web", "code"'),
        ("code = 1,", "code.x = 1,", "put a name that has a dot in quotes"),
        ("code = 1,", 'code = "1",', '"code" must be a number'),
        ("code = 1,", "code = -1,", "stages[0].weights: must be from 0 to 1e15"),
        ("code = 1,", 'code = "101%",', "or shares of at most 100%"),
        ("code = 1,", 'code = "-5%",', 'must be a number, or a share such as "30%"'),
        ("code = 1,", 'code = "tokens",', "must be a number, or a share"),
        ("code = 1, web = 3", 'code = "60%", web = "50%"', "add up to 110% (web 50%, code 60%)"),
        ("code = 0.5", 'code = "50%"', "no other source takes the rest"),
        ("code = 1, web = 3", 'code = 1, web = "100%"', 'leaves nothing for "code"'),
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
    config = load_config(written(tmp_path, text)).config
    assert written_plan(config) == [
        Stage(8 * 10**9, {"code": 2}, keeps_others=True),
        Stage(10**10, {}, keeps_others=True, lr_scale=0.8, sync_every=40),
    ]
    assert [part.shares["code"] for part in planned_mixtures(config)] == [0, 2 / 3, 2 / 3]
    assert load_config(written(tmp_path, to_toml(config))).config.stages == config.stages


def test_a_share_holds_while_a_stage_changes_the_other_weights(tmp_path: Path) -> None:
    text = RUN.replace("code = 1, web = 3", 'code = " 12.5 %"').replace('" = 0, code = 0.5', '" = 70')
    config = load_config(written(tmp_path, text)).config
    assert [part.shares["code"] for part in planned_mixtures(config)] == pytest.approx([0, 0.125, 0.125])
    assert config.stages[0].weights == {"code": "12.5%"}
    assert load_config(written(tmp_path, to_toml(config))).config.stages == config.stages


@pytest.mark.parametrize("first", ["code = 1, web = 3", "code = 1"])
def test_an_added_source_changes_no_earlier_stage(tmp_path: Path, first: str) -> None:
    text = RUN.replace("code = 1, web = 3", first)
    before = written_plan(load_config(written(tmp_path, text)).config)
    # Without a name of its own, its path would rename the other "web".
    text += '[[data.sources]]\npath = "ja/web"\nname = "ja"\nweight = 0\n'
    text += "[[stages]]\nat_tokens = 1.05e10\nweights = { ja = 1 }"
    *earlier, added = written_plan(load_config(written(tmp_path, text)).config)
    assert earlier == before
    assert added == Stage(105 * 10**8, {"ja": 1}, keeps_others=True)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('data.sources = [{path = "a", name = "b"}, {path = "b"}]', "is already the name of data.sources[1]"),
        (
            'data.sources = [{path = "a", name = "x"}, {path = "b", name = "x"}]',
            "the name of data.sources[0]",
        ),
        ('data = {max_epochs = 4, sources = [{path = "a"}]}', "set training.tokens"),
        ('data.sources = [{path = "a", weight = "30%"}]', "no other source takes the rest"),
        ('data.sources = [{path = "a", weight = "100%"}, {path = "b"}]', 'leaves nothing for "b"'),
        ('data.sources = [{path = "a", weight = "3"}]', "write 3 without quotes"),
        ('data.sources = [{path = "a", weight = 1e308}]', "must be from 0 to 1e15"),
        ("data.alpha = 0.3", "set data.temperature to 1/alpha"),
        ("data.temperature = 0", "must be greater than 0"),
    ],
)
def test_a_wrong_mixture_is_refused_once(tmp_path: Path, text: str, error: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load_config(written(tmp_path, text))
    (line,) = str(refusal.value).splitlines()
    assert error in line
