"""The search that tunes every arm."""

from collections.abc import Callable, Mapping, Sequence

Point = dict[str, float]


def climb(
    starts: Sequence[Point],
    ladders: Mapping[str, Sequence[float]],
    trials: int,
    loss: Callable[[Point], float],
) -> tuple[Point, int]:
    """From the best of ``starts``, move one key at a time to a neighbouring value, for as long as the loss falls.

    Keys that the best start lacks are left out. Returns the best of at most ``trials`` points, and how many were tried.
    """
    tried = list(starts)
    best = min(tried, key=loss)
    while True:
        before = best
        for key in (key for key in ladders if key in best):
            for sign in (1, -1):
                while beyond := [value for value in ladders[key] if sign * value > sign * best[key]]:
                    point = best | {key: min(beyond, key=lambda value, sign=sign: sign * value)}
                    if point in tried or len(tried) == trials:
                        break
                    tried.append(point)
                    if not loss(point) < loss(best):
                        break
                    best = point
        if best == before:
            return best, len(tried)
