"""Write an island's quorum request, and read those of the others.

Each request carries an ``Introduction`` in its ``address``, and islands read the rest only if the protocol is theirs. That
keeps the islands of different releases apart, without stopping those that train.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from torchtitan_diloco import __version__
from torchtitan_diloco.errors import OtherRelease
from torchtitan_diloco.exchange.gloo.peers import Peer
from torchtitan_diloco.net.protocol import PROTOCOL, UNNUMBERED, other_release
from torchtitan_diloco.net.tokens import RunKey, is_same_proof

if TYPE_CHECKING:
    from torchft.coordination import Quorum, QuorumMember


class Introduction(msgspec.Struct, frozen=True):
    """What an island of any release can read about another. These fields must never change.

    Attributes:
        phase: See ``Peer``.
        peer: The island's ``Peer``, in the form of its protocol.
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


@dataclass(frozen=True, slots=True)
class Participants:
    """The islands in a quorum, of whichever run.

    Attributes:
        proven: Those that hold the reader's token, by replica id.
        unproven: Those that have not proven that.
        other_releases: Those with another protocol number.
    """

    proven: dict[str, Peer] = field(default_factory=dict)
    unproven: list[Peer] = field(default_factory=list)
    other_releases: list[Introduction] = field(default_factory=list)


def participants_of(quorum: "Quorum", key: RunKey) -> Participants:
    found = Participants()
    for participant in quorum.participants:
        if (introduction := _introduction_of(participant)) is None:
            continue
        if introduction.protocol != PROTOCOL:
            found.other_releases.append(introduction)
            continue
        try:
            peer = msgspec.json.decode(introduction.peer, type=Peer)
        except msgspec.DecodeError:  # anybody can ask for a quorum
            continue
        if _is_proven(introduction, key):
            found.proven[participant.replica_id] = peer
        else:
            found.unproven.append(peer)
    return found


def _introduction_of(participant: "QuorumMember") -> Introduction | None:
    """Read a participant of a quorum. Return None if it is no island of a method that uses ``Membership``."""
    if not participant.data:
        return None
    try:
        if participant.address:
            return msgspec.json.decode(participant.address, type=Introduction)
        return msgspec.convert(participant.data, Introduction)
    except msgspec.DecodeError:  # anybody can ask for a quorum
        return None


def _proof_of(peer: msgspec.Raw, key: RunKey) -> str:
    return key.proof("peer", bytes(peer).decode(errors="replace"))


def _is_proven(introduction: Introduction, key: RunKey) -> bool:
    return is_same_proof(introduction.proof, _proof_of(introduction.peer, key))


def request_of(me: Peer, key: RunKey) -> dict[str, Any]:
    """Return the arguments of a quorum request that describe ``me``."""
    peer = msgspec.Raw(msgspec.json.encode(me))
    introduction = Introduction(
        me.island, me.run_id, me.phase, PROTOCOL, __version__, peer, _proof_of(peer, key)
    )
    # Readers tell an island from a Manager of a `sync` run by its ``data``, which must not be empty.
    return {"address": msgspec.json.encode(introduction).decode(), "data": {"island": me.island}}
