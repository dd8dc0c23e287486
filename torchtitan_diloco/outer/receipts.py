"""The hub's record of what became of an island's latest deltas. It outlasts restarts of both."""

from msgspec import Struct


class Receipt(Struct, frozen=True, omit_defaults=True):
    """``slot`` consumed the delta that was sent under ``number``, and merged it with ``discount`` or dropped it."""

    number: int
    slot: int
    merged: bool
    discount: float = 1.0


class Receipts(Struct, frozen=True):
    """An island's latest receipts. The hub knows nothing about slots before ``since``, as after losing its folder."""

    since: int
    entries: tuple[Receipt, ...] = ()

    def find(self, number: int) -> Receipt | None:
        return next((receipt for receipt in self.entries if receipt.number == number), None)
