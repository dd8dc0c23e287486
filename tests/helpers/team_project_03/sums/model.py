"""The team's changes to Llama 3: a parameter on the root module, a running statistic, and an override."""

from dataclasses import dataclass

import torch
from torchtitan.config.override import derive, override
from torchtitan.models.common import Embedding
from torchtitan.models.common.feed_forward import FeedForward
from torchtitan.models.llama3.model import Llama3Model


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

    def forward(self, tokens, positions=None, attention_masks=None):
        hidden = self.tok_embeddings(tokens)
        for layer in self.layers.values():
            hidden = layer(hidden, attention_masks, positions)
        hidden = self.norm(hidden) * self.gain
        return hidden if self._skip_lm_head else self.lm_head(hidden)


class NormalizedEmbedding(Embedding):
    """Divides the embeddings by their running root mean square, which must stay positive."""

    @dataclass(kw_only=True, slots=True)
    class Config(Embedding.Config):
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


class SigmoidFeedForward(FeedForward):
    @dataclass(kw_only=True, slots=True)
    class Config(FeedForward.Config):
        pass

    def forward(self, x):
        return self.w2(torch.sigmoid(self.w1(x)) * self.w3(x))


@override(target=FeedForward.Config)
def sigmoid_gate(config):
    return derive(config, SigmoidFeedForward.Config)
