"""Count an island's progress: the unsent work of each fragment, and consecutive failed slots."""

from collections.abc import Iterable

from torchtitan_diloco.errors import UserError


class WorkCounters:
    """Inner steps and tokens since each fragment was last applied. They determine the merge weights.

    Every rank counts the whole island's work, on its training thread.

    Attributes:
        step_tokens: The tokens of the latest inner step.
    """

    def __init__(self, fragments: int) -> None:
        self.steps = [0] * fragments
        self.tokens = [0] * fragments
        self.step_tokens = 0

    def count_step(self, tokens: int) -> None:
        self.step_tokens = tokens
        self.steps = [steps + 1 for steps in self.steps]
        self.tokens = [seen + tokens for seen in self.tokens]

    def add(self, index: int, steps: int, tokens: int) -> None:
        self.steps[index] += steps
        self.tokens[index] += tokens

    def restore(self, steps: Iterable[int], tokens: Iterable[int]) -> None:
        self.steps = list(map(int, steps))
        self.tokens = list(map(int, tokens))

    def reset(self, index: int) -> None:
        self.steps[index] = 0
        self.tokens[index] = 0


class FailureLimit:
    """Enforces ``semi_sync.max_failed_slots``."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.count = 0

    def record(self, failed: bool, reason: str) -> None:
        """Raise UserError once too many consecutive slots have failed."""
        self.count = self.count + 1 if failed else 0
        if 0 < self._limit <= self.count:
            raise UserError(
                f"semi_sync.max_failed_slots = {self._limit}: that many slots in a row have failed, the last one because "
                f"{reason}; fix the cause, or raise the limit (0 = no limit)"
            )
