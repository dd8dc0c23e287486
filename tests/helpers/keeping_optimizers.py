"""Optimizers that keep weights of their own, for the config of examples/team_project."""

import os
from dataclasses import dataclass
from unittest import mock

import torch

from tests.helpers.team_project import part
from torchtitan_diloco.island.parameters import local_part
from torchtitan_diloco.titan.api import OptimizersContainer
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan.components.optimizer import ParamGroupConfig
else:
    from torchtitan.components.optim import AdamW
    from torchtitan.components.optim.optimizer import BaseOptimizer

    class Own(BaseOptimizer):
        """Its config builds ``Containers.factory``."""

        @dataclass(kw_only=True, slots=True)
        class Config(BaseOptimizer.Config):
            lr: float

            def build(self, *, params, **_):
                return Containers.factory([group | {"lr": self.lr} for group in params])


RATE = 1e-3


class Sign(torch.optim.Optimizer):
    """Moves each value by the rate. The subclasses do the same arithmetic on a float32 copy."""

    def __init__(self, params):
        super().__init__(params, {"lr": RATE})

    def weights(self, parameter):
        return parameter

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter))
                    momentum.lerp_(parameter.grad, 0.1)
                    weights = self.weights(parameter)
                    weights.sub_(momentum.sign(), alpha=group["lr"])
                    parameter.copy_(weights)


class InState(Sign):
    def weights(self, parameter):
        return self.state[parameter].setdefault("w", parameter.to(torch.float32, copy=True))


class InAttribute(Sign):
    """Copies the initial weights, and never saves the copies."""

    def __init__(self, params):
        super().__init__(params)
        parameters = (parameter for group in self.param_groups for parameter in group["params"])
        self.copies = {id(each): each.detach().to(torch.float32, copy=True) for each in parameters}

    def weights(self, parameter):
        return self.copies[id(parameter)]


class FromTheStart(Sign):
    """Creates its copies in the constructor, and relies on finding them in its state."""

    def __init__(self, params):
        super().__init__(params)
        for group in self.param_groups:
            for parameter in group["params"]:
                weights = parameter.detach().to(torch.float32, copy=True)
                self.state[parameter] = {"w": weights, "momentum": torch.zeros_like(parameter)}

    def weights(self, parameter):
        return self.state[parameter]["w"]


class InClosure(Sign):
    """Hides its copies from the island."""

    def __init__(self, params):
        super().__init__(params)
        copies = {}
        self.weights = lambda parameter: copies.setdefault(parameter, parameter.to(torch.float32, copy=True))


class OfRealShapes(InState):
    def weights(self, parameter):
        assert parameter.shape[-1] > 16, "needs the model's shapes"
        return super().weights(parameter)


class Containers(OptimizersContainer):
    """Builds ``factory``, a class or a function of the parameter groups."""

    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        pass

    factory = Sign

    @classmethod
    def _resolve_optimizer_factory(cls, name):
        return cls.factory


class LibraryMasters(OptimizersContainer):
    """AdamW within the mixed-precision wrapper of pytorch-optimizer, which gives it float32 copies to update.

    Each step on the real model appends the largest move of a value below 1/8, which bfloat16 resolves, to a file.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        pass

    def __init__(self, config, **arguments):
        from pytorch_optimizer import SafeFP16Optimizer

        super().__init__(config, **arguments)
        (adam,) = self.optimizers
        self.wrapper = SafeFP16Optimizer(adam)
        self.wrapper.scaler = None  # bfloat16 needs no loss scaling

    def zero_grad(self, set_to_none=True):
        self.wrapper.zero_grad()

    def step(self, closure=None):
        shards = [local_part(parameter) for parameter in self.wrapper.fp16_params]
        before = [shard.float() for shard in shards]
        self.wrapper.needs_sync = True
        with mock.patch.object(torch, "_foreach_copy_", copy_each):  # DTensor lacks that operator
            self.wrapper.step()
        if max(shard.shape[-1] for shard in shards) > 16:
            moves = ((new - old) * (old.abs() < 1 / 8) for old, new in zip(before, shards, strict=True))
            with open(f"moves-{os.getpid()}", "a") as file:
                print(max(float(move.abs().max()) for move in moves), file=file)


@torch.no_grad()
def copy_each(targets, sources):
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def with_optimizer(config, container=Containers, name="Own", **arguments):
    if TITAN_03:
        group = ParamGroupConfig(pattern=".*", optimizer_name=name, optimizer_kwargs={"lr": RATE} | arguments)
        config.optimizer = container.Config(param_groups=[group], implementation="for-loop")
    else:
        kind, kernel = (Own, {}) if name == "Own" else (AdamW, {"fused": False, "foreach": False})
        group = kind.Config(pattern=".*", lr=RATE, **arguments, **kernel)
        config.optim.optimizer = container.Config(optimizers=[group])
    return config


def library():
    """The team's small model, with the library's master weights for bfloat16."""
    from sums import config_registry

    config = with_optimizer(config_registry.small(), LibraryMasters, "AdamW", betas=(0.9, 0.95))
    part(config, "lr_scheduler").warmup_steps = 0
    return config
