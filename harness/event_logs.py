"""Synthetic event logs with exact timing, for testing and measuring the monitoring commands."""

import json
from pathlib import Path
from typing import Any, Self

EPOCH = 1_700_000_000.0
TOKENS, BYTES = 100, 1000


def loss_at(step: int) -> float:
    return 2 + 100 / (step + 20)


class EventLog:
    """An island whose steps take 1 s and whose slots stall for 2 s. It starts at ``t`` on its own clock."""

    def __init__(self, island: int = 0, islands: int = 2, t: float = EPOCH, sync_every: int = 10) -> None:
        self.island, self.islands, self.t, self.sync_every = island, islands, t, sync_every
        self.step, self.incarnation = 0, ""
        self._lines: list[str] = []

    def event(self, event: str, after_s: float = 0.0, **fields: Any) -> Self:
        self.t += after_s
        head = {
            "t": self.t,
            "event": event,
            "island": self.island,
            "incarnation": self.incarnation,
            "step": self.step,
        }
        self._lines.append(json.dumps(head | fields) + "\n")
        return self

    def start(self, after_s: float = 0.0, **fields: Any) -> Self:
        self.step, self.incarnation = 0, f"20231114T221320-{int(self.t + after_s) % 10**6:06}"
        return self.event("start", after_s, num_islands=self.islands, **fields)

    def join(self, step: int = 0, after_s: float = 0.0) -> Self:
        self.step = step
        return self.event("join", after_s, slot=step // self.sync_every)

    def train(
        self, steps: int, participants: list[int] | None = None, method: str = "diloco", **fields: Any
    ) -> Self:
        for _ in range(steps):
            self.step += 1
            self.t += 1
            if syncs := self.step % self.sync_every == 0:
                self.slot(2.0, participants, method=method)
            inner = {"loss": loss_at(self.step), "tokens": TOKENS, "lr": 1 / 3000, "seconds": 1.0 + 2 * syncs}
            self.event("inner", **inner | fields)
        return self

    def slot(self, after_s: float, participants: list[int] | None = None, **fields: Any) -> Self:
        members, slot = participants or list(range(self.islands)), self.step // self.sync_every - 1
        usual = {
            "round": slot, "fragment": 0, "version": slot + 1, "method": "diloco", "participants": members,
            "weights": [1 / len(members)] * len(members), "tokens": TOKENS * self.sync_every * len(members),
            "bytes_sent": BYTES, "bytes_received": BYTES, "exchange_s": after_s, "stall_s": after_s,
            "committed": True, "digest": f"{slot:064}",
        }  # fmt: skip
        return self.event("round", after_s, **usual | fields)

    def write(self, run: Path) -> Path:
        """Append the new events to the island's file in a run folder, and return the file."""
        path = run / f"island-{self.island}" / "events.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.writelines(self._lines)
        self._lines.clear()
        return path
