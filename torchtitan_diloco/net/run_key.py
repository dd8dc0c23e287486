"""The proofs by which the islands at a Lighthouse show that they hold the run's token, without revealing it."""

import hmac
import json
from dataclasses import dataclass, field
from typing import Self

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.errors import UserError, WrongToken
from torchtitan_diloco.net.account_tokens import how_to_copy
from torchtitan_diloco.net.tokens import TokenFile, proof_of
from torchtitan_diloco.outer.quorum import Member

_PEER = "a site of the run"


@dataclass(frozen=True, slots=True)
class RunKey:
    """The digest of the run's token, and the file that the run names for it, if any."""

    digest: bytes = field(repr=False)
    token_file: str = ""

    @classmethod
    def of(cls, transport: TransportConfig) -> Self:
        """Read the token. Raises WrongToken."""
        # A token for a hub belongs to one island, so its peers cannot check it.
        path = "" if transport.traits.uses_hub else transport.token_file
        try:
            return cls(TokenFile(path).key, path)
        except WrongToken:
            raise
        except UserError as error:
            raise WrongToken(f"{error}, or {how_to_copy(_PEER, path)}") from None

    def proof(self, purpose: str, *subject: str | int) -> str:
        """Return a proof that is of no use for any other purpose or subject."""
        return proof_of(self.digest, json.dumps([purpose, *subject]).encode())

    @property
    def tag(self) -> str:
        """A public name of the token. It tells runs apart, and proves nothing."""
        return self.proof("tag")[:16]

    def ticket(self, run_id: str, server: Member) -> str:
        """Return what admits a request to one incarnation's server. Whoever takes over its port later gains nothing by it."""
        return self.proof("ticket", run_id, server.island, server.incarnation)

    def answer(self, challenge: str, server: Member) -> str:
        """Return what shows a client that it has reached ``server``, and not a later user of its port."""
        return self.proof("answer", challenge, server.island, server.incarnation)

    def refusal(self, whose: str) -> WrongToken:
        """Build the error with which an island leaves, because ``whose`` token differs from its own."""
        return WrongToken(
            f"transport.token_file: {whose} at this Lighthouse has another token than this island. If that is your "
            f"run, {how_to_copy(_PEER, self.token_file)}. Otherwise, start a Lighthouse of your own"
        )


def matches(given: str | None, expected: str) -> bool:
    """Compare a proof from the network in constant time."""
    return hmac.compare_digest((given or "").encode(errors="replace"), expected.encode())
