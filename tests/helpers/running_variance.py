"""A ``job.base`` whose final norm keeps a running variance in a buffer. It also works with release 0.8.0.

The variance starts far above its true value, so an outer step with momentum takes it below zero. Each training pass
appends the value that it found to ``SEEN`` in the working directory.
"""

from dataclasses import dataclass, fields

import torch
from torchtitan.models.common import RMSNorm

from tests.helpers.titan_recipes import model_of, recipe

SEEN = "variances.txt"
INITIAL = 100.0


class TrackingNorm(RMSNorm):
    @dataclass(kw_only=True, slots=True)
    class Config(RMSNorm.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.register_buffer("variance", torch.full((3,), INITIAL))

    def _init_self_buffers(self, *, buffer_device=None):
        self.variance.fill_(INITIAL)

    def forward(self, x):
        if self.training:
            with open(SEEN, "a") as file:
                print(self.variance[0].item(), file=file)
            self.variance.lerp_(x.detach().float().var(), 0.5)
        return super().forward(x)


def config():
    base = recipe("llama3", "llama3_debugmodel")
    model = model_of(base)
    del model.layers[1:]
    model.norm = TrackingNorm.Config(**{f.name: getattr(model.norm, f.name) for f in fields(model.norm)})
    base.hf_assets_path = "bundled:bpe2048"
    if hasattr(base.parallelism, "spmd_backend"):  # TorchTitan 0.3
        base.parallelism.spmd_backend = "partial_dtensor"
    else:
        placements = model.norm.sharding_config.state_shardings
        placements["variance"] = placements["weight"]
    return base
