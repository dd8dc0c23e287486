"""A TCP relay, or an HTTP CONNECT proxy, that fails at a chosen phase of its connections."""

import asyncio
import socket
import struct
import threading
from collections import Counter
from contextlib import suppress

from tests.helpers.timeouts import HANG_S

PHASES = ("connect", "handshake", "request", "response")
ACTIONS = ("stalls", "resets", "goes half open", "truncates")
CLIENT_FLIGHTS = 2  # of a TLS handshake


class Broken(Exception):
    """The proxy ends this connection."""


class FaultyProxy:
    """Passes connections on to ``target``, a port on loopback. With ``tunnels`` it expects a CONNECT request first.

    A half-open connection has lost its far end, and swallows what the client sends even after the fault has ended.
    """

    def __init__(self, target, tunnels):
        self.target, self._tunnels = target, tunnels
        self._faults, self._writers, self.hits = [], set(), Counter()
        self._loop = asyncio.new_event_loop()
        self._server = self._loop.run_until_complete(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.port = self._server.sockets[0].getsockname()[1]
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def close(self):
        async def cancel():
            self._server.close()
            while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(cancel(), self._loop).result(HANG_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def begin(self, phase, action):
        """Start a fault, and return the function that ends it. An early phase applies once clients have to reconnect."""
        self._faults.append((phase, action))
        if phase in PHASES[:2]:
            self._loop.call_soon_threadsafe(lambda: [reset(writer) for writer in list(self._writers)])
        return lambda: self._faults.remove((phase, action))

    async def _serve(self, reader, near):
        far = None
        self._writers.add(near)
        try:
            if self._tunnels:
                await reader.readuntil(b"\r\n\r\n")
            greeting = b"HTTP/1.1 200 Connection established\r\n\r\n" if self._tunnels else b""
            await self._pass("connect", greeting, near, near)
            answers, far = await asyncio.open_connection("127.0.0.1", self.target)
            flights = [0]
            pumps = [
                self._pump(reader, far, near, flights, "request"),
                self._pump(answers, near, near, flights, "response"),
            ]
            await asyncio.gather(*pumps)
        except TimeoutError:
            if far:
                far.close()
            await asyncio.sleep(HANG_S)
        except (Broken, OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            pass
        finally:
            self._writers.discard(near)
            for writer in filter(None, (near, far)):
                writer.close()

    async def _pump(self, reader, writer, near, flights, phase):
        while data := await reader.read(1 << 16):
            flights[0] += phase == "request"
            await self._pass("handshake" if flights[0] < CLIENT_FLIGHTS else phase, data, writer, near)
        if near in self._writers:
            raise Broken

    async def _pass(self, phase, data, writer, near):
        while action := next((action for at, action in list(self._faults) if at == phase), None):
            self.hits[phase, action] += 1
            if action == "stalls":
                await asyncio.sleep(0.05)
                continue
            if action == "goes half open":
                self._writers.discard(near)
                raise TimeoutError
            if action == "resets":
                reset(near)
            else:
                writer.write(data[: len(data) // 2])
            raise Broken
        writer.write(data)
        await writer.drain()


def reset(writer):
    with suppress(OSError):
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
    writer.transport.abort()
