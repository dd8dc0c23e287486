"""A toy gossip island as a process: ``NUMBER KIND ADDRESS RESULT_FILE``. Island 0's Mix2 of round 1 is cut half-way."""

import json
import sys
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode, urlsplit

from tests.helpers.access import as_owner
from tests.helpers.gossip import H, Island, config_of
from torchtitan_diloco.config.schema.diloco import IslandConfig, LighthouseConfig, TransportConfig
from torchtitan_diloco.exchange.gloo.control_plane import TICKET
from torchtitan_diloco.exchange.gossip.remote import open_mailbox
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.http.client import INCARNATION, ISLAND, RUN
from torchtitan_diloco.semi_sync.methods.gossip.state import MIX2, turn_of


def cut_connections(mailbox, url: str) -> None:
    """Close the connection in the middle of the second block's message, at every attempt."""
    request = mailbox._request

    def cutting(island, method, path, **arguments):
        if method != "PUT" or f"/{turn_of(1, MIX2)}/part:head" not in arguments["params"]["key"]:
            return request(island, method, path, **arguments)
        body = arguments["content"]
        headers = arguments["headers"] | {
            RUN: "run",
            ISLAND: "0",
            INCARNATION: "a",
            "content-length": len(body),
        }
        if url:
            headers |= as_owner()
        else:
            headers[TICKET] = mailbox._members.ticket_for(mailbox._peers[island].member)
        with closing(HTTPConnection(urlsplit(url or mailbox._peers[island].url).netloc)) as connection:
            connection.request(
                method, f"{path}?{urlencode(arguments['params'])}", body[: len(body) // 2], headers
            )
        raise Unreachable("the connection was cut")

    mailbox._request = cutting


def main(number: str, kind: str, address: str, result: str) -> None:
    lighthouse = LighthouseConfig(address=address, heartbeat_timeout_s=60)
    connect = partial(open_mailbox, IslandConfig(), lighthouse, TransportConfig(kind=kind, urls=[address]))
    island = Island(int(number), config_of(2), connect, 4 * H, size=1 << 17)
    if island.number == 0:
        island.hooks[1] = lambda: cut_connections(
            island.method.gateway.mailbox, address if kind == "hub" else ""
        )
    island.run()
    Path(result).write_text(json.dumps(island.events("round")))


if __name__ == "__main__":
    main(*sys.argv[1:])
