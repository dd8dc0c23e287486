"""An island of `gossip_utilization` whose messages fail at random.

    python -m benchmarks.failing_island SHARE SEED ARGUMENTS_OF_THE_TRAINER

A failing message crosses the link with a wrong checksum, so its receiver refuses it after the last byte. That is the most
costly moment for a transfer to fail. The island's log has one line for each attempt.
"""

import random
import sys
from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import httpx

from torchtitan_diloco import train
from torchtitan_diloco.exchange.gossip.remote import DirectMailbox
from torchtitan_diloco.net.http.client import CHECKSUM

FAILED = "this transfer fails"
INTACT = "this transfer is intact"


def main(argv: Sequence[str]) -> None:
    share, seed, *arguments = argv
    chance = random.Random(seed)
    request = DirectMailbox._request

    def unreliable(
        mailbox: DirectMailbox, island: int, method: str, path: str, **options: Any
    ) -> httpx.Response:
        if method == "PUT":
            fails = chance.random() < float(share)
            print(FAILED if fails else INTACT, flush=True)
            if fails:
                options["headers"] = {CHECKSUM: "wrong"}
        return request(mailbox, island, method, path, **options)

    with patch.object(DirectMailbox, "_request", unreliable):
        train.main(arguments)


if __name__ == "__main__":
    main(sys.argv[1:])
