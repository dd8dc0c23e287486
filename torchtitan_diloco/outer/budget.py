"""The token budget of a run (``training.tokens``), as a function of its committed state.

The budget and the run's last step are amendments, so every island and the hub derive both from the same slots. An island
requests its configured budget in its headers. The commit that spends the budget adds the last step, and a later change of
the budget cancels it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from torchtitan_diloco.outer.history.amendments import (
    COMPUTED_WEIGHTS,
    FILE_PLAN,
    FOUND_SOURCE,
    LAST_STEP,
    TOKENS,
    Amendment,
    Changes,
)

_CONFIGURED, _END = "budget-", "end-"  # prefixes of ids; within a slot, the end sorts after every request
LEAST_SHARE = 0.9
"""The run goes on until every fragment can end with this share of the budget."""

Budgets = tuple[tuple[str, int], ...]
"""The id and the value of each budget that a history has adopted, in that order."""


@dataclass(frozen=True, slots=True)
class AgreedBudget:
    """What the committed slots have decided.

    Attributes:
        tokens: 0 until a slot has adopted a budget.
        last_step: The run progress at which the run ends; None until the budget is spent.
    """

    tokens: int = 0
    last_step: int | None = None

    @classmethod
    def of(cls, amendments: Iterable[Amendment]) -> "AgreedBudget":
        """Evaluate ordered amendments. A configured budget only raises the run's, whereas ``amend`` sets it."""
        agreed = cls()
        for amendment in amendments:
            if TOKENS in amendment.changes:
                tokens = amendment.changes[TOKENS][1]
                tokens = max(tokens, agreed.tokens) if is_automatic(amendment) else tokens
                agreed = agreed if tokens == agreed.tokens else cls(tokens)
            elif LAST_STEP in amendment.changes and agreed.last_step is None:
                spent, step = amendment.changes[LAST_STEP]
                agreed = cls(spent, step) if spent == agreed.tokens else agreed
        return agreed


@dataclass(frozen=True, slots=True)
class Budget:
    """The budget in an island's configuration.

    Attributes:
        delay: Steps from the slot that spends the budget to the end of the run, during which islands learn its result.
    """

    tokens: int
    delay: int = 0

    @classmethod
    def of(cls, tokens: int | None, overlap: int, hub_clock: bool) -> "Budget | None":
        """A hub that schedules the slots has committed one before it announces the final ones, so it needs one step."""
        return cls(tokens, 1 if hub_clock else overlap) if tokens else None

    def request(self, amendments: Sequence[Amendment]) -> dict[str, Changes]:
        """Return the amendment that raises the run's budget to this one, by id; none if the run has adopted it before."""
        name = f"{_CONFIGURED}{self.tokens:016d}"
        if self.tokens <= AgreedBudget.of(amendments).tokens or any(each.id == name for each in amendments):
            return {}
        return {name: {TOKENS: [0, self.tokens]}}

    def in_effect(self, amendments: Sequence[Amendment]) -> AgreedBudget:
        """Return the run's budget, or this one while its request is pending. That lets an island reopen a finished run."""
        return AgreedBudget(self.tokens) if self.request(amendments) else AgreedBudget.of(amendments)


def is_automatic(amendment: Amendment) -> bool:
    """Whether the amendment only records what follows from a file, or the run's end, and is no news to a user."""
    return amendment.id.startswith((_CONFIGURED, _END, FILE_PLAN, FOUND_SOURCE, COMPUTED_WEIGHTS))


def budgets_of(amendments: Iterable[Amendment]) -> Budgets:
    return tuple((each.id, each.changes[TOKENS][1]) for each in amendments if TOKENS in each.changes)


def overruled(histories: Sequence[Budgets]) -> set[str]:
    """Return the ids of the requests for a budget that a higher budget in a file replaces, in any of the ``histories``.

    A file's budget has no date, so it counts as later unless the request's own history had adopted it first.
    """
    from_files = {each for history in histories for each in history if each[0].startswith(_CONFIGURED)}
    return {
        name
        for history in histories
        for index, (name, tokens) in enumerate(history)
        if not name.startswith(_CONFIGURED)
        if any(raised > tokens for _, raised in from_files.difference(history[:index]))
    }


def highest_budget(amendments: Sequence[Amendment]) -> int:
    """Return the highest budget that the run has now or has taken from a file. No file up to that reopens the run."""
    configured = [each.changes[TOKENS][1] for each in amendments if each.id.startswith(_CONFIGURED)]
    return int(max([AgreedBudget.of(amendments).tokens, *configured]))


def other_budget(configured: int, tokens: int) -> str:
    """Format the warning for an island whose configured budget is not the run's."""
    return (
        f"{TOKENS} is {configured:,} in this island's configuration, but the run's budget is {tokens:,}; the island "
        "follows the run, so update its file"
    )


def ending(tokens: int, last_step: int) -> dict[str, Changes]:
    """Return the amendment that ends a run whose budget of ``tokens`` is spent, by id."""
    return {f"{_END}{tokens}-{last_step}": {LAST_STEP: [tokens, last_step]}}


def merged_tokens(counts: Sequence[int], sizes: Sequence[int]) -> int:
    """Return a run's merged tokens from those of its fragments, which count in proportion to their parameters."""
    return sum(count * size for count, size in zip(counts, sizes, strict=True)) // sum(sizes)


def is_spent(budget: int, counts: Sequence[int], sizes: Sequence[int], latest: int) -> bool:
    """Return whether final slots would now bring the merged tokens to the budget.

    The fragments take turns, so on average they lag almost half a sync interval behind the one that has just merged
    ``latest`` tokens. Their final slots merge that much, but take none of them past the fragment that is ahead.
    """
    # An island that stops after an outage can leave its steps in only some fragments.
    if min(counts) + latest < LEAST_SHARE * budget:
        return False
    pending = latest * (len(counts) - 1) // (2 * len(counts))
    return min(max(counts), merged_tokens(counts, sizes) + pending) >= budget
