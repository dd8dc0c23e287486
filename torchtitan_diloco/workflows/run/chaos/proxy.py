"""TCP proxy between an island and the hub. SIGSTOP cuts the link, SIGUSR1 throttles it and SIGUSR2 ends throttling.

The kernel still accepts connections for a stopped process, so a cut resembles packet loss: neither side sees a reset.
"""

import argparse
import asyncio
import signal
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from torchtitan_diloco.util.network import write_port

PIECE = 16 << 10


class Proxy:
    """Forward connections to one target. ``slow`` is the total throttled rate per direction, in bytes per second."""

    def __init__(self, host: str, port: int, slow: float) -> None:
        self._target, self._slow = (host, port), slow
        self.is_slow = False
        self._free = {"up": 0.0, "down": 0.0}  # time at which each direction becomes idle

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection(*self._target)
        except OSError:
            writer.close()
            return
        both = (writer, upstream_writer)
        async with asyncio.TaskGroup() as pumps:
            pumps.create_task(self._pump(reader, upstream_writer, "up", both))
            pumps.create_task(self._pump(upstream_reader, writer, "down", both))
        for end in both:
            end.close()

    async def _pump(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        way: str,
        both: tuple[asyncio.StreamWriter, ...],
    ) -> None:
        """Forward one direction. EOF closes only this direction; a reset closes both."""
        try:
            while piece := await source.read(PIECE):
                await self._throttle(len(piece), way)
                sink.write(piece)
                await sink.drain()
            sink.write_eof()
        except OSError:
            for end in both:
                end.close()

    async def _throttle(self, nbytes: int, way: str) -> None:
        if not self.is_slow:
            return
        now = asyncio.get_running_loop().time()
        self._free[way] = max(now, self._free[way]) + nbytes / self._slow
        await asyncio.sleep(self._free[way] - now)


async def _run(options: argparse.Namespace) -> None:
    target = urlsplit(options.target)
    assert target.hostname and target.port
    wire = Proxy(target.hostname, target.port, options.slow_mbit * 1e6 / 8)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, setattr, wire, "is_slow", True)
    loop.add_signal_handler(signal.SIGUSR2, setattr, wire, "is_slow", False)
    host, _, port = options.bind.rpartition(":")
    server = await asyncio.start_server(wire.serve, host, int(port))
    write_port(options.port_file, server.sockets[0].getsockname()[1])
    await server.serve_forever()


def main(argv: Sequence[str]) -> int:
    """Run ``chaos wire``, an internal subcommand of ``chaos``."""
    parser = argparse.ArgumentParser("torchtitan-diloco chaos wire")
    parser.add_argument("--target", required=True)
    parser.add_argument("--bind", required=True)
    parser.add_argument("--port-file", type=Path, required=True)
    parser.add_argument("--slow-mbit", type=float, required=True)
    asyncio.run(_run(parser.parse_args(argv)))
    return 0
