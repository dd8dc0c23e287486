"""Keep the islands of different releases apart at a Lighthouse, without stopping those that train.

Each quorum request carries an ``Introduction`` in its ``address``. Islands read the rest only if the protocol is theirs.
"""

from typing import Any

import msgspec

from torchtitan_diloco import __version__
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.net.protocol import UNNUMBERED, other_release


class Introduction(msgspec.Struct, frozen=True):
    """What an island of any release can read about another. These fields must never change.

    Attributes:
        phase: See ``membership.Peer``.
        peer: The island's ``membership.Peer``, in the form of its protocol.
        proof: Shows that the author of ``peer`` holds the run's token.
    """

    island: int
    run_id: str
    phase: str
    protocol: int = UNNUMBERED
    version: str = ""
    peer: msgspec.Raw = msgspec.Raw()
    proof: str = ""

    def mismatch(self, island: int) -> OtherRelease:
        """Build the error with which ``island`` leaves because of this one."""
        return other_release(
            self.protocol, self.version, here=f"island {island}", there=f"island {self.island}"
        )


def introduction_of(participant: Any) -> Introduction | None:
    """Read a participant of a quorum. Return None if it is no island of a method that uses ``Membership``."""
    if not participant.data:
        return None
    try:
        if participant.address:
            return msgspec.json.decode(participant.address, type=Introduction)
        return msgspec.convert(participant.data, Introduction)
    except msgspec.DecodeError:  # anybody can ask for a quorum
        return None


def notice(me: dict[str, Any], *, is_training: bool) -> dict[str, Any]:
    """Return the request's ``data``, which is all that a release without a protocol number reads.

    Such an island waits for a route to one that trains, and prints its URL meanwhile. So it starts no second model, and
    its job is requeued. Any other island appears as one of another run, which it only logs.

    Args:
        me: The fields of the island's ``membership.Peer``.
    """
    advice = f"a site with torchtitan-diloco {__version__}; upgrade this island from 0.9.0 or older"
    names = ("island", "incarnation", "started", "phase", "renewals", "slot", "tokens_total")
    run_id = me["run_id"] if is_training else f"{me['run_id']} at {advice}"
    return {name: me[name] for name in names} | {"run_id": run_id, "url": advice, "store": ""}
