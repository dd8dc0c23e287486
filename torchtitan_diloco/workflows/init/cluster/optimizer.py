"""Choose a cluster run's learning rate, and the safeguards of a large model."""

import math

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.plan.model_size import parameter_count

LARGE_FROM = 1e9
"""A model with this many parameters gets the sequence length, z-loss, decay exemption and warm-up of the 14B recipes."""
REFERENCE_PARAMETERS = 8e9
REFERENCE_LR = 3e-4
SCALING = 0.4
"""A rule of thumb: an island's batch grows, and the learning rate falls, with this power of the size."""
PRETRAINED_SHARE = 1 / 3
"""A rule of thumb: a pretrained model gets this share of the rate that suits its size and batch from scratch."""
Z_LOSS = 1e-4
WITHOUT_DECAY = "tok_embeddings|norm"
WARMUP_STEPS = 2000
WARMUP_SHARE = 0.02
LARGE_WARMUP_SHARE = 0.1
"""The warm-up takes at most these shares of a run."""


def choose(draft: Draft, model: RunConfig) -> None:
    """Set the rate, the z-loss and the parameter groups. The batch comes later, since z-loss needs GPU memory."""
    parameters = parameter_count(model)
    lr = REFERENCE_LR * (REFERENCE_PARAMETERS / parameters) ** SCALING
    if model.checkpoint.initial_load_path:
        draft.put(
            "optimizer.lr", rounded(PRETRAINED_SHARE * lr), "a third of the rate from scratch, not tuned"
        )
    else:
        draft.put("optimizer.lr", rounded(lr), "a rule of thumb for this size, not tuned")
    if parameters >= LARGE_FROM:
        draft.put("loss.z_loss", Z_LOSS, "keeps the output logits from drifting")
        draft.put(
            "optimizer.param_groups",
            [{"pattern": WITHOUT_DECAY, "weight_decay": 0.0}],
            "decay would erase the embeddings of rare tokens",
        )


def warmup_steps(steps: int, parameters: int) -> int:
    share = LARGE_WARMUP_SHARE if parameters >= LARGE_FROM else WARMUP_SHARE
    return min(math.ceil(rounded(share * steps)), WARMUP_STEPS)


def rounded(value: float) -> float:
    """Round to two significant digits."""
    return float(f"{value:.1e}")
