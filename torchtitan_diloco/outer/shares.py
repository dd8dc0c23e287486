"""Compare an island's share of the merge weight with its share of the tokens. Does not import torch."""

LEAST_RATIO = 0.5
"""An island gets a warning if its share of the weight is under this fraction of its share of the tokens."""


def low_weight_warning(
    island: int, weight_share: float, token_share: float, *, has_smaller_batch: bool = True
) -> str | None:
    """Return a warning if the island's work hardly counts in the merge, and None otherwise.

    Args:
        weight_share, token_share: From 0 to 1.
        has_smaller_batch: Whether another island has more tokens per step. If not, accumulation is no remedy.
    """
    if weight_share >= LEAST_RATIO * token_share:
        return None
    remedy = (
        "use gradient accumulation to raise its training.global_batch_size to the largest island's batch "
        "(`torchtitan-diloco plan` recommends the numbers)"
        if has_smaller_batch
        else "its batch is not the cause, so check semi_sync.merge.weight, and whether its deltas arrive late"
    )
    return (
        f"island {island} has {token_share:.0%} of the merged tokens but only {weight_share:.0%} of the merge weight, "
        f"so its work hardly counts; {remedy}"
    )
