"""The team's config functions. `everything` is the one that it trains with."""

from pathlib import Path

from torchtitan.components.optimizer import ParamGroupConfig
from torchtitan.config.override import derive
from torchtitan.models.llama3.config_registry import llama3_debugmodel

from sums import data, model, training
from torchtitan_diloco.config_registry import with_diloco


def small():
    """Two layers of Llama 3, with the team's tokenizer and loader."""
    config = llama3_debugmodel()
    llama = config.model_spec.model
    del llama.layers[2:]
    llama.vocab_size = len(data.ALPHABET)
    llama.tok_embeddings.num_embeddings = llama.vocab_size
    llama.lm_head.out_features = llama.vocab_size
    config.loss.loss_fn.global_vocab_size = llama.vocab_size
    config.tokenizer = data.CharacterTokenizer.Config()
    config.dataloader = data.SumLoader.Config()
    config.parallelism.spmd_backend = "partial_dtensor"
    config.training.local_batch_size = 2
    config.training.seq_len = 32
    config.training.steps = 60
    config.checkpoint.enable = True
    config.checkpoint.last_save_model_only = False
    config.debug.seed = 1
    return config


def add_gain(config):
    config.model_spec.model = derive(config.model_spec.model, model.GainedLlama.Config)
    return config


def add_running_statistic(config):
    llama = config.model_spec.model
    llama.tok_embeddings = derive(llama.tok_embeddings, model.NormalizedEmbedding.Config)
    return config


def add_override(config):
    config.override.imports = ["sums.model.sigmoid_gate"]
    return config


def add_loss(config):
    config.loss = training.SmoothedLoss.Config()
    return config


def add_optimizer(config):
    arguments = {"lr": 3e-4, "betas": (0.9, 0.99)}
    group = ParamGroupConfig(pattern=".*", optimizer_name="Lion", optimizer_kwargs=arguments)
    config.optimizer = training.LionOptimizers.Config(param_groups=[group])
    return config


def add_schedule(config):
    config.lr_scheduler = training.InverseSqrtSchedule.Config(warmup_steps=4)
    return config


def add_checkpointing_policy(config):
    config.activation_checkpoint = training.FirstLayerAC.Config()
    return config


def add_metrics(config):
    config.metrics = derive(config.metrics, training.JsonMetrics.Config)
    return config


def add_validator(config):
    config.validator = training.SumValidator.Config(freq=20)
    return config


def add_trainer(config):
    return derive(config, training.ClippingTrainer.Config)


EXTENSIONS = (
    add_gain,
    add_running_statistic,
    add_override,
    add_loss,
    add_optimizer,
    add_schedule,
    add_checkpointing_policy,
    add_metrics,
    add_validator,
    add_trainer,
)


def everything():
    config = small()
    for extend in EXTENSIONS:
        config = extend(config)
    return config


def one_pass():
    """The same, for one pass over the registered dataset with a subclass of TorchTitan's loader."""
    config = everything()
    config.dataloader = data.NoSpacesLoader.Config(dataset="sums", infinite=False)
    return config


def diloco():
    """The only function that DiLoCo adds, for TorchTitan's own entry point."""
    return with_diloco(everything, Path(__file__).parents[1] / "sums.toml")
