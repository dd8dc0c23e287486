"""Decide when islands may bootstrap a new run. Islands that see the same members reach the same decision."""

from collections.abc import Mapping, Sequence

from torchtitan_diloco.outer.history.rollback import unpack


def least(rule: str, islands: int) -> int:
    """Return the minimum number of islands that may bootstrap the run after the timeout."""
    return {"majority": islands // 2 + 1, "any": 1}.get(rule, islands)


def may_bootstrap(rule: str, islands: int, present: int, overdue: bool) -> bool:
    """Return whether ``present`` islands are enough. ``overdue`` means that one of them has timed out."""
    return present >= (least(rule, islands) if overdue else islands)


def founder_of(first_island: int | None, weights_at: Sequence[int]) -> int | None:
    """Return the island that starts a new run alone. In a warm start, it must be one of those that have the weights."""
    if first_island is None or not weights_at or first_island in weights_at:
        return first_island
    return min(weights_at)


def absent_leader(recorded: Mapping[int, int], present: Mapping[int, int], reset: str) -> str:
    """Return why the present islands would start a second model, or "".

    Args:
        recorded, present: Completed rounds by island, as last recorded and as the present islands hold them. After
            a rollback, each is a ``rollback.standing``.
        reset: How the user erases the record.
    """
    absent = {island: rounds for island, rounds in sorted(recorded.items()) if island not in present}
    leader, reached = max(absent, key=absent.__getitem__, default=None), max(present.values(), default=0)
    if leader is None or absent[leader] <= reached:
        return ""
    (generation, rounds), (own_generation, own_rounds) = unpack(absent[leader]), unpack(reached)
    lead = "after a rollback" if generation > own_generation else f"round {rounds}, against {own_rounds} here"
    return (
        f"island {leader} holds the run's model ({lead}) and is not running; "
        f"start it too, even if it has finished. Only if its model is lost for good, {reset}"
    )


def awaited(rule: str, islands: int, patience_s: float) -> str:
    """Describe the bootstrap condition, such as "3 islands, after 600 s (lighthouse.patience_s) for 2 of them"."""
    fewer = least(rule, islands)
    if fewer >= islands:
        return f"{islands} islands"
    return f"{islands} islands, or {fewer} of them after {patience_s:g} s (lighthouse.patience_s)"
