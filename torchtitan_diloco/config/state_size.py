"""The bytes of an island's state, as its settings decide them. The trainer and the planner share these formulas."""

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.outer_step import has_owners
from torchtitan_diloco.outer.optim.registry import outer_optimizer

FLOAT32 = 4
DEVICE_BUFFERS = 2
"""A rebase reads the fragment as it was sent, and its new anchor."""
DEVICE_SHARE = 0.6
SMALL_BUFFERS = 256e6
"""The buffers together take at most that share of the memory of a rank's weights, or else at most these bytes."""


def checkpoint_size(config: RunConfig, parameters: int) -> float:
    return inner_state(config, parameters) + stored_state(config, parameters)


def inner_state(config: RunConfig, parameters: int) -> float:
    """Return the size of the local parameters and Adam's two moments, which is an upper bound for Muon."""
    weight = weight_bytes(config)
    moment = 2 if config.optimizer.implementation == "fused_opt_states_bf16" else weight
    return parameters * (weight + 2 * moment)


def outer_state(config: RunConfig, parameters: int) -> float:
    """Return the size of the anchor, the outer optimizer's state and the averaged moments, which a rejoin downloads."""
    sync = config.semi_sync
    if not sync.traits.has_slots:
        return 0
    optimizer = 0 if sync.traits.plain_average else len(outer_optimizer(sync.outer.name).state(sync.outer))
    return FLOAT32 * parameters * (1 + optimizer + len(sync.optimizer_state.periods))


def stored_state(config: RunConfig, parameters: int) -> float:
    """Return the size of an island's outer state with the residuals of its deltas and of the slice that it merges."""
    sync = config.semi_sync
    owns = config.transport.traits.peer_to_peer and has_owners(sync) and sync.codec.has_result_feedback
    residuals = sync.codec.error_feedback + owns / sync.num_islands
    return outer_state(config, parameters) + FLOAT32 * parameters * residuals


def device_buffers(fragment_numel: float, weights_nbytes: float) -> int:
    """Return the float32 buffers that a streaming rank keeps on its GPU, for its part of the largest fragment."""
    room = max(DEVICE_SHARE * weights_nbytes, SMALL_BUFFERS)
    return min(DEVICE_BUFFERS, int(room / (FLOAT32 * fragment_numel)))


def weight_bytes(config: RunConfig) -> int:
    return 2 if config.training.dtype == "bfloat16" else FLOAT32
