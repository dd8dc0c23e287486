"""What all preflight checks share: result rows, and probes that run concurrently under a deadline."""

import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from dataclasses import dataclass, replace
from typing import Literal

from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.util.runtime import in_background

Outcome = Literal["ok", "warn", "fail"]
Way = Literal["out", "in", "here"]

CONNECT_S = 2.5
ANSWER_S = 2.5


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one check.

    Attributes:
        name: Subject of the check.
        way: Direction of the first packet.
        place: Address or path.
        seen: Observation.
        remedy: Corrective action, if one is needed.
        is_defect: The node is broken, and not just slow or misconfigured.
    """

    name: str
    way: Way
    place: str
    outcome: Outcome
    seen: str
    remedy: str = ""
    is_defect: bool = False


@dataclass(frozen=True, slots=True)
class Probe:
    """A check. ``look`` takes a monotonic deadline and returns rows.

    The other fields fill in the row reported if the probe times out or raises UserError.
    """

    name: str
    way: Way
    place: str
    remedy: str
    look: Callable[[float], list[Row]]

    blames_node: bool = False
    """Whether a failure with the default remedy is a defect of the node."""

    def row(self, outcome: Outcome, seen: str, remedy: str | None = None) -> Row:
        """Build a row of this probe. ``remedy`` overrides the default; an "ok" row has none."""
        advice = self.remedy if remedy is None else remedy
        is_defect = self.blames_node and outcome == "fail" and remedy is None
        return Row(
            self.name, self.way, self.place, outcome, seen, "" if outcome == "ok" else advice, is_defect
        )

    def row_of(self, outcome: Outcome, finding: Finding) -> Row:
        """Build the row of a finding, with this probe's remedy if the finding has none."""
        return self.row(outcome, finding.message, finding.remedy or None)


def look(probes: Sequence[Probe], until: float, began: float | None = None) -> list[Row]:
    """Run the probes concurrently and return their rows in order. A probe that misses the deadline fails."""
    began = time.monotonic() if began is None else began

    def run(probe: Probe) -> list[Row]:
        try:
            return probe.look(until)
        except UserError as error:
            return [probe.row_of("fail", Finding.of(error))]

    # Not a pool: an unresponsive DNS server can block a thread long past the deadline.
    futures = [in_background(run, probe, name=f"probe-{probe.name}") for probe in probes]
    wait(futures, max(0.0, until - time.monotonic()))
    late = f"no answer within {until - began:.0f} s"
    rows = []
    for probe, future in zip(probes, futures, strict=True):
        rows += future.result() if future.done() else [replace(probe.row("fail", late), is_defect=False)]
    return rows


def output_of(command: Sequence[str]) -> str:
    """Return a command's output, or "" if it is missing or fails."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=5.0, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout if done.returncode == 0 else ""
