"""Settings reach every version of TorchTitan, and its errors name the TOML keys."""

import dataclasses
from typing import Any

import pytest
import torch

from tests.helpers.titan_recipes import model_of
from torchtitan_diloco.config.schema.fields import get, keys, put
from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import BaseDataLoader, CheckpointManager, MetricsProcessor, Trainer
from torchtitan_diloco.titan.model.spec import model_spec, run_model
from torchtitan_diloco.titan.translate import trainer_config
from torchtitan_diloco.util.versions import TITAN_03

cpu.install()


def run_config(**settings: Any) -> RunConfig:
    config = RunConfig()
    config.job.name = "run"
    for key, value in settings.items():
        put(config, key.replace("__", "."), value)
    return config


@pytest.mark.skipif(torch.cuda.is_available(), reason="an accelerator may do it")
def test_a_conversion_that_this_machine_cannot_do_is_a_user_error() -> None:
    config = run_config(model__converters=[f"quantize.linear.{'float8' if TITAN_03 else 'mx'}"])
    with pytest.raises(UserError, match=r"(?s)^model\.converters: .*refused by TorchTitan"):
        run_model(config)


def test_components_of_the_caller_replace_torchtitans() -> None:
    class OurCheckpoint(CheckpointManager):
        @dataclasses.dataclass(kw_only=True, slots=True)
        class Config(CheckpointManager.Config):
            extra: int = 5

    class OurMetrics(MetricsProcessor):
        @dataclasses.dataclass(kw_only=True, slots=True)
        class Config(MetricsProcessor.Config):
            pass

    class OurLoader(BaseDataLoader):
        @dataclasses.dataclass(kw_only=True, slots=True)
        class Config(BaseDataLoader.Config):
            pass

    loader = OurLoader.Config()
    c = trainer_config(
        Trainer.Config,
        run_config(checkpoint__interval=7, metrics__log_freq=3),
        checkpoint_cls=OurCheckpoint,
        metrics_cls=OurMetrics.Config,
        dataloader=loader,
    )
    assert (type(c.checkpoint), c.checkpoint.interval, c.checkpoint.extra) == (OurCheckpoint.Config, 7, 5)
    assert (type(c.metrics), c.metrics.log_freq) == (OurMetrics.Config, 3)
    assert c.dataloader is loader


def test_each_translation_has_its_own_model() -> None:
    a, b = (trainer_config(Trainer.Config, run_config()) for _ in range(2))
    assert model_of(a) is not model_of(b)
    assert model_of(a).layers[0] is not model_of(b).layers[0]


@pytest.mark.parametrize("name", ["llama3", "qwen3", "deepseek_v3", "gpt_oss"])
def test_the_vocabulary_can_be_set(name: str) -> None:
    model = model_spec(ModelConfig(name=name, vocab_size=61)).model
    found = {model.vocab_size, model.tok_embeddings.num_embeddings, model.lm_head.out_features}
    assert found == {61}


def test_a_run_can_take_the_first_layers_only() -> None:
    assert [len(model_spec(ModelConfig(n_layers=number)).model.layers) for number in (0, 2)] == [6, 2]
    with pytest.raises(
        UserError, match=r"^model\.n_layers: this model has 6 layers; set it to at most that, or to 0$"
    ):
        model_spec(ModelConfig(n_layers=7))


@pytest.mark.parametrize(
    ("flavor", "attention"),
    [
        ("debugmodel", "Flex"),
        ("debugmodel_flex_attn", "Flex"),
        ("debugmodel_varlen_attn", "Varlen"),
        ("8B_varlen", "Varlen"),
    ],
)
def test_flavors_of_v02_pick_the_attention(flavor: str, attention: str) -> None:
    found = model_spec(ModelConfig(flavor=flavor)).model.layers[0].attention.inner_attention
    assert type(found).__qualname__.startswith(attention)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (
            {"model__name": "llama4"},
            r"model\.name: TorchTitan has no model \"llama4\"; there are deepseek_v3, .*llama3",
        ),
        (
            {"model__flavor": "9B"},
            r"model\.flavor: .*no flavor \"9B\"; there are debugmodel, .*1B, 3B, 8B, 70B, 405B",
        ),
        ({"model__flavor": "9B_flex"}, r"model\.flavor: .*no flavor \"9B_flex\""),
        ({"model__hf_assets_path": "nowhere"}, r"model\.hf_assets_path: folder \"nowhere\" does not exist"),
        (
            {"parallelism__expert_parallel_comm_backend": "deepep", "parallelism__expert_parallel_degree": 2},
            r"comm_backend = \"deepep\": .* has no experts",
        ),
        ({"checkpoint__keep_latest_k": 1}, r"\[checkpoint\]: .*at least 2 checkpoint replicas"),
        ({"validation__steps": 0}, r"\[validation\]: validation steps must be positive"),
    ],
    ids=lambda v: next(iter(v)) if isinstance(v, dict) else "",
)
def test_what_torchtitan_refuses_is_a_user_error(settings: dict[str, Any], expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        trainer_config(Trainer.Config, run_config(**settings))


def test_keys_with_one_choice_are_that_choice() -> None:
    single = {
        k: kind.choices for k, kind in keys().items() if kind.base == "choice" and len(kind.choices) == 1
    }
    assert {k: (get(RunConfig(), k),) for k in single} == single
