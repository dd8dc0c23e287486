"""Remember the slots that consumed each island's latest deltas, however long the island is away."""

from collections.abc import Iterable

from torchtitan_diloco.net.hub_messages import SlotRecord
from torchtitan_diloco.outer.receipts import Receipt

OUTSTANDING = 2
"""Deltas that an island can have outstanding per fragment: a regular one, and the one that it sends as it stops."""


class ReceiptLog:
    """The latest slot records of each island and fragment.

    They are saved with the state and sent to a returning island, which then knows which deltas not to send again. So a
    delta counts once, even if both sides restart. Used on the hub's event loop.
    """

    def __init__(self, fragments: int = 1, records: Iterable[SlotRecord] = ()) -> None:
        self._fragments = fragments
        self._latest: dict[tuple[int, int], list[SlotRecord]] = {}
        for record in sorted(records, key=lambda record: record.slot):
            self.add(record)

    def add(self, record: SlotRecord) -> None:
        for island in record.takers:
            key = island, record.slot % self._fragments
            earlier = [each for each in self._latest.get(key, ()) if each.slot < record.slot]
            self._latest[key] = [*earlier, record][-OUTSTANDING:]

    def records(self) -> dict[int, SlotRecord]:
        """Return the records to store, by slot."""
        return {record.slot: record for records in self._latest.values() for record in records}

    def of(self, island: int) -> tuple[Receipt, ...]:
        return tuple(
            Receipt(
                record.number_of(island),
                record.slot,
                island in record.participants,
                record.discount_of(island),
            )
            for fragment in range(self._fragments)
            for record in self._latest.get((island, fragment), ())
        )

    def consumer(self, island: int, number: int) -> SlotRecord | None:
        """Return the slot that consumed a submission, or a later one. None means that it can still be merged."""
        records = self._latest.get((island, number % self._fragments), [])
        for record in records:
            # Older records lack the numbers. Their islands had one delta outstanding.
            if number == record.number_of(island) or (not record.numbers and number <= record.slot):
                return record
        # A delta that is older than all remembered ones is a late duplicate, whose receipt they have displaced.
        forgotten = len(records) == OUTSTANDING and all(number < each.number_of(island) for each in records)
        return records[0] if forgotten else None
