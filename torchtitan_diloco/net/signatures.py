"""Proofs of a run's token that a machine without the token can check, such as the Lighthouse's host.

The token determines an Ed25519 key. Its public half names the token, and does not reveal it.
"""

import base64
from functools import lru_cache

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from torchtitan_diloco.net.tokens import RunKey

REMEMBERED = 1 << 16
"""The number of verdicts that are kept, because every reading of a Lighthouse's page repeats all earlier marks."""


def public_key(key: RunKey) -> str:
    return _encode(_private_key(key).public_key().public_bytes_raw())


def sign(key: RunKey, text: str) -> str:
    return _encode(_private_key(key).sign(text.encode()))


@lru_cache(REMEMBERED)
def is_signed(public: str, text: str, signature: str) -> bool:
    """Return whether a holder of the token that ``public`` names has signed ``text``."""
    try:
        verifier = Ed25519PublicKey.from_public_bytes(base64.urlsafe_b64decode(public))
        verifier.verify(base64.urlsafe_b64decode(signature), text.encode())
    except (InvalidSignature, ValueError):
        return False
    return True


def _private_key(key: RunKey) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(key.proof("signing key")))


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode()
