"""An outer optimizer with options and state."""

from dataclasses import dataclass

from torchtitan_diloco.outer.optim.registry import register_outer_optimizer


@dataclass
class Options:
    decay: float = 0.9


@register_outer_optimizer("acme", options=Options, state=["average"])
def step(weights, delta, state, context):
    state["average"].mul_(context.options.decay).add_(delta)
    weights -= context.lr * state["average"]
