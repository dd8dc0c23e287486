"""An island process in a network namespace that reads the interface counters before and after every slot.

Run as: python -m tests.helpers.counted_island ISLAND LIGHTHOUSE FOLDER SIZE SLOTS WIRE...

The model is one parameter of SIZE values, perturbed at random in each step. Each codec (WIRE) gets a separate run of
SLOTS slots. FOLDER/counted-<wire>-<island>.json holds one dict per slot: the ``round`` event's figures, the bytes that
the interface ``sent`` and ``received``, and the control ``messages`` in both directions.
"""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from tests.helpers.methods import method_of
from torchtitan_diloco.config.schema.diloco import (
    CodecConfig,
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.observe.reading import EventTail

DEVICE = "wan0"


def counters() -> tuple[int, int]:
    """Return the interface's (sent, received) bytes. Avoids /sys, which shows the namespace that mounted it."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, figures = line.partition(":")
        if name.strip() == DEVICE:
            words = figures.split()
            return int(words[8]), int(words[0])
    raise RuntimeError(f"there is no {DEVICE}")


class CountedTransport(GlooTransport):
    """Counts the control messages of both directions."""

    messages = 0

    def join(self, *arguments: Any) -> Any:
        joined = super().join(*arguments)
        outbox, server = self._slots._outbox, self._states.server
        send, deliver = outbox.send, server._deliver

        def sending(*words: Any) -> None:
            self.messages += 1
            send(*words)

        def delivered(*words: Any) -> None:
            self.messages += 1
            deliver(*words)

        outbox.send = sending
        server._deliver = delivered
        return joined


def run(island: int, lighthouse: str, folder: Path, size: int, slots: int, wire: str) -> list[dict[str, Any]]:
    """One run with this codec."""
    model = nn.Module()
    model.register_parameter("w", nn.Parameter(torch.zeros(size)))
    config = SemiSyncConfig(sync_every=1, num_islands=2, codec=CodecConfig(wire=wire))
    make = partial(
        CountedTransport,
        IslandConfig(id=island),
        LighthouseConfig(address=lighthouse, patience_s=60.0),
        TransportConfig(exchange_timeout_s=60.0),
    )
    method = method_of(
        model,
        config,
        folder / wire,
        make,
        island=island,
        steps=slots,
        incarnation=f"start-{wire}",
        run_id=wire,
    )
    assert method.join(0) == 0
    transport = method.loop.session.transport
    assert isinstance(transport, CountedTransport)
    generator = torch.Generator().manual_seed(island)
    measured = []
    for step in range(1, slots + 1):
        with torch.no_grad():
            model.w.add_(torch.randn(size, generator=generator), alpha=0.01)
        before, messages = counters(), transport.messages
        assert method.after_inner_step(step, 10) == step
        after = counters()
        measured.append(
            {
                "sent": after[0] - before[0],
                "received": after[1] - before[1],
                "messages": transport.messages - messages,
            }
        )
    method.leave("drain")
    events = EventTail(folder / wire / f"island-{island}" / "events.jsonl").read()
    rounds = [event for event in events if event["event"] == "round"]
    return [{**event, **counted} for event, counted in zip(rounds, measured, strict=True)]


def main() -> None:
    island, lighthouse, folder, size, slots = sys.argv[1:6]
    for wire in sys.argv[6:]:
        measured = run(int(island), lighthouse, Path(folder), int(size), int(slots), wire)
        Path(folder, f"counted-{wire}-{island}.json").write_text(json.dumps(measured))


if __name__ == "__main__":
    main()
