"""`job.edition` supplies only what the run supports and the user has left open."""

from pathlib import Path

import pytest

from torchtitan_diloco import findings
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.init import recipes
from torchtitan_diloco.config import defaults, support
from torchtitan_diloco.config.load import ConfigError, agreement, load_config, to_toml
from torchtitan_diloco.config.schema.fields import get
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.tuning import interval_notes

SHORT = """
model.name = "llama3"
data.sources = [{ path = "corpus", prepare_from = "bundled:kjv" }]
islands = [{ id = 0, site = "cloud" }, { id = 1, site = "cloud", nodes = 2 }]
"""
HUB = '--transport.kind hub --transport.urls ["https://hub.example.org:8443"]'


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(flags="", text=SHORT, number=2):
    Path("run.toml").write_text(text)
    return load_config("run.toml", [f"--job.edition={number}"] * bool(number) + flags.split())


def warnings(resolved):
    return {note for note in resolved.notes if note.severity == "warning"}


def test_a_short_hub_file_starts_alone_and_shows_the_origin(capsys):
    config = load(HUB).config
    assert (config.semi_sync.found, config.lighthouse.first_island) == ("any", None)
    assert (config.hub.bind, config.hub.cert, config.hub.tokens) == (
        "0.0.0.0:8443",
        "hub.pem",
        "tokens.toml",
    )
    assert config.semi_sync.keep_pace and config.semi_sync.outer.adaptive
    assert dispatch(["validate", "run.toml", "--all", "--job.edition=2", *HUB.split()]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert {'data.assignment = "elastic" edition 2', 'data.sources[0].bos = "tokenizer" edition 2'} <= set(
        lines
    )


def test_a_file_without_an_edition_has_the_keys_own_defaults():
    config = load(HUB, number=None).config
    assert [key for key in defaults.KEYS if get(config, key) != get(RunConfig(), key)] == []
    assert config.data.sources[0].bos == "always"


def test_the_model_the_inner_optimizer_and_the_schedule_are_the_users():
    assert not [
        key
        for key in defaults.KEYS
        if key.startswith(("model.", "optimizer.", "lr_scheduler.", "training.", "loss."))
    ]


@pytest.mark.parametrize(
    "flags, key, value",
    [
        ("--semi_sync.outer.adaptive false", "semi_sync.outer.momentum", 0.9),
        ("--semi_sync.outer.adaptive false", "semi_sync.outer.fade_ratio", 0.2),
        ("--semi_sync.outer.adaptive true", "semi_sync.outer.momentum", 0.5),
        ("--semi_sync.outer.momentum 0.3", "semi_sync.outer.momentum", 0.3),
        ("--semi_sync.outer.fade_ratio 0.2", "semi_sync.outer.fade_ratio", 0.2),
        ("--semi_sync.apply overwrite", "semi_sync.keep_pace", False),
        ("--semi_sync.found wait_all", "lighthouse.first_island", None),
        ("--transport.streams none", "transport.streams", None),
        ("--transport.exchange_timeout_s 30", "lighthouse.heartbeat_timeout_s", 15),
        ("--checkpoint.enable false", "milestones.interval", 0),
        ("--checkpoint.interval 7000", "milestones.interval", 14000),
        ("--data.held_out 0", "validation.enable", False),
        (f"{HUB} --hub.save_every 1", "hub.save_interval_s", 0),
        (f"{HUB} --hub.tokens own.toml", "hub.cert", ""),
        ("--job.base llama3.llama3_8b", "validation.sequences", 0),
        ("--job.base llama3.llama3_8b", "checkpoint.enable", True),
        ("--job.base llama3.llama3_70b", "activation_checkpoint.mode", "full"),
    ],
)
def test_a_choice_is_kept_also_in_the_run_folders_copy(flags, key, value):
    config = load(flags).config
    assert get(config, key) == value
    assert load(text=to_toml(config), number=None).config == config


def test_islands_agree_although_one_has_its_own_settings():
    text = SHORT.replace("nodes = 2", 'semi_sync.sync_every = 50, checkpoint.async_mode = "disabled"')
    first, second = (load(f"--island.id {i}", text).config for i in range(2))
    assert agreement(first) == agreement(second) and not first.semi_sync.keep_pace
    assert (first.checkpoint.async_mode, second.checkpoint.async_mode) == ("async", "disabled")


def test_a_site_can_be_added_since_the_data_is_elastic():
    assert len(load("--semi_sync.num_islands 1").config.islands) == 2


@pytest.mark.ci
@pytest.mark.parametrize("name", recipes())
def test_every_recipe_accepts_the_edition_without_a_warning(name):
    assert warnings(load(text=recipes()[name])) == set()


@pytest.mark.slow
@pytest.mark.parametrize("method", support.METHODS)
@pytest.mark.parametrize("text", [SHORT, "semi_sync.num_islands = 2"], ids=["sources", "own loader"])
def test_no_valid_combination_gains_an_error_or_a_warning(method, text):
    checked = 0
    for route in support.ROUTES:
        for example in ("", *(feature.example for feature in support.FEATURES)):
            flags = f"--semi_sync.method {method} --transport.kind {route.kind} {route.flags} {example}"
            try:
                before = load(flags, text, number=1)
            except ConfigError:
                continue
            # The edition keeps pace, but cannot choose the token budget which that calls for.
            gained = warnings(load(flags, text)) - warnings(before)
            assert all("set training.tokens" in each for each in gained), flags
            checked += 1
    assert checked


@pytest.mark.parametrize(
    "flag", ["job.edition=3", 'transport.urls=["https://[h:x"]', "checkpoint.interval=-1"]
)
def test_a_wrong_value_gives_one_error(flag):
    with pytest.raises(ConfigError) as caught:
        load(f"--transport.kind hub --{flag}")
    (problem,) = caught.value.problems
    assert flag.partition("=")[0] in problem


@pytest.mark.parametrize(
    ("flags", "is_noted"),
    [
        ("", True),  # the default interval
        ("--semi_sync.sync_every 60", True),
        (f"{HUB} --semi_sync.method decoupled", True),
        ("--semi_sync.sync_every 50", False),
        ("--semi_sync.num_islands 1", True),  # the second table is a site that joins later
        ("--semi_sync.method sync", False),
    ],
)
def test_an_interval_at_which_added_sites_may_not_pay_gets_a_note(flags, is_noted):
    found = findings.check(load(flags))
    severities = [each.severity for each in found if each.key == "semi_sync.sync_every"]
    assert severities == ["note"] * is_noted


def test_a_lone_island_may_have_any_interval():
    assert interval_notes(load("--semi_sync.num_islands 1", text='model.name = "llama3"').config) == []


@pytest.mark.parametrize("flags", ["", HUB])
def test_a_new_cluster_run_gets_one_note(flags):
    def noted(number):
        found = findings.check(load(f"{flags} --semi_sync.sync_every 20", number=number))
        return [each.key for each in found if each.severity == "note"]

    assert noted(None) == ["job.edition"]
    assert noted(2) == []
    assert "semi_sync.outer.momentum" in noted(1) and "job.edition" not in noted(1)


@pytest.mark.parametrize("number", [None, 2])
def test_a_sites_own_folder_and_source_are_no_error_elsewhere(number):
    own = 'job.dump_folder = "$ONLY_THERE/runs", data.sources = [{ path = "corpus", prepare_from = "bundled:kjv" }]'
    resolved = load(text=SHORT.replace("nodes = 2", own), number=number)
    assert [each for each in findings.check(resolved) if each.severity == "error"] == []
    assert ("islands[1].data.sources[0].bos" in resolved.from_edition) == bool(number)
