"""Register outer optimizers. Commands read their properties here, so this module does not import torch."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Protocol

from torchtitan_diloco.outer.optim.schedule import Schedule
from torchtitan_diloco.outer.registry import OUTER, SHIPPED, Registry, import_plugin, require_dataclass

if TYPE_CHECKING:
    from torch import Tensor

MOMENTUM_BUFFER, VARIANCE = "momentum", "variance"
PLUGIN_STATE = "outer_"
"""Prefix of a plug-in's state tensors in checkpoints and messages, so that they cannot collide with other tensors."""
_STATE_NAME = "[A-Za-z0-9_]{1,40}"

OPTIONAL_KEYS = ("nesterov", "adaptive", "beta2", "eps", "weight_decay")
"""The keys of [semi_sync.outer] that only some optimizers read."""


class OuterSettings(Protocol):
    """See ``config.schema.semi_sync.OuterConfig``."""

    name: str
    lr: float
    momentum: float
    nesterov: bool
    adaptive: bool
    fade_ratio: float
    beta2: float
    eps: float
    weight_decay: float
    options: dict[str, Any]


@dataclass(frozen=True, slots=True)
class OuterContext:
    """The last argument of a plug-in's step.

    Attributes:
        lr: ``semi_sync.outer.lr``, with the schedule, the amendments and the tensor's ``lr_factor`` applied.
        momentum: ``semi_sync.outer.momentum``, with the amendments applied.
        step: The number of this outer step, from 1.
        name: The parameter's name with ``whole_tensors``, otherwise "".
        options: An instance of the plug-in's dataclass of options, if it has one.
    """

    lr: float
    momentum: float
    step: int
    name: str = ""
    options: Any = None


StepFunction = Callable[["Tensor", "Tensor", dict[str, "Tensor"], OuterContext], None]


@dataclass(frozen=True, kw_only=True, slots=True)
class OptimizerEntry:
    """A registered outer optimizer.

    Attributes:
        implementation: "module:class" in this package. The class is imported on first use, and has ``from_settings``.
        state: Names the state tensors, as they are stored.
        keys: The ``OPTIONAL_KEYS`` that it reads.
        step: A plug-in's function. See ``register_outer_optimizer`` for that and the other fields.
    """

    implementation: str
    state: Callable[[OuterSettings], tuple[str, ...]]
    keys: tuple[str, ...] = ()
    options: type | None = None
    whole_tensors: bool = False
    step: StepFunction | None = None

    def build(self, settings: OuterSettings, schedule: Schedule) -> Any:
        """Return the ``OuterOptimizer``. Raises ValueError for invalid settings."""
        return resolve_name(f"{__package__}.{self.implementation}").from_settings(settings, schedule)


_OPTIMIZERS: Registry[OptimizerEntry] = Registry(OUTER, "known outer optimizer")


def register_outer_optimizer[Step: StepFunction](
    name: str, *, options: type | None = None, state: Sequence[str] = (), whole_tensors: bool = False
) -> Callable[[Step], Step]:
    """Decorator: make ``step(weights, delta, state, context)`` selectable as ``[semi_sync.outer] name = "<name>"``.

    The function updates ``weights`` and the tensors in the dictionary ``state``, all float32 on the CPU and of one shape.
    It may overwrite ``delta``, the merged pseudo-gradient. It must keep nothing else between calls, because the hub and
    every island repeat each step, possibly on several threads. See ``outer.optim.plugin``.

    Args:
        options: A dataclass whose fields are the keys of ``[semi_sync.outer.options]``.
        state: Names of the state tensors, which start at zero.
        whole_tensors: Call the function once per parameter, in its shape. Otherwise it gets arbitrary 1-D slices.

    Raises:
        ValueError, TypeError: An argument is invalid.
    """
    require_dataclass(options)
    if name in SHIPPED[OUTER] or not re.fullmatch(r"[\w.-]{1,60}", name, re.ASCII):
        raise ValueError(f"{name!r} cannot name an outer optimizer; use a new name of letters, digits and _")
    stored = tuple(PLUGIN_STATE + each for each in dict.fromkeys(state))
    if isinstance(state, str) or not all(map(is_state_name, stored)):
        raise ValueError(f"state must be a list of names of letters, digits and _, got {state!r}")

    def register(step: Step) -> Step:
        entry = OptimizerEntry(
            implementation="plugin:PluginOptimizer",
            state=lambda _: stored,
            options=options,
            whole_tensors=whole_tensors,
            step=step,
        )
        _OPTIMIZERS.register(name, entry)
        return step

    return register


def outer_optimizer(name: str) -> OptimizerEntry:
    """Look up an optimizer, importing its plug-in if necessary. Raises ValueError if it is unknown or broken."""
    import_plugin(OUTER, name)
    return _OPTIMIZERS.find(name)


def readers_of(key: str) -> list[str]:
    """List the optimizers that read one of the ``OPTIONAL_KEYS``."""
    return [name for name, entry in _OPTIMIZERS.entries.items() if key in entry.keys]


def is_state_name(name: str) -> bool:
    """Whether an optimizer, even one that is not installed, can store a tensor of this name beside the momentum."""
    return name == VARIANCE or re.fullmatch(PLUGIN_STATE + _STATE_NAME, name) is not None


_OPTIMIZERS.register(
    "sgd",
    OptimizerEntry(
        implementation="sgd:OuterSGD",
        state=lambda settings: (MOMENTUM_BUFFER,) if settings.momentum or settings.adaptive else (),
        keys=("nesterov", "adaptive"),
    ),
    built_in=True,
)
_OPTIMIZERS.register(
    "adamw",
    OptimizerEntry(
        implementation="adamw:OuterAdamW",
        state=lambda _: (MOMENTUM_BUFFER, VARIANCE),
        keys=("beta2", "eps", "weight_decay"),
    ),
    built_in=True,
)
