"""Measure the time from a joining island's first request to its admission by a hub on loopback.

    python -m benchmarks.hub_heal --mb 100        # 20 seconds

No island trains during the measurement. ``benchmarks/heal.py`` measures joining during a run.
"""

import argparse
import shlex
import sys
import time
from collections.abc import Sequence

from benchmarks.harness.hub_islands import RUN, HubIsland, together
from benchmarks.paired import machine, require_counts
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.hub.server import HubServer


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--mb", type=int, default=100, help="size of the state: anchor and momentum, in MB")
    parser.add_argument("--times", type=int, default=3)
    options = parser.parse_args(argv)
    require_counts(parser, options, "mb", "times")
    print(f"command: {shlex.join(['python', '-m', 'benchmarks.hub_heal', *argv])}")
    print(f"machine: {machine()}")
    sizes = (options.mb * 1_000_000 // 8,)
    server = HubServer("127.0.0.1", 0, RUN, Timeouts(lease_s=60.0))
    thread = server.in_thread()
    transport = TransportConfig(kind="hub", urls=[server.url], streams=4)
    founders = [HubIsland(i, [], 2, sizes, transport_config=transport) for i in range(2)]
    together([lambda island=island: (island.join(), island.run(1)) for island in founders])  # type: ignore[misc]
    for number in range(options.times):
        joiner = HubIsland(2 + number, [], 2, sizes, transport_config=transport)
        began = time.monotonic()
        (heal,) = joiner.join().heals
        seconds = time.monotonic() - began
        print(
            f"{heal.bytes / 1e6:.0f} MB: admitted after {seconds:.2f} s, {heal.seconds:.2f} s of them for the state"
        )
        joiner.transport.leave("done")
    for island in founders:
        island.transport.leave("done")
    server.stop()
    thread.join(10)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
