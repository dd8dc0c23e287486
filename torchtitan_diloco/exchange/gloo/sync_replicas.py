"""The replica ids of a `sync` run, which show its token's tag because TorchFT's Manager sends no proof."""

import re
from contextlib import suppress

from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.net.lighthouse_page import replica_ages
from torchtitan_diloco.net.tokens import RunKey

READ_REPLICAS_S = 10.0  # to read the Lighthouse's list of replicas
_SYNC_REPLICA = re.compile(r"island_(\d+):sync-(\w+):")


def sync_replica_name(island: int, key: RunKey) -> str:
    """Return the id of an island's Manager in a `sync` run, to which TorchFT appends a UUID."""
    return f"island_{island}:sync-{key.tag}"


def require_no_other_token(lighthouse: LighthouseConfig, key: RunKey) -> None:
    """Raise WrongToken if a `sync` run with another token is using the Lighthouse.

    Call before the island's first quorum request, because the quorums of such a run cannot leave out a replica.
    """
    with suppress(Resumable):  # the proofs in the group keep it out then
        for replica, age_s in replica_ages(lighthouse.address, READ_REPLICAS_S).items():
            name = _SYNC_REPLICA.match(replica)
            if name and name[2] != key.tag and age_s < lighthouse.heartbeat_timeout_s:
                raise key.refusal(f"island {name[1]}")
