"""Account for every token that an island trains. In each fragment, trained = merged + pending + lost.

The account is rewritten after each step, so that it includes the work that a crash destroys. A checkpoint holds only the
merged tokens, so that it does not depend on restarts.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from torchtitan_diloco.observe.token_counts import CAUSES, Cause, TokenCounts
from torchtitan_diloco.outer.history.lineage import MARK, has_ancestor, is_proven_ancestor, mark_at
from torchtitan_diloco.outer.history.rollback import since
from torchtitan_diloco.outer.outcome import Receipts
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.util.files import InPlaceFile

logger = logging.getLogger(__name__)

FORMAT = 1
REPORT_STEPS = 10  # between events in which only the trained tokens differ
HISTORY = 16  # merges remembered per fragment


class Delta(Struct, array_like=True):
    """A delta whose outcome is unknown.

    Attributes:
        reach: A data position that the run commits if and only if the delta is merged.
        version: The fragment's version that would merge it, unless the hub schedules the slots.
    """

    tokens: int
    reach: tuple[str, int] | None = None
    version: int | None = None


class MergeTotal(Struct, array_like=True):
    """The island's merged tokens as of one version of a fragment."""

    version: int
    lineage: str
    merged: int


class FragmentAccount(Struct):
    """One fragment's tokens. ``history`` lets the account undo the merges that a fork or a rollback abandons."""

    merged: int = 0
    lost: dict[str, int] = {}  # the latest cause is last
    sent: dict[int, Delta] = {}  # by number
    history: list[MergeTotal] = []
    discount: float = 1.0  # the mean over the merged tokens; a rollback keeps it
    undone: list[MergeTotal] | UnsetType = UNSET  # another site's history may still have these merges

    def give_up(self, totals: Sequence[MergeTotal]) -> None:
        """Add to the undone merges. Earlier ones stay, because a fork may lose against the history that has them."""
        self.undone = [*(self.undone or []), *totals][-2 * HISTORY :]


class Stored(Struct):
    """The content of `IslandPaths.account`."""

    run_id: str
    fragments: list[FragmentAccount]
    joins: int = 0
    steps: int = 0
    trained: int = 0
    stopped: bool = False  # the latest incarnation left cleanly
    format: int = FORMAT
    generation: int | UnsetType = UNSET  # of the latest rollback that the account reflects


class TokenAccount:
    """One island's account, over all its incarnations. Only the rank whose ``trace`` has a folder stores and reports it.

    It runs on the training thread. Pending tokens are derived and never stored, so the three counts always add up. A delta
    is recorded before it leaves, so after a crash the next job knows which outcomes to look up.

    Args:
        sizes: The number of parameters in each fragment.
    """

    def __init__(self, trace: Trace, run_id: str, sizes: Sequence[int]) -> None:
        self._trace = trace
        self._shares = [size / sum(sizes) for size in sizes]
        self._stored = Stored(run_id, [FragmentAccount() for _ in sizes])
        self._file: InPlaceFile | None = None
        self._reach: tuple[str, int] | None = None  # of the latest delta
        self._in_doubt: dict[int, tuple[int, Delta]] = {}  # by number: a predecessor's, with their fragments
        self._is_open = False
        self._changed = False
        self._reported_steps = 0
        if trace.folder is not None:
            try:
                line = IslandPaths(trace.folder).account.read_bytes().partition(b"\n")[0]
                found = msgspec.json.decode(line, type=Stored)
                if (found.format, found.run_id, len(found.fragments)) == (FORMAT, run_id, len(sizes)):
                    self._stored = found
            except FileNotFoundError:
                pass
            except (OSError, ValueError) as error:
                logger.warning(
                    "%s is unreadable (%s); token counts continue from the checkpoint",
                    IslandPaths(trace.folder).account,
                    error,
                )
        self._logged = self.counts().lost
        self._first_generation = self._stored.generation or 0

    @property
    def fragments(self) -> Sequence[FragmentAccount]:
        return self._stored.fragments

    @property
    def joins(self) -> int:
        """The number of incarnations that have joined the run."""
        return self._stored.joins

    def pending(self, index: int) -> int:
        fragment = self.fragments[index]
        return self._stored.trained - fragment.merged - sum(fragment.lost.values())

    def in_flight(self, index: int) -> int:
        return sum(delta.tokens for delta in self.fragments[index].sent.values())

    # ---- entries ---------------------------------------------------------------------------------------------------

    def train(self, tokens: int) -> None:
        """Add an inner step."""
        # The steps of an account that began with a checkpoint follow from its tokens.
        self._stored.steps = 1 + (self._stored.steps or self._stored.trained // max(1, tokens))
        self._stored.trained += tokens
        self._write()

    def send(
        self,
        index: int,
        number: int,
        tokens: int,
        positions: Mapping[str, int] | None = None,
        version: int | None = None,
    ) -> None:
        """Record a delta before it leaves. Give its data ``positions`` if no other island can commit them."""
        reach = min((positions or {}).items(), default=None)
        # The merge of another fragment's delta from the same or a later step would commit the position as well.
        for delta in (delta for fragment in self.fragments for delta in fragment.sent.values()):
            delta.reach = delta.reach if reach is None else None
        repeats_position = reach == self._reach
        self.fragments[index].sent[number] = Delta(tokens, None if repeats_position else reach, version)
        self._reach = reach or self._reach
        self._changed = True
        self._write()

    def settle(
        self, index: int, number: int, merged: bool, version: int, lineage: str = "", discount: float = 1.0
    ) -> None:
        """Record a delta's outcome, given the fragment's state since. Tokens that were not merged stay pending."""
        fragment = self.fragments[index]
        delta = fragment.sent.pop(number, None)
        if delta is not None and merged:
            self._in_doubt.pop(number, None)
            self._reclaim(index, delta.tokens)
            fragment.merged += delta.tokens
            fragment.discount += (discount - fragment.discount) * delta.tokens / max(1, fragment.merged)
            self._remember(fragment, MergeTotal(version, lineage[:MARK], fragment.merged))
        self._changed = True

    def retain(self, index: int, tokens: int, cause: Cause) -> None:
        """Count all but ``tokens`` of a fragment's pending tokens as lost."""
        if cause == "rollback" and not self._is_open and self._stored.generation == self._first_generation:
            return  # an island without its checkpoint follows an old rollback again; ``open`` has the real cause
        excess = self.pending(index) - tokens
        if excess > 0:
            lost = self.fragments[index].lost
            # Popping moves the cause to the end, where ``_reclaim`` begins.
            lost[cause] = lost.pop(cause, 0) + excess
            self._changed = True

    def _reclaim(self, index: int, tokens: int) -> None:
        """Have at least ``tokens`` pending. A checkpoint can bring back work that was counted as lost."""
        lost = self.fragments[index].lost
        while lost and (missing := tokens - self.pending(index)) > 0:
            cause, amount = lost.popitem()
            if amount > missing:
                lost[cause] = amount - missing
        self._lower_estimate(self.fragments[index], tokens - self.pending(index))
        self._stored.trained += max(0, tokens - self.pending(index))

    @staticmethod
    def _lower_estimate(fragment: FragmentAccount, missing: int) -> None:
        """Take the ``missing`` tokens from a total that a rollback has interpolated, since they show it to be too high."""
        history = fragment.history
        estimates = [i for i, total in enumerate(history) if total.version and not total.lineage]
        if missing <= 0 or not estimates:
            return
        first = estimates[-1]
        excess = min(missing, history[first].merged - (history[first - 1].merged if first else 0))
        history[first:] = [
            msgspec.structs.replace(each, merged=each.merged - excess) for each in history[first:]
        ]
        fragment.merged -= excess

    @staticmethod
    def _remember(fragment: FragmentAccount, latest: MergeTotal) -> None:
        """Thin out the history, so that the gaps grow with their age. Their tokens bound the error of an estimate."""
        history = fragment.history
        history.append(latest)

        def relative_gap_without(i: int) -> float:
            age = max(1, latest.merged - history[i].merged)
            return (history[i + 1].merged - history[i - 1].merged) / age

        if len(history) > HISTORY:
            inner_entries = range(1, len(history) - 1)
            del history[min(inner_entries, key=relative_gap_without)]

    # ---- joining and healing ---------------------------------------------------------------------------------------

    def rewind(self, index: int, survives: Callable[[int, str], bool]) -> None:
        """Return to pending the tokens of the merges, given by version and lineage, that the run has abandoned."""
        fragment = self.fragments[index]
        undone: list[MergeTotal] = []
        while fragment.history and not survives(fragment.history[-1].version, fragment.history[-1].lineage):
            undone.insert(0, fragment.history.pop())
        if undone:
            fragment.give_up(undone)
            fragment.merged = fragment.history[-1].merged if fragment.history else 0
            self._changed = True

    def _redo(self, index: int, undone: Sequence[MergeTotal], entry: Mapping[str, Any]) -> None:
        """Count again the merges that the island gave up, if it now follows a history that has them."""
        fragment = self.fragments[index]
        for total in sorted(undone, key=lambda each: each.version):
            is_latest = not fragment.history or total.version >= fragment.history[-1].version
            if is_latest and is_proven_ancestor(entry, total.version, total.lineage):
                # A fork may have sent the same slot again with other tokens, which the run has not merged.
                fragment.history = [each for each in fragment.history if each.version < total.version]
                self._reclaim(index, total.merged - fragment.merged)
                fragment.merged = total.merged
                self._remember(fragment, total)
                self._changed = True

    def abandon(self, versions: Sequence[int]) -> None:
        """Count as lost what was merged after these versions, where the island's history has left the run's."""
        for index, (fragment, version) in enumerate(zip(self.fragments, versions, strict=True)):
            pending = self.pending(index)
            self._roll_back(fragment, version, slot=math.inf)
            self.retain(index, pending, "fork")
        self._changed = True

    def follow(self, outer: OuterState) -> None:
        """``rewind`` every fragment to the history of a loaded state."""
        for rollback in since(outer.rollbacks, self._stored.generation or 0):
            for fragment, version in zip(self.fragments, rollback.versions, strict=True):
                self._roll_back(fragment, version, rollback.slot)
            self._stored.generation = rollback.generation
            self._changed = True
        for index, entry in enumerate(outer.describe()["fragments"]):
            self.rewind(index, partial(_survives, entry))

    @staticmethod
    def _roll_back(fragment: FragmentAccount, version: int, slot: float) -> None:
        """Return to pending what was merged after ``version``. Between two remembered merges, the total is interpolated."""
        fragment.sent = {number: delta for number, delta in fragment.sent.items() if number < slot}
        kept = [each for each in fragment.history if each.version <= version]
        if later := fragment.history[len(kept) :]:
            before = kept[-1] if kept else MergeTotal(0, "", 0)
            after = later[0]
            may_be_thinned = len(fragment.history) >= HISTORY
            if may_be_thinned and before.version < version:
                share = (version - before.version) / (after.version - before.version)
                before = MergeTotal(
                    version, "", before.merged + round(share * (after.merged - before.merged))
                )
                kept.append(before)
            fragment.history = kept
            fragment.give_up(later)
            fragment.merged = before.merged

    def recall(self, outer: OuterState, may_have_sent: Callable[[int], bool]) -> list[int]:
        """Before ``reconcile``, put back the predecessor's deltas that were merged after the join. Return their numbers."""
        recalled = []
        for number, (index, delta) in self._in_doubt.items():
            is_merged = outer.states[index].last_merges.get(str(self._trace.island)) == number
            if is_merged and not may_have_sent(number):
                self.fragments[index].sent[number] = delta
                recalled.append(number)
        return recalled

    def reconcile(self, outer: OuterState, receipts: Receipts | None, before: float) -> list[int]:
        """Adopt a loaded state, and settle the deltas numbered below ``before``, whose outcomes the island missed.

        Returns the numbers of those that were merged.
        """
        undone = [fragment.undone or [] for fragment in self.fragments]
        self.follow(outer)
        counted = []
        entries = outer.describe()["fragments"]
        for index, (fragment, state) in enumerate(zip(self.fragments, outer.states, strict=True)):
            for number, delta in sorted(fragment.sent.items()):
                discount = 1.0
                if receipts and (receipt := receipts.find(number)):
                    discount = receipt.discount
                    merged = receipt.merged and receipt.slot < outer.slot
                elif state.last_merges.get(str(self._trace.island)) == number:
                    merged = True
                else:
                    # Without either record, only the committed data positions can show a merge.
                    # The default is a position that no run reaches.
                    name, end = delta.reach or ("", 1)
                    merged = number < outer.slot and outer.committed_positions().get(name, 0) >= end
                if number < before:
                    # A rollback may undo the later versions, and keep the one that has merged the delta.
                    version = min(delta.version or state.version, state.version)
                    lineage = mark_at(entries[index], version) or ""
                    self.settle(index, number, merged, version, lineage, discount)
                    if merged:
                        counted.append(number)
                    elif number >= outer.slot:
                        self._in_doubt[number] = index, delta
        # This comes last, because a run that repeats itself bit for bit would otherwise count a delta twice.
        for index, entry in enumerate(entries):
            self._redo(index, undone[index], entry)
        return counted

    def open(self, held: Sequence[int]) -> None:
        """Begin an incarnation whose fragments hold these unmerged tokens. The other pending ones are lost."""
        for index, tokens in enumerate(held):
            self._reclaim(index, tokens)
            self.retain(index, tokens, "stop" if self._stored.stopped else "crash")
        self._stored.joins += 1
        self._stored.stopped = False
        self._is_open = True
        self._changed = True
        self._write(durable=True)
        self.publish()

    def close(self, reason: str) -> None:
        """End the incarnation for the reason given to ``SemiSync.leave``. Idempotent."""
        self._stored.stopped = reason != "failure"
        if reason == "done":  # after any other end, the next job may still merge the pending tokens
            for index, fragment in enumerate(self.fragments):
                fragment.sent.clear()
                self.retain(index, 0, "run_ended")
        self._changed = True
        self.publish()
        if self._file is not None:
            self._file.close()
        self._file = None
        self._is_open = False

    # ---- storing and reporting -------------------------------------------------------------------------------------

    def state(self) -> list[Any]:
        """Return each fragment's merged tokens, for a checkpoint."""
        latest = [each.history[-1] if each.history else MergeTotal(0, "", 0) for each in self.fragments]
        return [[each.version, each.lineage, each.merged] for each in latest]

    def restore(self, state: list[Any] | None, held: Sequence[int], generation: int = 0) -> None:
        """Load the result of ``state`` from a checkpoint of this ``generation`` that ``held`` these tokens unmerged.

        Without its file, the account continues from the checkpoint. With an older checkpoint, it begins there.
        Raises ValueError.
        """
        if not state:
            # The checkpoint predates accounts. These totals give all fragments the same trained tokens.
            state = [[0, "", max(held) - tokens] for tokens in held]
        saved = msgspec.convert(state, list[MergeTotal])
        is_outdated = generation < (self._stored.generation or 0)  # its later merges were rolled back
        if generation and not is_outdated:
            self._stored.generation = generation
        for fragment, total, tokens in zip(self.fragments, saved, held, strict=True):
            is_file_behind = total.merged > fragment.merged and not is_outdated
            earlier: list[MergeTotal] = []
            if is_file_behind and "fork" in fragment.lost:
                # The island has not saved since its history lost, and will abandon these merges again.
                fragment.lost["fork"] = max(0, fragment.lost["fork"] - (total.merged - fragment.merged))
                earlier = [each for each in fragment.history if each.version < total.version]
            if not self.joins or is_file_behind:
                fragment.merged = total.merged
                fragment.history = [*earlier, total]
                fragment.sent = {}
                self._stored.trained = max(
                    self._stored.trained, total.merged + sum(fragment.lost.values()) + tokens
                )
            elif total.merged < fragment.merged:
                # The whole run may resume from this checkpoint, whose merge may have been thinned out.
                known = {each.version: each for each in (total, *fragment.history)}
                fragment.history = [known[version] for version in sorted(known)]

    def counts(self) -> TokenCounts:
        """Return the totals. A token counts in proportion to the parameters of each fragment."""
        counts = TokenCounts(self._stored.steps, self._stored.trained)
        total = 0.0
        discounted = 0.0
        lost = dict[str, float]()
        for index, (fragment, share) in enumerate(zip(self.fragments, self._shares, strict=True)):
            total += share * fragment.merged
            discounted += share * fragment.merged * (1 - fragment.discount)
            for cause, tokens in fragment.lost.items():
                lost[cause] = lost.get(cause, 0.0) + share * tokens
            counts.sent += [
                (index, n, share * delta.tokens) for n, delta in fragment.sent.items() if delta.tokens
            ]
        counts.merged = round(total)
        counts.discounted = round(discounted)
        for cause, amount in sorted(lost.items()):  # round the running sum, so that the parts add up
            if whole := round(total + amount) - round(total):
                counts.lost[cause] = whole
            total += amount
        return counts

    def publish(self) -> None:
        """Store any changes, and write an ``account`` event if one is due."""
        if self._changed:
            self._write()
        due = self._changed or self._stored.steps >= self._reported_steps + REPORT_STEPS
        if due and self._is_open and self._trace.folder is not None:
            self._changed = False
            self._reported_steps = self._stored.steps
            counts = self.counts()
            self._trace.event("account", counts=msgspec.to_builtins(counts))
            for cause, tokens in counts.lost.items():
                # Overwriting recurs in every slot, and rounding moves single tokens between causes.
                if cause != "overwrite" and (more := tokens - self._logged.get(cause, 0)) > 1:
                    logger.warning("%s trained tokens are lost: %s", f"{more:,}", CAUSES.get(cause, cause))
            self._logged = counts.lost

    def _write(self, durable: bool = False) -> None:
        if self._trace.folder is None or not self._is_open:
            return
        data = msgspec.json.encode(self._stored) + b"\n"
        with suppress(OSError):  # the disk may be full; the next step retries
            if self._file is None:
                self._file = InPlaceFile(IslandPaths(self._trace.folder).account)
            self._file.write(data, durable=durable)


def _survives(entry: Mapping[str, Any], version: int, lineage: str) -> bool:
    """An interpolated total has no lineage."""
    return has_ancestor(entry, version, lineage) if lineage else version <= entry["version"]
