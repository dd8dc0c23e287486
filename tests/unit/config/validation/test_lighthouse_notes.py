"""`validate` advises the settings that a queued run over gloo needs, since their defaults cannot change."""

from pathlib import Path

import pytest

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.validation.timeouts import membership_notes

RECIPE = Path(__file__).parents[4] / "train_configs/llama3_8b.toml"


def notes(flags=""):
    return list(membership_notes(load_config(RECIPE, flags.split()).config))


def test_the_recipe_needs_no_advice():
    assert notes() == []


@pytest.mark.parametrize(
    "flags, advice",
    [
        ("--lighthouse.first_island none --semi_sync.found any", "set lighthouse.first_island instead"),
        ("--lighthouse.first_island 4", "is not one of this file's islands"),
        ("--semi_sync.found any", "semi_sync.found: has no effect"),
        ("--lighthouse.overtake --training.tokens none", "has no effect without a token budget"),
        ("--transport.kind hub", "lighthouse.first_island: has an effect only"),
    ],
)
def test_a_missing_or_ineffective_setting_is_named(flags, advice):
    (note,) = notes(flags)
    assert advice in note


@pytest.mark.parametrize("flags", ["", "--island.id 0", "--island.id 1"])
def test_every_site_knows_which_island_has_the_initial_weights(tmp_path, flags):
    file = tmp_path / "run.toml"
    tables = '[[islands]]\nid = 0\n[[islands]]\nid = 1\ncheckpoint.initial_load_path = "weights"\n'
    file.write_text(f'semi_sync.method = "diloco"\n{tables}')
    resolved = load_config(file, flags.split())
    assert resolved.weights_at == (1,)
    assert any("a new run waits for island 1 instead" in note for note in resolved.notes)
    assert load_config(file, ["--checkpoint.initial_load_path", "weights"]).weights_at == (0, 1)


@pytest.mark.parametrize(
    "flags, timeout",
    [
        ("", "join_timeout_s (1 s)"),
        ("--lighthouse.join_timeout_s 2", "join_timeout_s (2 s)"),
        ("--lighthouse.join_timeout_s 3", None),
        ("--lighthouse.address http://host:1", None),
        ("--lighthouse.address http://host:1 --lighthouse.join_timeout_s 1", "join_timeout_s (1 s)"),
        (
            "--lighthouse.address http://host:1 --lighthouse.heartbeat_timeout_s 2",
            "heartbeat_timeout_s (2 s)",
        ),
        ("--transport.kind hub", None),
        ("--semi_sync.method sync", None),
        ("--semi_sync.num_islands 1", None),
    ],
)
def test_quorum_requests_must_come_within_the_join_timeout(tmp_path, flags, timeout):
    file = tmp_path / "run.toml"
    file.write_text('semi_sync = { method = "diloco", num_islands = 2 }\nlighthouse.quorum_interval_s = 2\n')
    found = [note for note in load_config(file, flags.split()).notes if "a quorum can lack" in note]
    assert [timeout in note for note in found] == ([True] if timeout else [])


def test_overtaking_needs_gloo():
    flags = "--transport.kind hub --lighthouse.first_island none --lighthouse.overtake true"
    assert any(note.startswith("lighthouse.overtake: has an effect only") for note in notes(flags))
