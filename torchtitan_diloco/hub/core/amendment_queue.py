"""An operator's amendments, which wait at the hub until a slot commits.

The hub adds them to a slot's requests, so islands learn of them as of each other's. An adopted request stays in the queue,
because a crash may lose its slot. Whether it is adopted follows from the outer state alone.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.storage.store import Store
from torchtitan_diloco.net.hub_commands import AMEND_CHOICES, AmendmentEntry, require_amendable_method
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer.budget import is_automatic
from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    LR_SCALE,
    STAGES,
    WEIGHTS,
    Amendment,
    Changes,
)
from torchtitan_diloco.outer.history.in_effect import changes_of, describe_request
from torchtitan_diloco.outer.slots import SlotClock

MOST_PENDING = 100


class AmendmentQueue:
    """The requests, oldest first. ``agreed`` arguments are the amendments of the hub's state.

    The ids of pending requests ascend, and every change goes to the store. Used on the hub's event loop.

    Attributes:
        notice: What has been dropped or held back since the latest request, and why.
    """

    def __init__(self, store: Store) -> None:
        """Raises UserError if the stored requests are damaged."""
        self._store = store
        self._entries = store.load_requests()
        self.notice = ""

    def __bool__(self) -> bool:
        return bool(self._entries)

    def pending(self, agreed: Sequence[Amendment]) -> list[AmendmentEntry]:
        adopted = {each.id for each in agreed}
        return [each for each in self._entries if each.status == "pending" and each.id not in adopted]

    def latest_scale(self, agreed: Sequence[Amendment]) -> dict[str, float]:
        """Return the latest pending ``--lr-scale`` by its id, which a rejected island takes without a slot."""
        scaling = [each for each in self.pending(agreed) if LR_SCALE in each.changes]
        return {each.id: each.changes[LR_SCALE] for each in scaling[-1:]}

    def listing(self, agreed: Sequence[Amendment]) -> list[AmendmentEntry]:
        """Return all requests, and the adopted ones of the sites."""
        adopted = [
            AmendmentEntry(
                each.id, {key: pair[1] for key, pair in each.changes.items()}, "adopted", each.slot
            )
            for each in agreed
            if not is_automatic(each)
        ]
        # An adopted request is still "pending" in the queue, so the state's entry must win.
        by_id = {each.id: each for each in (*self._entries, *adopted)}
        return sorted(by_id.values(), key=lambda entry: entry.id)

    def add(self, entry: AmendmentEntry, agreed: Sequence[Amendment]) -> AmendmentEntry:
        """Store a request. Raises ValueError if too many are pending."""
        if len(pending := self.pending(agreed)) >= MOST_PENDING:
            raise ValueError(
                f"{MOST_PENDING} amendments are pending; start an island so that the run adopts them"
            )
        if pending and entry.id <= pending[-1].id:  # the clock was set back, but the later request must win
            entry = replace(entry, id=f"{pending[-1].id}+")
        self._entries.append(entry)
        self._store.save_requests(self._entries)
        self.notice = ""
        return entry

    def drop(self, ids: Collection[str], reason: str) -> None:
        for i, entry in enumerate(self._entries):
            if entry.id in ids and entry.status == "pending":
                self._entries[i] = replace(entry, status="dropped", reason=reason)
                self._store.save_requests(self._entries)
                self.notify(f"the amendment {describe_request(entry.changes)} is dropped: {reason}")

    def notify(self, text: str) -> None:
        """Add to ``notice``, unless it has that text."""
        if text not in self.notice:
            self.notice = f"{self.notice}; {text}" if self.notice else text

    def due(
        self, spec: RunSpec, slot: int, clock: SlotClock, agreed: Sequence[Amendment],
        holds: Collection[Mapping[str, str]], merged: int,
    ) -> dict[str, Changes]:  # fmt: skip
        """Return the changes for ``slot`` to adopt, by id, and drop the requests that do not fit the run."""
        found = {}
        # A request that fitted when it was queued may no longer fit, since the run has moved on.
        for entry in self.pending(agreed):
            try:
                found[entry.id] = fitted(entry.changes, spec, slot, clock, agreed, holds, merged, entry.id)
            except ValueError as error:
                self.drop([entry.id], str(error))
        return found


def require_values(request: Mapping[str, Any]) -> None:
    """Raise ValueError unless some run could take the request."""
    if not request:
        raise ValueError("the request changes nothing")
    for key, value in request.items():
        if key not in AMENDABLE:
            raise ValueError(f"{key[:100]} cannot be changed in a live run; {AMEND_CHOICES}")
        if key == WEIGHTS:
            is_valid = isinstance(value, list) and AMENDABLE[key](dict(enumerate(value))) and any(value)
        else:
            is_valid = AMENDABLE[key](value)
        if not is_valid:
            raise ValueError(f"{key} cannot be changed to {value!r:.100}")


def _is_part_of(order: Sequence[str], other: Sequence[str]) -> bool:
    return [name for name in other if name in order] == list(order)


def fitted(
    request: Mapping[str, Any], spec: RunSpec, slot: int, clock: SlotClock, agreed: Sequence[Amendment],
    holds: Collection[Mapping[str, str] | None], merged: int, name: str | None = None,
) -> Changes:  # fmt: skip
    """Apply ``changes_of`` to the hub's run. Raises ValueError.

    ``holds`` has each participant's shards by source, in the order of its configuration. Without any, weights pass.
    """
    try:
        require_amendable_method(spec.settings["semi_sync.method"], request)
    except UserError as error:
        raise ValueError(str(error)) from None
    if STAGES in request and not spec.settings.get("data.shared"):
        raise ValueError(f"{STAGES}: the run must have [[data.sources]] that all islands share")
    orders = {tuple(each) for each in holds if each is not None}
    if spec.settings.get("data.shared"):  # an island may lack an optional source
        orders = {one for one in orders if not any(_is_part_of(one, other) for other in orders - {one})}
    if WEIGHTS in request and len(orders) > 1:
        raise ValueError(
            "--weights: the islands list different [[data.sources]]; run `amend` at the site whose sources the "
            "weights refer to"
        )
    sources = orders.pop() if orders else [str(i) for i in range(len(request.get(WEIGHTS, ())))]
    return changes_of(
        request, slot, clock, agreed, name=name, merged=merged,
        configured=spec.settings.__getitem__, sources=sources, overlap=spec.overlap, steps=spec.settings["training.steps"],
    )  # fmt: skip
