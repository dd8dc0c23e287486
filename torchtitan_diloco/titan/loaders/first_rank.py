"""Let rank 0 look at the files of the corpora for the whole island, before there is a process group.

Every rank would otherwise call ``stat`` on every file, which makes millions of requests to one metadata server.
"""

import json
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from itertools import count

import torch.distributed as dist

from torchtitan_diloco.data.stamp import TRUST
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_turns = count()


@contextmanager
def rank_0_first(limit_s: float) -> Iterator[None]:
    """Run the body on rank 0, and then on the others, which take the stamps that rank 0 has compared with their files.

    All ranks must enter this equally often. A rank compares the files itself if it has another copy of them, or has waited
    for ``limit_s``. If rank 0 is verifying a corpus, it then waits for that corpus's lock, without a limit.
    """
    if (
        "TORCHELASTIC_RUN_ID" not in os.environ
    ):  # a command or a notebook, which may outlive a change of the files
        yield
        return
    if TRUST.compared is None:
        TRUST.compared = set()
    key = f"torchtitan_diloco/stamps/{os.environ.get('TORCHELASTIC_RESTART_COUNT')}/{next(_turns)}"
    if os.environ["RANK"] != "0":
        _through_store(partial(_take_marks, TRUST.compared, key, limit_s), limit_s)
        yield
        return
    try:
        yield
    finally:  # after an error, the others need not wait to meet it too
        marks = json.dumps(sorted(TRUST.compared))
        _through_store(lambda store: store.set(key, marks), limit_s)


def _through_store(exchange: Callable[[dist.Store], None], limit_s: float) -> None:
    """Call ``exchange`` with torchrun's store, if there is one and the island has several ranks."""
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True" or os.environ["WORLD_SIZE"] == "1":
        return
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    try:
        exchange(dist.TCPStore(address, port, timeout=timedelta(seconds=limit_s)))
    except dist.DistError as error:  # forming the process group reports a lost store
        logger.warning("each rank checks the corpora's files, because torchrun's store has failed: %s", error)


def _take_marks(marks: set[str], key: str, limit_s: float, store: dist.Store) -> None:
    until = time.monotonic() + limit_s
    while not store.check([key]):  # ``store.wait`` would hold up the signal handlers
        if time.monotonic() > until:
            return
        time.sleep(_POLL_S)
    marks.update(json.loads(store.get(key)))
