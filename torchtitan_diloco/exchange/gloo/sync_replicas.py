"""Keep an island with another token out of the quorums of a `sync` run, which cannot leave out a replica."""

import re
from contextlib import suppress

from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.net.marks import replica_ages
from torchtitan_diloco.net.run_key import RunKey

READ_S = 10.0
_NAME = re.compile(r"island_(\d+):sync-(\w+):")


def replica_name(island: int, key: RunKey) -> str:
    """Return the id of an island's Manager, to which TorchFT appends a UUID."""
    return f"island_{island}:sync-{key.tag}"


def require_no_other_token(lighthouse: LighthouseConfig, key: RunKey) -> None:
    """Raise WrongToken if such a run is using the Lighthouse. Call before the island's first quorum request."""
    with suppress(Resumable):  # the proofs in the group keep it out then
        for replica, age_s in replica_ages(lighthouse.address, READ_S).items():
            name = _NAME.match(replica)
            if name and name[2] != key.tag and age_s < lighthouse.heartbeat_timeout_s:
                raise key.refusal(f"island {name[1]}")
