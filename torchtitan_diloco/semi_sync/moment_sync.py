"""Send the inner optimizer's moments with a fragment, and load their averages. All ranks call each method together."""

from collections.abc import Collection, Iterable, Sequence

from torchtitan_diloco.island.data_path import DataPath, Gather
from torchtitan_diloco.net.outer_factory import build_moment_schedule
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.moments import EXP_AVG_SQ
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.moments import IslandMoment, prepare_state, require_adam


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
            require_adam(self._optimizers)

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
        held, version = (outer.states[index].extra, outer.states[index].version) if outer else ({}, 0)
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
            prepare_state(self._optimizers, adam_step)
        for name in names:
            self._path.load(self._fragments[index], held.get(name), tensors=self._moment(name))

    def _moment(self, name: str) -> IslandMoment:
        return IslandMoment(self._setup.parameters, self._optimizers, name)
