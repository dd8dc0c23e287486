"""Send the inner optimizer's moments with a fragment, and load their averages. All ranks call each method together."""

from collections.abc import Collection, Iterable, Sequence

import torch
from torch.optim import Optimizer

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.data_path import DataPath, Gather
from torchtitan_diloco.island.parameters import IslandParameters, Shard
from torchtitan_diloco.net.outer_factory import build_moment_schedule
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.slots import EXP_AVG, EXP_AVG_SQ, MOMENTS
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.titan.utils import init_optim_state


def _require_adam(optimizers: Sequence[Optimizer]) -> None:
    """Raise UserError unless all optimizers keep Adam's moments."""
    if not optimizers or not all(
        isinstance(each, torch.optim.Adam | torch.optim.AdamW) for each in optimizers
    ):
        raise UserError(
            'optimizer.name: Fisher merging and [semi_sync.optimizer_state] need Adam\'s moments; use "Adam" or "AdamW"'
        )


def prepare_adam_state(optimizers: Sequence[Optimizer], steps: int) -> None:
    """Allocate missing Adam state, and give unused state the step count of the moments that it will receive."""
    for optimizer in optimizers:
        if not optimizer.state:
            optimizer.zero_grad(set_to_none=True)
            init_optim_state(optimizer)  # counts as one step
        for state in optimizer.state.values():
            state["step"].masked_fill_(state["step"] <= 1, steps)


class IslandMoment(IslandParameters):
    """One moment of all parameters, in the representation of ``outer.slots``.

    Adam's moments are sharded like their parameters, so they are gathered and scattered in the same way. Tensors
    without optimizer state, such as buffers, read as zero and ignore writes.
    """

    def __init__(self, parameters: IslandParameters, optimizers: Sequence[Optimizer], name: str) -> None:
        vars(self).update(vars(parameters))  # share the layout and the staging buffer
        self._name = name
        self._adam = {
            parameter: (optimizer.state[parameter], group["betas"])
            for optimizer in optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
            if optimizer.state.get(parameter)
        }

    def _moments(self, shard: Shard) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
        """Return a view of each of the shard's moments, with its bias correction."""
        adam = self._adam.get(self._local[shard.piece.spec.name].source)
        if adam is None:
            return {}
        state, betas = adam
        return {
            name: (self._view(shard, state[name]), 1 - beta ** state["step"].clamp(min=1))
            for name, beta in zip(MOMENTS, betas, strict=True)
        }

    def _held(self, shard: Shard) -> torch.Tensor:
        if not (moments := self._moments(shard)):
            return torch.zeros(shard.inside.shape)
        moment, correction = moments[self._name]
        corrected = moment.float() / correction
        return corrected.sqrt_() if self._name == EXP_AVG_SQ else corrected

    def _put(self, shard: Shard, values: torch.Tensor, alpha: float) -> None:
        if not (moments := self._moments(shard)):
            return
        moment, correction = moments[self._name]
        moment.copy_(values.view_as(moment), non_blocking=True)
        (moment.square_() if self._name == EXP_AVG_SQ else moment).mul_(correction)
        # Keep v >= m^2. Otherwise an embedding row that only other islands have trained would move by m / eps.
        m, m_correction = moments[EXP_AVG]
        v, v_correction = moments[EXP_AVG_SQ]
        v.clamp_(min=(m / m_correction).square_().mul_(v_correction))


class MomentSync:
    """Serves Fisher merging and ``[semi_sync.optimizer_state]``. Without them it does nothing.

    It runs on the training thread of every rank. Only the gateway passes an ``outer`` state, so the gateway decides which
    moments all ranks load.
    """

    def __init__(self, setup: Setup, fragments: Sequence[Fragment], path: DataPath) -> None:
        """Raises UserError if moments are needed and the inner optimizer has none."""
        self._setup = setup
        self._fragments = fragments
        self._path = path
        config = setup.config
        self._schedule = build_moment_schedule(
            config.merge, config.optimizer_state, fragments, config.traits.hub_clock
        )
        self._own: dict[int, int] = {}  # on the gateway, the version of each fragment at ``keep_own``
        self._optimizers = setup.replica.optimizers if setup.replica else ()
        if self._schedule.periods or any(self._schedule.fisher):
            _require_adam(self._optimizers)

    def sent(self, index: int, slot: int, chosen: Collection[str] = ()) -> dict[str, IslandMoment]:
        """Return the moments that a slot carries for fragment ``index``."""
        return {name: self._moment(name) for name in self._schedule.sent(index, slot, chosen)}

    def capture(self, index: int, slot: int) -> dict[str, Gather]:
        return {
            name: self._path.capture(self._fragments[index], m) for name, m in self.sent(index, slot).items()
        }

    def apply(self, outer: OuterState | None, index: int, slot: int, chosen: Collection[str] = ()) -> None:
        """Load the moments that a committed slot has averaged."""
        self._load(outer, index, self._schedule.averaged(slot, chosen))

    def keep_own(self, outer: OuterState | None) -> None:
        """Record that the optimizer has trained on from the averages in ``outer``, for the next ``heal``."""
        if outer and self._setup.replica and self._setup.replica.has_moments:
            self._own = {index: state.version for index, state in enumerate(outer.states)}

    def drop(self) -> None:
        """Discard the inner optimizer's state."""
        self._own = {}
        if self._setup.replica is not None:
            self._setup.replica.drop_moments()

    def heal(self, outer: OuterState | None, indices: Iterable[int]) -> None:
        """Load the latest averages of fragments that were downloaded from the run."""
        for index in indices:
            self._load(outer, index, tuple(self._schedule.periods), joining=True)
        self._own = {}

    def _load(
        self, outer: OuterState | None, index: int, wanted: Sequence[str], joining: bool = False
    ) -> None:
        if not wanted:
            return
        held = outer.states[index].extra if outer else {}
        version = outer.states[index].version if outer else 0
        names = [name for name in wanted if name in held]
        if joining and (own := self._own.get(index)) is not None:
            # The optimizer's own moments are newer than the run's, unless the run has averaged them since.
            names = [
                name
                for name in names
                if version // self._schedule.periods[name] != own // self._schedule.periods[name]
            ]
        names, version = self._setup.group.broadcast((names, version))
        if names:
            # A joiner that must estimate the second moment itself needs the full bias correction.
            warm = joining and EXP_AVG_SQ in names
            adam_step = version * self._setup.config.sync_every if warm else 1
            prepare_adam_state(self._optimizers, adam_step)
        for name in names:
            self._path.load(self._fragments[index], held.get(name), tensors=self._moment(name))

    def _moment(self, name: str) -> IslandMoment:
        return IslandMoment(self._setup.parameters, self._optimizers, name)
