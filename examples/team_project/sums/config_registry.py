"""The team's config functions. `everything` is the one that it trains with."""

from pathlib import Path

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig
from torchtitan.config.override import derive
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from sums import data, model, training
from torchtitan_diloco.config_registry import with_diloco


def small():
    """Two layers of Llama 3, with the team's tokenizer and loader."""
    config = llama3_debugmodel(seq_len=32, attn_backend="flex")
    llama = config.model
    del llama.layers[2:]
    llama.vocab_size = len(data.ALPHABET)
    llama.tok_embeddings.num_embeddings = llama.vocab_size
    llama.lm_head.out_features = llama.vocab_size
    config.loss.loss_fn.global_vocab_size = llama.vocab_size
    config.tokenizer = data.CharacterTokenizer.Config()
    config.dataloader = data.SumLoader.Config()
    config.training.num_tokens_per_microbatch_per_dp_rank = 64
    config.training.steps = 60
    config.checkpointer = CheckpointManager.Config(last_save_model_only=False)
    config.debug.seed = 1
    return config


def add_gain(config):
    config.model = derive(config.model, model.GainedLlama.Config)
    model.shard_like_weight(config.model, "gain", config.model.norm)
    return config


def add_running_statistic(config):
    llama = config.model
    llama.tok_embeddings = derive(llama.tok_embeddings, model.NormalizedEmbedding.Config)
    model.shard_like_weight(llama.tok_embeddings, "mean_square", llama.norm)
    return config


def add_override(config):
    config.override.imports = ["sums.model.sigmoid_gate"]
    return config


def add_loss(config):
    config.loss = training.SmoothedLoss.Config()
    return config


def add_optimizer(config):
    config.optim.optimizer.optimizers = [training.Lion.Config(pattern=".*", lr=3e-4)]
    return config


def add_schedule(config):
    config.optim.lr_scheduler = training.InverseSqrtSchedule.Config(warmup_steps=4)
    return config


def add_checkpointing_policy(config):
    config.activation_remat = training.FirstLayerRemat()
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
    """The same, for one pass over a dataset with a subclass of TorchTitan's loader."""
    config = everything()
    packed = ConcatThenSplitPackingConfig(dataset=data.DATASETS["sums"])
    config.dataloader = data.NoSpacesLoader.Config(dataset=packed, shuffle=False, repeat=False)
    return config


def diloco():
    """The only function that DiLoCo adds, for TorchTitan's own entry point."""
    return with_diloco(everything, Path(__file__).parents[1] / "sums.toml")
