"""Load a rollback that ``torchtitan-diloco rollback`` has requested in the island's run folder. Gateway only."""

from pathlib import Path

from torchtitan_diloco.errors import Damaged, Finding, UserError
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.store.rollback_requests import requested_generation
from torchtitan_diloco.store.rollbacks import Snapshot, damaged_request, newest_request


class RollbackRequests:
    """The requests beside ``island_folder``, which is None if the island has no folder. Methods raise UserError.

    A request is pending until the outer state has its generation, so it applies once however often the island restarts.
    ``load`` runs in the thread of a join. This class changes only the outer state; ``Entry._roll_back`` resets the rest.
    """

    def __init__(self, island_folder: Path | None) -> None:
        self._run = island_folder and RunPaths.of_island(island_folder).path

    def is_pending(self, state: OuterState) -> bool:
        return self._run is not None and requested_generation(self._run) > state.generation

    def _pending(self, state: OuterState) -> Snapshot | None:
        return newest_request(self._run) if self._run and self.is_pending(state) else None

    def accept_in_place(self, state: OuterState, step: int) -> None:
        """Mark a state, restored at run progress ``step``, as rolled back if it is the request's target.

        The island then resumes from its checkpoint as if the later ones had never existed.
        """
        request = self._pending(state)
        if request is None or step > request.step:
            return
        mine = state.describe()
        if all(mine[key] == request.outer[key] for key in ("slot", "fragments", "positions")):
            state.rollbacks = request.rollbacks

    def load(self, state: OuterState) -> bool:
        """Replace the state if a request is pending, and return whether one was. Blocks."""
        if (request := self._pending(state)) is None:
            return False
        storage = state.storage
        storage.before_replace(request.outer)  # stores the discarded state; see ``forks``
        # Make room first, so that the gateway does not hold two outer states in memory.
        for fragment in state.states:
            storage.offload(fragment)
        try:
            saved = OuterParts().read(request.path, allocate=lambda name: storage.new_values(_fragment(name)))
            state.restore(request.outer, saved[1] if saved else {})
        except (UserError, ValueError) as error:
            why = error.problem if isinstance(error, Damaged) else Finding.of(error).message
            raise damaged_request(request.path, why) from error
        return True


def _fragment(tensor_name: str) -> int:
    return int(tensor_name.rpartition(".")[2])
