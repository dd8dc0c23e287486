"""Keep the fragments that are being exchanged on the device, so that a rebase need not upload them again."""

from collections.abc import Callable

from torchtitan_diloco.island.routing import Shards
from torchtitan_diloco.outer.fragments import Fragment

MAX_FRAGMENTS = 2
"""A result normally arrives before the second next fragment is sent."""


class DeviceCopies:
    """Device copies of host shards, for at most ``MAX_FRAGMENTS`` fragments and half of the model's ``numel``."""

    def __init__(self, numel: int) -> None:
        self._max_numel = numel // 2
        self._copies: dict[Fragment, tuple[Shards, Shards]] = {}  # on the host, on the device

    def keep(self, fragment: Fragment, host: Shards, copy: Callable[[], Shards]) -> None:
        """Keep ``copy()``, which has the values of ``host``, if there is room. Replaces the fragment's earlier copy."""
        self.discard(fragment)
        numel = fragment.numel + sum(kept.numel for kept in self._copies)
        if len(self._copies) < MAX_FRAGMENTS and numel <= self._max_numel:
            self._copies[fragment] = host, copy()

    def take(self, fragment: Fragment, host: Shards) -> Shards:
        """Release the fragment's copy. Return it if it was made for ``host``, and ``host`` otherwise."""
        source, copy = self._copies.pop(fragment, (host, host))
        return copy if source is host else host

    def discard(self, fragment: Fragment) -> None:
        self._copies.pop(fragment, None)
