"""The team's changes to Llama 3: a parameter on the root module, a running statistic, and an override."""

from dataclasses import dataclass, replace

import torch
import torch_remat
from torchtitan.config.override import derive, override
from torchtitan.models.base.sharding import ShardingConfig
from torchtitan.models.common.embedding import VocabParallelEmbedding
from torchtitan.models.common.feed_forward import DenseFeedForward
from torchtitan.models.llama3.model import Llama3Model


def shard_like_weight(config, name, other):
    """Declare that the module of ``config`` shards its tensor ``name`` as the ``other`` module shards its weight."""
    layout = other.sharding_config.state_shardings["weight"]
    sharding = config.sharding_config or ShardingConfig()
    config.sharding_config = replace(sharding, state_shardings=sharding.state_shardings | {name: layout})


class GainedLlama(Llama3Model):
    """Multiplies the output by a learned gain."""

    @dataclass(kw_only=True, slots=True)
    class Config(Llama3Model.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.gain = torch.nn.Parameter(torch.empty(config.dim))

    def _init_self_parameters(self):
        torch.nn.init.constant_(self.gain, 0.5)

    def _pre_lm_head_norm_and_gather(self, hidden):
        return super()._pre_lm_head_norm_and_gather(hidden) * self.gain


class NormalizedEmbedding(VocabParallelEmbedding):
    """Divides the embeddings by their running root mean square, which must stay positive."""

    @dataclass(kw_only=True, slots=True)
    class Config(VocabParallelEmbedding.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.register_buffer("mean_square", torch.ones(1))

    def _init_self_buffers(self, *, buffer_device=None):
        self.mean_square.fill_(1.0)

    def forward(self, tokens):
        hidden = super().forward(tokens)
        if self.training:
            latest = hidden.detach().float().square().mean()
            self.mean_square.lerp_(latest.to(self.mean_square.dtype), 0.1)
        return hidden / self.mean_square.sqrt().to(hidden.dtype)


class SigmoidFeedForward(DenseFeedForward):
    @dataclass(kw_only=True, slots=True)
    class Config(DenseFeedForward.Config):
        pass

    def forward(self, x):
        both = self.w13(x)
        torch_remat.recompute_needs_tensor(both)
        gate, up = both.unbind(-2)
        return self.w2(torch.sigmoid(gate) * up)


@override(target=DenseFeedForward.Config)
def sigmoid_gate(config):
    return derive(config, SigmoidFeedForward.Config)
