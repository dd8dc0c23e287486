"""Tokens for tests. ``conftest`` keeps those of the account in a temporary folder."""

from pathlib import Path

from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.net.tokens import RunKey, TokenFile, token_path

KEY = RunKey.of(TransportConfig())
"""The key of a run that names no token."""


def as_owner() -> dict[str, str]:
    """Return the header that a server without named tokens requires."""
    return {"authorization": f"Bearer {TokenFile('').token}"}


def token_file(token: str) -> TokenFile:
    """Return a named token, as ``--token-file`` gives it."""
    path = Path(token_path(f"named-{token}"))
    path.touch(0o600)
    path.write_text(token)
    return TokenFile(str(path), "--token-file")
