"""Islands compare what the user's model computes, whatever its source text and their own settings."""

from dataclasses import dataclass
from itertools import count

import pytest
import torch
from torchtitan.config.override import derive

from tests.helpers import islands, team_project, tiny
from tests.helpers.team_project import Embedding, add_hook, island_config, model_of, qwen3_moe_debug
from torchtitan_diloco.outer.history.amendments import differences, differing_values
from torchtitan_diloco.outer.spec import MODEL_OUTPUTS, describe_differences, identity_settings
from torchtitan_diloco.titan.model import outputs
from torchtitan_diloco.util.versions import TITAN_03

team = team_project.team_module("config_registry")

pytestmark = pytest.mark.ci
TWO = 'job.base = "team:config"\nsemi_sync = {method = "diloco", num_islands = 2}\ndata.loader_ranks = 1\n'
ONE = 'job.base = "team:config"\nsemi_sync.num_islands = 1\ntransport.kind = "memory"\n'


class Changed(Embedding):
    @dataclass(kw_only=True, slots=True)
    class Config(Embedding.Config):
        pass

    def change(self, hidden):
        return hidden

    def forward(self, tokens):
        return self.change(super().forward(tokens))


def experts():
    config = team.small()
    if TITAN_03:
        config.model_spec = qwen3_moe_debug().model_spec
    else:
        config.model = qwen3_moe_debug(seq_len=32, attn_backend="flex").model
    del model_of(config).layers[2:]
    return config


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Return a function that gives the compared settings of a site whose code changes the embeddings."""
    monkeypatch.chdir(tmp_path)

    def site(change=Changed.change, *flags, base=team.small):
        def config():
            config = base()
            model = model_of(config)
            model.tok_embeddings = derive(model.tok_embeddings, Changed.Config)
            return config

        monkeypatch.setattr(Changed, "change", change)
        team_project.register(monkeypatch, config, TWO)
        return outputs.outputs_as_settings(island_config(*flags))

    return site


@pytest.mark.parametrize("base", [team.small, pytest.param(experts, marks=pytest.mark.slow)])
def test_a_factor_is_a_difference_and_rounding_is_none(site, base):
    first = site(base=base)
    rounded = site(lambda _, hidden: hidden * (1 + torch.finfo(torch.bfloat16).eps), base=base)
    assert first != rounded and not differences(first, rounded, ())
    values = differing_values(first, site(lambda _, hidden: hidden * 2, base=base), ())
    assert "computes something else here than there" in describe_differences(values)


def test_the_outputs_do_not_depend_on_an_islands_settings_or_on_dropout(site):
    def dropout(module, hidden):
        return torch.nn.functional.dropout(hidden, 0.5, module.training)

    flags = (
        "--training.local_batch_size=6",
        "--training.seq_len=64",
        "--training.dtype=bfloat16",
        "--training.mixed_precision_param=bfloat16",
        "--parallelism.tensor_parallel_degree=2",
        "--debug.seed=7",
    )
    random_state = torch.get_rng_state()
    assert MODEL_OUTPUTS in site() and site(dropout, *flags) == site()
    assert torch.get_rng_state().equal(random_state)


def test_a_model_that_is_random_in_evaluation_agrees_with_itself(site):
    def noisy(seed):
        generator = torch.Generator().manual_seed(seed)
        return lambda _, hidden: hidden + torch.randn(hidden.shape, generator=generator).to(hidden.dtype)

    assert not differences(site(noisy(0)), site(noisy(1)), ())


def test_a_model_that_runs_only_in_bfloat16_is_compared_too(site):
    def scaled(factor):
        def change(_, hidden):
            assert hidden.dtype == torch.bfloat16
            return hidden * factor

        return change

    assert not differences(site(), site(scaled(1)), ())
    assert differences(site(), site(scaled(2)), ()) == [MODEL_OUTPUTS]


class Scaled(Changed):
    """Needs the ``factor`` that a hook of the trainer gives it."""

    @dataclass(kw_only=True, slots=True)
    class Config(Embedding.Config):
        pass

    def change(self, hidden):
        return hidden * self.factor


class OnlyTrained(Scaled):
    @dataclass(kw_only=True, slots=True)
    class Config(Embedding.Config):
        pass

    def change(self, hidden):
        assert self.training
        return hidden


class OnlyTrainedOtherwise(OnlyTrained):
    @dataclass(kw_only=True, slots=True)
    class Config(Embedding.Config):
        pass

    def change(self, hidden):
        return 2 * super().change(hidden)


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Return a function that trains a model which needs its trainer. It gives the compared outputs, and the result."""
    monkeypatch.chdir(tmp_path)
    numbers = count()

    def job(kind, factor=1.0, *flags):
        def give_factor(optimizers, model_parts, parallel_dims):
            model_parts[0].tok_embeddings.factor = factor

        def config():
            config = team.small()
            add_hook(config, give_factor)
            model = model_of(config)
            model.tok_embeddings = derive(model.tok_embeddings, kind.Config)
            return config

        team_project.register(monkeypatch, config, ONE)
        trainer = island_config(f"--job.name=run{next(numbers)}", "--training.steps=2", *flags)
        with tiny.single_rank():
            result = islands.run_to_the_end(trainer)
        return {MODEL_OUTPUTS: trainer.agreement.get(MODEL_OUTPUTS)}, result

    return job


@pytest.mark.slow
def test_a_model_that_needs_the_trainer_is_compared_there_and_trains_as_before(job, monkeypatch):
    first, result = job(Scaled)
    assert not differences(first, job(Scaled, 1.0, "--debug.seed=7", "--training.dtype=bfloat16")[0], ())
    assert "computes something else" in describe_differences(differing_values(first, job(Scaled, 2.0)[0], ()))
    monkeypatch.setattr("torchtitan_diloco.trainer.complete_outputs", lambda *_: None)
    assert job(Scaled)[1] == result


@pytest.mark.slow
def test_a_model_that_cannot_score_the_tokens_at_all_is_compared_by_its_code(job):
    first, _ = job(OnlyTrained)
    assert not first[MODEL_OUTPUTS]["losses"] and not differences(first, job(OnlyTrained)[0], ())
    values = differing_values(first, job(OnlyTrainedOtherwise)[0], ())
    assert "other source code here than there" in describe_differences(values)


def test_a_changed_setting_is_named_instead_of_the_outputs(site):
    one = site() | identity_settings({"model.norm_eps": 1e-5})
    other = site(lambda _, hidden: hidden * 2) | identity_settings({"model.norm_eps": 1.0})
    assert differences(one, other, ()) == ["model.norm_eps"]
