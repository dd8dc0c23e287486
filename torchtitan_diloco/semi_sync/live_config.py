"""The island's side of ``torchtitan-diloco amend``: requested and adopted setting changes."""

import contextlib
import logging
from collections.abc import Sequence
from functools import reduce
from typing import Any

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.outer.budget import is_automatic
from torchtitan_diloco.outer.history.amendments import LR_SCALE, WEIGHTS, Amendment, Changes, history
from torchtitan_diloco.outer.history.in_effect import (
    changes_of,
    describe_request,
    repairs,
    requests_of,
    settings_in_effect,
    still_wanted,
)
from torchtitan_diloco.outer.history.rollback import Rollback, is_undone
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.store.amendment_requests import (
    ask_again,
    asked,
    note_offered,
    take_back,
    withdraw_undone,
)
from torchtitan_diloco.store.events import Trace

logger = logging.getLogger(__name__)


class LiveConfig:
    """Settings that can change during a run.

    It runs on the training thread of every rank, and ``agreed`` holds the same adopted amendments on each. A request changes
    nothing until a slot has adopted it, so all islands switch at the same slot.
    """

    def __init__(self, config: SemiSyncConfig, trace: Trace, steps: int = ENDLESS) -> None:
        """``steps`` limits the sync interval while a token budget leaves the run's length open."""
        self._config = config
        self._trace = trace
        self._steps = steps
        self.agreed: tuple[Amendment, ...] = ()
        self.generation = 0  # of the history that has them
        self._refused: set[str] = set()
        self._acknowledged: set[str] = set()  # adopted by any history that this job has followed

    def wanted(self, slot: int, clock: SlotClock, sources: list[str]) -> dict[str, Changes]:
        """Return the amendment requests for the header of ``slot``. Gateway only; rejections are permanent.

        ``sources`` lists the island's corpora in configuration order.
        """
        found = repairs(self.agreed)
        if clock.budget:
            found |= clock.budget.request(self.agreed)
        if self._trace.folder is None:
            return found
        known = {amendment.id for amendment in self.agreed} | self._refused
        for name, changes in asked(self._trace.folder).items():
            # A request of a lost history that a later one has replaced is no failure to report.
            is_outdated = name in self._acknowledged and not still_wanted(name, changes, self.agreed)
            if name in known or is_outdated:
                continue
            try:
                found[name] = changes_of(
                    changes,
                    slot,
                    clock,
                    self.agreed,
                    configured=self._configured,
                    sources=sources,
                    overlap=self._config.overlap,
                    steps=self._steps,
                    name=name,
                )
            except ValueError as error:
                self._refused.add(name)
                with contextlib.suppress(OSError):  # at worst it is rejected again after a restart
                    take_back(self._trace.folder.parent, name)
                logger.warning("amendment request rejected: %s", error)
                self._trace.event("error", kind="amend", message=str(error), id=name)
        note_offered(self._trace.folder.parent, found.keys(), self.generation)
        return found

    def _configured(self, key: str) -> Any:
        """Return a setting's value in the island's own configuration."""
        return reduce(getattr, key.split(".")[1:], self._config)

    def follow(self, agreed: tuple[Amendment, ...]) -> None:
        """Apply the amendments that the run has adopted."""
        known = {amendment.id for amendment in self.agreed}
        for i, amendment in enumerate(agreed):
            if amendment.id not in known and not is_automatic(amendment):
                # The requester may have been unaware of another pending amendment.
                changes = {}
                for key, (assumed, after) in amendment.changes.items():
                    _, before = history(agreed[:i], key, assumed)[-1]
                    changes[key] = [before, after]
                self._trace.event("amend", **amendment.to_json() | {"changes": changes})
                for key, (before, after) in changes.items():
                    logger.info("from slot %d on %s = %s (was %s)", amendment.slot, key, after, before)
        self.restore(agreed)

    def roll_back(self, agreed: tuple[Amendment, ...], rollbacks: Sequence[Rollback]) -> None:
        """Withdraw the requests that the rollbacks undo. ``agreed`` has the amendments of the rolled-back run."""
        left = self.generation
        self.generation = rollbacks[-1].generation
        if (folder := self._trace.folder) is None:
            return
        surviving = {each.id for each in agreed}
        lost = {name: request for name, request in requests_of(self.agreed).items() if name not in surviving}
        note_offered(folder.parent, lost.keys(), left)  # releases before 1.0 have not recorded that
        requests = asked(folder) | lost
        withdrawn = withdraw_undone(folder, rollbacks, agreed)
        self._refused |= withdrawn
        later = {name: request for name, request in lost.items() if not is_undone(name, left, rollbacks)}
        ask_again(folder, later, agreed, (), self.generation)  # the site that has made them may be lost
        undone = withdrawn | (lost.keys() - asked(folder).keys())
        for name in sorted(undone):
            logger.warning(
                "the rollback undoes amendment %s (%s)", name, describe_request(requests.get(name, {}))
            )

    def restore(self, agreed: tuple[Amendment, ...]) -> None:
        """Take a checkpoint's amendments, which were reported when they were adopted."""
        self.agreed = agreed
        self._acknowledged.update(amendment.id for amendment in agreed)

    def weights(self, slot: int) -> dict[str, float]:
        """Return the amended mixture weights, by source."""
        return dict(settings_in_effect({}, self.agreed, slot)[WEIGHTS])

    def lr_scale(self, slot: int) -> float:
        """Return the factor on the inner learning rate for the steps that lead up to ``slot``."""
        return float(settings_in_effect({}, self.agreed, slot)[LR_SCALE])
