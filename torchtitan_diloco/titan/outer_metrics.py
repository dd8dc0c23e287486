"""Outer-loop scalars for TensorBoard and W&B, derived from events."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from math import hypot
from statistics import fmean
from typing import Any


class OuterMetrics:
    """Aggregates the slots between two logged steps."""

    def __init__(self) -> None:
        self._sums: Counter[str] = Counter()
        self._means: dict[str, list[float]] = defaultdict(list)
        self._latest: dict[str, dict[int, float]] = defaultdict(dict)  # by fragment

    def add(self, event: Mapping[str, Any]) -> None:
        if event["event"] == "round":
            for name in ("bytes_sent", "bytes_received", "stall_s", "exchange_s"):
                self._sums[f"outer/{name}"] += event.get(name) or 0
            self._sums["outer/failed_slots"] += not (event.get("committed") or event.get("empty"))
            if event.get("committed"):
                self._means["outer/participants"].append(len(event.get("participants", ())))
            for name in event.keys() & {"delta_norm", "update_norm", "total_tokens"}:
                self._latest[name][event.get("fragment", 0)] = event[name]
        elif event["event"] == "consensus" and event.get("js") is None:  # gossip logs its own probes
            for name in ("l2", "cosine", "norm_ratio"):
                if event.get(name) is not None:
                    self._means[f"consensus/{name}"].append(event[name])

    def take(self, estimated_tokens: int) -> dict[str, float]:
        """Return the scalars, if a slot ended since the last call. The estimate is for methods with no global count."""
        if not self._sums:
            return {}
        scalars = {**self._sums, **{name: fmean(values) for name, values in self._means.items()}}
        self._sums.clear()
        self._means.clear()
        for name, values in self._latest.items():
            scalars[f"outer/{name}"] = (
                max(values.values()) if name == "total_tokens" else hypot(*values.values())
            )
        if "total_tokens" not in self._latest:
            scalars["outer/total_tokens_estimate"] = estimated_tokens
        return scalars
