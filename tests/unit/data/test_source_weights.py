"""Sources without weights are weighed by their tokens, except in a run that began with equal weights."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.helpers.divided_corpora import TOKENIZER, command, write_token_files
from tests.helpers.documents import EOS
from tests.helpers.token_files import write_tokens
from torchtitan_diloco import assets
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config, to_toml
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.data.reading.file_mixture import file_mixture
from torchtitan_diloco.store.migrations.settings import defaults_of
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.workflows.check import findings

SEQ_LEN = 8
RUN = f"""
model = {{ name = "llama3", hf_assets_path = "{TOKENIZER}" }}
training = {{ seq_len = {SEQ_LEN}, local_batch_size = 1, steps = 100 }}
lr_scheduler.warmup_steps = 1
data.held_out = 0
"""
PLAIN = 'data.sources = [{ path = "large" }, { path = "small" }]'


@pytest.fixture(autouse=True)
def corpora(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, sequences in (("large", 900), ("medium", 300), ("small", 100)):
        write_tokens(Path(name, "text"), [[5, 6] * (sequences * SEQ_LEN // 2) + [EOS]])


def load(text, *flags, **arguments):
    Path("run.toml").write_text(RUN + text)
    return load_config("run.toml", flags, **arguments).config


def first_weights(config):
    return list(file_mixture(config).phases[0].weights.values())


def loader_of(config):
    tokenizer = SimpleNamespace(tokenizer_path=str(assets.resolve(TOKENIZER)))
    return CorpusDataLoader(
        CorpusDataLoader.Config(
            sources=config.data.sources,
            temperature=config.data.temperature,
            max_epochs=config.data.max_epochs,
            budget=config.training.tokens or 0,
        ),
        dp_world_size=1,
        dp_rank=0,
        tokenizer=tokenizer,
        seq_len=SEQ_LEN,
        local_batch_size=1,
    )


@pytest.mark.parametrize(
    "written, weights",
    [
        ((None, None, None), [27 / 13, 9 / 13, 3 / 13]),
        ((None, 0, None), [1.8, 0, 0.2]),  # retiring a source leaves the others in proportion
        ((None, 3, None), [1, 3, 1]),
        (('"tokens"', 0.5, '"tokens"'), [1.8, 0.5, 0.2]),
        ((None, 0, 0), [1, 0, 0]),
    ],
)
def test_the_loader_and_the_commands_have_the_same_weights(written, weights):
    tables = (
        f'[[data.sources]]\npath = "{name}"\n' + f"weight = {weight}\n" * (weight is not None)
        for name, weight in zip(("large", "medium", "small"), written, strict=True)
    )
    config = load("".join(tables))
    assert list(loader_of(config).mixture().values()) == first_weights(config) == pytest.approx(weights)
    Path("run.toml").write_text(to_toml(config))
    assert load_config("run.toml").config == config


def test_validate_shows_equal_epochs_and_guesses_no_share(capsys):
    load(PLAIN)
    assert dispatch(["validate", "run.toml"]) == 0
    shown = capsys.readouterr().out
    assert "Source large: 90% of all tokens, 0.1 epochs" in shown
    assert "Source small: 10% of all tokens, 0.1 epochs" in shown
    load(PLAIN.replace("small", "elsewhere"))
    assert dispatch(["validate", "run.toml"]) == 0
    assert "Source large: its share follows the sizes of the sources" in capsys.readouterr().out


def test_an_island_weighs_its_own_sources():
    own = 'data.sources = [{ path = "medium" }, { path = "small" }]'
    text = f"{PLAIN}\nislands = [{{ id = 0 }}, {{ id = 1, {own} }}]"
    weights = [first_weights(load(text, "--island.id", island)) for island in "01"]
    assert weights == [[1.8, 0.2], [1.5, 0.5]]


@pytest.mark.ci
def test_sites_with_different_shares_have_the_same_weights():
    command("divide", "--input", write_token_files(Path("whole"), 12, 40), "--output", "web")
    configs = [load(PLAIN.replace('"large"', f'"web", share = "{share}"')) for share in ("0-19", "20-99")]
    first, second = (list(loader_of(config).mixture().values()) for config in configs)
    assert first == second == first_weights(configs[0])
    assert first[0] > 10 * first[1]


def test_a_weight_that_is_added_later_leaves_the_others_in_proportion():
    load(PLAIN)
    begun = load_config("run.toml").defaults.as_begun()
    added = PLAIN.replace("]", ', { path = "medium", weight = 0.25 }]')
    assert first_weights(load(added, defaults=begun)) == [1.8, 0.2, 0.25]
    assert first_weights(load(added)) == [1, 1, 0.25]


MIXED = 'data.sources = [{ path = "large" }, { path = "small" }, { path = "medium", weight = 0.5 }]'


@pytest.mark.parametrize("text", [MIXED, f"{PLAIN}\nislands = [{{ id = 0 }}, {{ id = 1, {MIXED} }}]"])
@pytest.mark.parametrize("command", ["validate", "run"])
def test_a_new_run_that_weighs_only_some_sources_is_refused(capsys, command, text):
    load(text)
    assert dispatch([command, "run.toml"]) == 2
    assert "data.sources[1].weight: is not set for small" in "".join(capsys.readouterr())


def test_a_site_of_a_run_that_began_with_only_some_weights_goes_on():
    def severities(*flags, **arguments):
        resolved = load_config("run.toml", flags, **arguments)
        return {finding.severity for finding in findings.check(resolved, findings.UNCHECKED_ISLAND)}

    load(f"{MIXED}\nsemi_sync.num_islands = 2")
    begun = load_config("run.toml").defaults.as_begun()
    assert severities() == {"error"}
    assert severities("--island.id=1") == {"warning"}  # it learns only at its join whether the run has begun
    assert not severities(defaults=begun)
    assert first_weights(load(MIXED, defaults=begun)) == [1, 1, 0.5]


@pytest.mark.parametrize("edition", [1, 2])
def test_a_run_of_an_earlier_release_keeps_equal_weights(edition):
    stored = RunDefaults(defaults_of({"job": {"edition": edition}}, {}), DefaultsSource.RUN)
    assert first_weights(load(PLAIN, defaults=stored)) == [1, 1]


ALL = 'data.sources = [{ path = "large" }, { path = "medium" }, { path = "small" }]\n'


def test_a_temperature_samples_by_a_root_of_the_tokens():
    config = load(f"{ALL}data.temperature = 2")
    roots = [30, 300**0.5, 10]
    expected = [3 * root / sum(roots) for root in roots]
    assert list(loader_of(config).mixture().values()) == first_weights(config) == pytest.approx(expected)


def test_a_cap_with_a_high_temperature_is_unimax(capsys):
    budget = ("--training.tokens", str(2000 * SEQ_LEN))
    config = load(f"{ALL}data.temperature = 1e9\ndata.max_epochs = 2", *budget)
    small, medium = (0.98 * 2 * size - 8 for size in (100, 300))
    expected = [3 * samples / 2000 for samples in (2000 - small - medium, medium, small)]
    assert list(loader_of(config).mixture().values()) == first_weights(config) == pytest.approx(expected)
    assert dispatch(["validate", "run.toml", *budget]) == 0
    shown = "".join(capsys.readouterr())
    assert "Source small: 9.4% of all tokens, 1.88 epochs" in shown
    assert "cannot fill" not in shown
    dispatch(["validate", "run.toml", "--training.tokens", str(3000 * SEQ_LEN)])
    assert "cannot fill training.tokens in 2 epochs" in " ".join("".join(capsys.readouterr()).split())


def test_a_temperature_without_effect_is_reported():
    load(
        'data.sources = [{ path = "large", weight = 1 }, { path = "small", weight = 2 }]\ndata.temperature = 2'
    )
    assert any("data.temperature: has no effect" in note for note in load_config("run.toml").notes)


def test_sources_without_a_weight_divide_what_a_share_leaves_by_their_sizes():
    config = load(ALL.replace('"small"', '"small", weight = "60%"'))
    assert not load_config("run.toml").missing_weights
    weights = list(loader_of(config).mixture().values())
    assert [weight / sum(weights) for weight in weights] == pytest.approx([0.3, 0.1, 0.6])


def test_validate_names_each_written_weight_that_a_cap_changes(capsys):
    sources = 'data.sources = [{ path = "large" }, { path = "medium" }, { path = "small", weight = "30%" }]'
    Path("run.toml").write_text(f"{RUN}{sources}\ndata.max_epochs = 2")
    assert dispatch(["validate", "run.toml", "--training.tokens", str(1000 * SEQ_LEN)]) == 0
    shown = " ".join("".join(capsys.readouterr()).split())
    assert "from 0 tokens on, the cap gives small 18.8% instead of 30%;" in shown
    assert dispatch(["validate", "run.toml", "--training.tokens", str(600 * SEQ_LEN)]) == 0
    assert "the cap gives" not in "".join(capsys.readouterr())


def test_a_source_that_gets_no_sample_is_named(capsys):
    load('data.sources = [{ path = "large", weight = 1 }, { path = "small", weight = 1e-3 }]')
    assert dispatch(["validate", "run.toml", "--training.tokens", str(100 * SEQ_LEN)]) == 0
    assert "give small less than one sample" in " ".join("".join(capsys.readouterr()).split())


def test_a_temperature_below_1_is_refused_with_its_inverse_unless_the_run_has_begun():
    def found(**arguments):
        resolved = load_config("run.toml", **arguments)
        assert findings.may_have_slips(resolved)
        return findings.check(resolved, findings.UNCHECKED_ISLAND)

    load(f"{ALL}data.temperature = 0.3")
    (error,) = found()
    assert error.severity == "error" and "write its inverse, 3.33" in error
    begun = RunDefaults(load_config("run.toml").defaults.values, DefaultsSource.RUN)
    assert [finding.severity for finding in found(defaults=begun)] == ["warning"]
