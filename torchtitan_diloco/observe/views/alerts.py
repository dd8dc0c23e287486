"""Conditions that threaten a run's result."""

from collections.abc import Iterator

from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.tokens import accounts_of, lost_work


def alerts_of(run: Run) -> list[str]:
    raised = (f"island {i}: {text}" for i, one in run.summaries().items() for text in one.alerts.values())
    return [*_different_models(run), *lost_work(accounts_of(run)), *raised]


def _different_models(run: Run) -> Iterator[str]:
    final = {i: one.digest for i, one in run.summaries().items() if one.state == "done" and one.digest}
    last = max((slot for slot, _ in final.values()), default=None)
    digests = {island: digest[:10] for island, (slot, digest) in final.items() if slot == last}
    if len(set(digests.values())) > 1:
        listed = ", ".join(f"island {island}: {digest}" for island, digest in digests.items())
        yield f"the islands ended with different models ({listed}); compare them with `torchtitan-diloco eval`"
