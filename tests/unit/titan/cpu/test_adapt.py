"""A TorchTitan configuration is made fit for the CPU, or refused with every reason, or left alone on an accelerator."""

import logging
import re

import pytest
import torch

from tests.unit.titan.test_translate import run_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan import cpu, translate
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.titan.cpu.adapt import kernels
from torchtitan_diloco.util.versions import TITAN_03

MODELS = {
    "llama3": {},
    "llama3 varlen": {"model.flavor": "debugmodel_varlen_attn"},
    "qwen3 moe": {"model.name": "qwen3", "model.flavor": "debugmodel_moe"},
    "deepseek_v3": {"model.name": "deepseek_v3"},
    "gpt_oss with windows": {"model.name": "gpt_oss"},
}


def trainer_config(settings=None):
    settings = dict(settings or {})
    # TorchTitan's constructor refuses symmetric memory here. A user's function can still set it afterwards.
    is_symmetric = settings.pop("parallelism.enable_fsdp_symm_mem", False)
    config = translate.trainer_config(Trainer.Config, run_config(**settings))
    if is_symmetric and TITAN_03:
        config.parallelism.enable_fsdp_symm_mem = True
    elif is_symmetric:
        config.parallelism.fsdp_symm_mem_scope = "all"
    return config


def described(config):
    return re.sub(r"0x\w+", "", repr(config))


def inner_attentions(config):
    inner = [layer.attention.inner_attention for layer in config.model_spec.model.layers]
    return [getattr(each, "inner_attention", each) for each in inner]  # latent attention wraps another


@pytest.mark.parametrize("model", MODELS)
def test_every_inner_attention_becomes_document_sdpa(model):
    config = trainer_config(MODELS[model])
    assert kernels.DocSDPA.Config not in map(type, inner_attentions(config))
    assert cpu.adapt_config(config, user_set={"training.mixed_precision_param"}) is True
    assert set(map(type, inner_attentions(config))) == {kernels.DocSDPA.Config}


def test_gpt_oss_in_float32_is_refused_because_its_experts_compute_in_bfloat16():
    config = trainer_config(MODELS["gpt_oss with windows"])
    assert cpu.adapt_config(config) and config.training.mixed_precision_param == "bfloat16"
    config.training.mixed_precision_param = "float32"
    with pytest.raises(UserError, match=r"training\.mixed_precision_param.*bfloat16"):
        cpu.adapt_config(config)


def test_defaults_become_fit_for_the_cpu():
    config = trainer_config({"training.enable_cpu_offload": True, "training.disable_cuda_graphs": False})
    cpu.adapt_config(config)
    assert config.training.disable_cuda_graphs is True
    assert config.training.enable_cpu_offload is False
    assert config.training.mixed_precision_param == "float32"


@pytest.mark.titan03
def test_the_loader_pins_no_memory():
    config = trainer_config({"training.dataloader.pin_memory": True})
    cpu.adapt_config(config)
    assert config.dataloader.pin_memory is False


def test_adapting_again_changes_nothing():
    config = trainer_config()
    cpu.adapt_config(config)
    once = described(config)
    cpu.adapt_config(config)
    assert described(config) == once


def test_bf16_that_the_user_wrote_stays_with_a_warning(caplog):
    config = trainer_config()
    with caplog.at_level(logging.WARNING):
        cpu.adapt_config(config, user_set={"training.mixed_precision_param"})
    assert config.training.mixed_precision_param == "bfloat16"
    assert "training.mixed_precision_param" in caplog.text and "13 times slower" in caplog.text


def test_float32_that_the_user_wrote_warns_of_nothing(caplog):
    config = trainer_config({"training.mixed_precision_param": "float32"})
    cpu.adapt_config(config, user_set={"training.mixed_precision_param"})
    assert config.training.mixed_precision_param == "float32"
    assert [r for r in caplog.records if r.name.startswith("torchtitan_diloco")] == []


REFUSED = {
    "checkpoint.async_mode": {"checkpoint.enable": True, "checkpoint.async_mode": "async_with_pinned_mem"},
    "parallelism.enable_fsdp_symm_mem": {"parallelism.enable_fsdp_symm_mem": True},
    "parallelism.enable_async_tensor_parallel": {
        "parallelism.enable_async_tensor_parallel": True,
        "parallelism.tensor_parallel_degree": 2,
        "compile.enable": True,
    },
    "profiling.enable_memory_snapshot": {"profiling.enable_memory_snapshot": True},
    "training.gc_debug": {"training.gc_debug": True},
    "optimizer.implementation": {"optimizer.implementation": "fused_opt_states_bf16"},
}
"""The key that a refusal names, and the settings that cause it."""
ALL_REFUSED = {key: value for settings in REFUSED.values() for key, value in settings.items()}
OF_OTHER_MODELS = {
    "parallelism.context_parallel_degree": {
        "model.name": "deepseek_v3",
        "parallelism.context_parallel_degree": 2,
    },
    "parallelism.expert_parallel_comm_backend": {
        "model.name": "deepseek_v3",
        "parallelism.expert_parallel_degree": 2,
        "parallelism.expert_parallel_comm_backend": "deepep",
    },
}


def assert_refused_unchanged(config, key):
    before = described(config)
    with pytest.raises(UserError) as error:
        cpu.adapt_config(config)
    (line,) = str(error.value).splitlines()
    assert key in line
    assert described(config) == before


@pytest.mark.parametrize("key", REFUSED | OF_OTHER_MODELS)
def test_accelerator_only_setting_is_refused_by_name_and_nothing_is_changed(key):
    assert_refused_unchanged(trainer_config((REFUSED | OF_OTHER_MODELS)[key]), key)


def test_torchtitans_distributed_muon_is_refused():
    config = trainer_config()
    if TITAN_03:
        config.optimizer.param_groups[0].optimizer_name = "DistMuon"
    else:
        from torchtitan.components.optim import DistMuon

        config.optimizer.optimizers = [
            DistMuon.Config(pattern=".*", lr=0.1, compute_sharding_by_fqn={}, bucket_configs=[])
        ]
    assert_refused_unchanged(config, "optimizer.name")


@pytest.mark.titan03  # later versions have windows on a CPU
def test_a_window_of_varlen_attention_is_refused():
    config = trainer_config(MODELS["llama3 varlen"])
    inner_attentions(config)[0].window_size = (7, 0)
    assert_refused_unchanged(config, "model.flavor")


def test_all_refusals_come_at_once():
    with pytest.raises(UserError) as error:
        cpu.adapt_config(trainer_config(ALL_REFUSED))
    assert len(str(error.value).splitlines()) == len(REFUSED)


def test_model_that_torchtitan_calls_quantized_is_refused(monkeypatch):
    # The real converters need torchao, which is no dependency.
    monkeypatch.setattr(kernels, "has_quantization", lambda model: True)
    assert_refused_unchanged(trainer_config(), "model.converters")


def test_pinned_memory_checkpoint_is_no_problem_while_checkpoints_are_off():
    settings = REFUSED["checkpoint.async_mode"] | {"checkpoint.enable": False}
    assert cpu.adapt_config(trainer_config(settings)) is True


def test_configuration_and_model_are_left_alone_on_an_accelerator(monkeypatch):
    config = trainer_config(ALL_REFUSED)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    before = described(config)
    assert cpu.adapt_config(config) is False
    assert described(config) == before

    class Untouchable:
        def modules(self):
            raise AssertionError("the model was walked")

    cpu.adapt_model([Untouchable()])
