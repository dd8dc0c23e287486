"""Paired comparison of two programs on a machine whose speed drifts: run order and statistics."""

import argparse
import os
import platform
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np


def machine() -> str:
    """Describe the hardware and its load."""
    names = [w for w in Path("/proc/cpuinfo").read_text().splitlines() if w.startswith("model name")]
    model = names[0].split(":")[1].strip() if names else "CPU"
    load = ", ".join(f"{x:.1f}" for x in os.getloadavg())
    return f"{platform.machine()} {model}, {len(os.sched_getaffinity(0))} cores, load average {load}"


def busy(before: Any, now: Any) -> float:
    """Return the CPU utilization between two ``psutil.cpu_times()``, without processes of low priority, which yield."""
    spent = {kind: getattr(now, kind) - getattr(before, kind) for kind in ("user", "system", "nice", "idle")}
    return (spent["user"] + spent["system"]) / sum(spent.values())


def order_of_turns(pairs: int) -> list[tuple[int, int]]:
    """Which side goes first and second in each pair: A B, B A, B A, A B, ... (Thue-Morse, so that drift cancels)."""
    return [(1, 0) if bin(pair).count("1") % 2 else (0, 1) for pair in range(pairs)]


def interval(ratios: Sequence[float], samples: int = 4000) -> tuple[float, float]:
    """95 % bootstrap interval of the median."""
    draws = np.random.default_rng(0).choice(np.array(ratios), (samples, len(ratios)))
    low, high = np.percentile(np.median(draws, axis=1), (2.5, 97.5))
    return float(low), float(high)


def require_counts(parser: argparse.ArgumentParser, arguments: argparse.Namespace, *names: str) -> None:
    """Exit with a usage error if any of these options is below 1."""
    for name in names:
        if getattr(arguments, name) < 1:
            parser.error(f"--{name.replace('_', '-')} must be at least 1")
