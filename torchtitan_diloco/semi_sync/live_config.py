"""An island's side of ``torchtitan-diloco amend``: what it is asked for, and what the run has changed."""

import contextlib
import logging
from collections.abc import Mapping
from functools import reduce
from typing import Any

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.observe.events import Trace
from torchtitan_diloco.observe.requests import asked, take_back
from torchtitan_diloco.outer.amendments import SYNC_EVERY, WEIGHTS, Amendment, Changes, at, check, history
from torchtitan_diloco.outer.slots import SlotClock

logger = logging.getLogger(__name__)


class LiveConfig:
    """agreed: what the run has changed, on every rank of the island."""

    def __init__(self, config: SemiSyncConfig, trace: Trace) -> None:
        self._config, self._trace = config, trace
        self.agreed: tuple[Amendment, ...] = ()
        self._refused: set[str] = set()

    def wanted(self, slot: int, clock: SlotClock, sources: list[str]) -> dict[str, Changes]:
        """What the island's header of ``slot`` asks for. On the gateway.

        sources: names of its corpora, in the order of its file. What is refused here is so for good.
        """
        if self._trace.folder is None:
            return {}
        known = {amendment.id for amendment in self.agreed} | self._refused
        found = {}
        for name, changes in asked(self._trace.folder).items():
            if name in known:
                continue
            try:
                pairs = self._changes(changes, slot, sources)
                require_exchange(pairs, slot, clock, self._config.overlap)
                found[name] = pairs
            except ValueError as error:
                self._refused.add(name)
                with contextlib.suppress(OSError):  # then it is refused once more after a restart
                    take_back(self._trace.folder.parent, name)
                logger.warning("what was asked for is not passed on: %s", error)
                self._trace.event("error", kind="amend", message=str(error), id=name)
        return found

    def _changes(self, changes: Mapping[str, Any], slot: int, sources: list[str]) -> Changes:
        """Raises ValueError."""
        pairs = {}
        for key, value in changes.items():
            if key == WEIGHTS:
                value = dict(zip(sources, value, strict=True))
            pairs[key] = [at(self.agreed, key, self._founded(key), slot), value]
        return check(pairs)

    def _founded(self, key: str) -> Any:
        """As the island's own file has it."""
        if key == WEIGHTS:
            return {}  # each island has its own
        return reduce(getattr, key.split(".")[1:], self._config)

    def follow(self, agreed: tuple[Amendment, ...]) -> None:
        """The run has changed this, as all of its islands know."""
        known = {amendment.id for amendment in self.agreed}
        for i, amendment in enumerate(agreed):
            if amendment.id not in known:
                # Who asked for it may not have known of another that was under way.
                changes = {
                    key: [history(agreed[:i], key, before)[-1][1], after]
                    for key, (before, after) in amendment.changes.items()
                }
                self._trace.event("amend", **amendment.to_json() | {"changes": changes})
                for key, (before, after) in changes.items():
                    logger.info("from slot %d on %s = %s (was %s)", amendment.slot, key, after, before)
        self.agreed = agreed

    def weights(self, slot: int) -> dict[str, float]:
        """Source -> weight, of those that the run has given another."""
        return dict(at(self.agreed, WEIGHTS, {}, slot))


def require_exchange(changes: Changes, slot: int, clock: SlotClock, overlap: int) -> None:
    """Raises ValueError where fragments would be due again before they are applied, or islands would not meet again before
    the end, nor agree on anything else. slot: the one that would adopt it."""
    if SYNC_EVERY not in changes:
        return
    every, own = changes[SYNC_EVERY][1], clock.own or clock.sync_every
    least = max(clock.fragments, -(-max(clock.fragments, overlap + 1) * clock.sync_every // own))
    if every < least:
        raise ValueError(
            f"{SYNC_EVERY}: {every} is too little for {clock.fragments} fragments, each of which is sent once in it, and an "
            f"overlap of {overlap} steps; give at least {least}"
        )
    left = clock.steps - clock.progress(clock.due(slot))
    if every > max(left, 1):
        raise ValueError(
            f"{SYNC_EVERY}: {every} is more than the {left} steps that are left of the run, so its islands would exchange "
            "nothing before the end; give a smaller number"
        )
