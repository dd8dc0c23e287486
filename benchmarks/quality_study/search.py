"""The hyperparameter search that every tuned arm gets: a compass search with a fixed number of trials."""

import itertools
from collections.abc import Callable

Point = dict[str, float]

FACTORS = {"outer.momentum": 2.0, "outer.lr": 1.4, "inner_lr": 2.0}


def moved(point: Point, key: str, factor: float) -> Point:
    """Scale a learning rate, or the horizon 1 / (1 - momentum)."""
    value = max(0.0, 1 - (1 - point[key]) / factor) if key == "outer.momentum" else point[key] * factor
    return point | {key: float(f"{value:.3g}")}


def search(loss: Callable[[Point], float], start: Point, trials: int) -> list[tuple[Point, float]]:
    """Move one setting at a time while the loss falls, halving the stride after each pass. Return all trials."""
    tried = [(start, loss(start))]
    for level, key, sign in itertools.product(range(trials), start, (1, -1)):
        while len(tried) < trials:
            point = moved(best(tried), key, FACTORS[key] ** (sign / 2**level))
            if any(all(abs(point[k] - old[k]) <= 0.005 * old[k] for k in old) for old, _ in tried):
                break  # tried already, up to rounding
            tried.append((point, loss(point)))
    return tried


def best(tried: list[tuple[Point, float]]) -> Point:
    return min(tried, key=lambda trial: trial[1])[0]
