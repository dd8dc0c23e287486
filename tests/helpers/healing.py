"""A transport on which a lone trainer heals when it joins."""

from dataclasses import dataclass

import torch

from torchtitan_diloco.exchange.memory import MemoryTransport
from torchtitan_diloco.exchange.transport import Heal, Hello, Joined
from torchtitan_diloco.outer.merge.weighted_mean import Merged
from torchtitan_diloco.outer.state import OuterState

EVERY = 4
HEALED_AT = 9


@dataclass(slots=True, eq=False)
class FromAnother(MemoryTransport):
    """Whoever joins finds a run that is at step 9, and takes its state."""

    def join(self, hello: Hello, state: OuterState) -> Joined:
        MemoryTransport.join(self, hello, state)
        for slot in range(HEALED_AT // EVERY):
            moved = Merged.of(torch.full((state.fragments[0].numel,), 0.125))
            state.commit(slot, 0, state.outer_step(0, slot)(moved), [7], 1000, {}, {7: {}})
        self.publish(state)
        return Joined(HEALED_AT, (Heal(7, 1, 0.0, state.states[0].version),), (0, 7))
