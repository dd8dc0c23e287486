"""Send a token to a hub only after the hub has proven that it holds that token too."""

import secrets
from collections.abc import Generator, Sequence
from functools import cache
from typing import Any

import httpx

from torchtitan_diloco.net.account_tokens import how_to_copy
from torchtitan_diloco.net.run_key import matches
from torchtitan_diloco.net.tokens import TokenFile, digest, proof_of
from torchtitan_diloco.store.folder import island_name

ROUTE = "/proof"
CHALLENGE = "x-diloco-challenge"
PROOF = "x-diloco-proof"


def client_proof(key: bytes, challenge: str) -> str:
    return proof_of(key, f"client {challenge}".encode())


def server_proof(key: bytes, challenge: str) -> str:
    return proof_of(key, f"server {challenge}".encode())


def token_remedy(token_file: str, island: int) -> str:
    """Say what to do about a token that the hub refuses. ``token_file`` is the island's transport.token_file."""
    issued = f"give transport.token_file with the token that hub.tokens has for {island_name(island)}"
    if token_file:
        return issued
    copy = how_to_copy("the hub's machine")
    return f"if this is your hub, {copy}, or {issued}"


class HubAuth(httpx.Auth):
    """Adds the token to the requests of any number of clients and threads.

    Each of the hub's ``urls`` must answer a challenge first, and again after a failed request, because another program
    may have its port by then. A refused challenge stands in for the request's response. Other addresses are workers that
    the hub has named. A token that was issued for a hub with HTTPS needs no challenge, since the certificate is the proof.
    """

    def __init__(self, token_file: TokenFile, urls: Sequence[str]) -> None:
        self._token_file = token_file
        self._urls = [url.rstrip("/") for url in urls]
        self._proven: dict[str, str] = {}  # address -> token

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        token = self._token_file.token
        url = self._hub_of(request.url)
        if url and self._proven.get(url) != token:
            challenge = secrets.token_hex(16)
            response = yield _challenge(request, url, challenge, digest(token))
            if not response.is_success:
                return
            if not matches(response.headers.get(PROOF), server_proof(digest(token), challenge)):
                raise httpx.ProtocolError("the server does not hold the token, so it is not this run's hub")
            self._proven[url] = token
        request.headers["authorization"] = f"Bearer {token}"
        is_accepted = False
        try:
            response = yield request
            is_accepted = response.status_code not in (401, 403, 429)
        finally:
            if not is_accepted:
                self._proven.pop(url, None)

    def _hub_of(self, target: httpx.URL) -> str:
        """Return the address that must prove itself for a request, or ""."""
        if target.scheme == "https" and self._token_file.is_named:
            return ""
        return next((url for url in self._urls if str(target).startswith(_normalized(url))), "")


@cache
def _normalized(url: str) -> str:
    """Return how httpx spells the beginning of each request to ``url``."""
    try:
        return str(httpx.URL(f"{url}/"))
    except httpx.InvalidURL:  # no request can have it
        return url


def _challenge(request: httpx.Request, url: str, challenge: str, key: bytes) -> httpx.Request:
    """The client proves itself first, so that a stranger gets nothing against which to guess a token."""
    extensions: dict[str, Any] = {
        name: request.extensions[name] for name in ("timeout", "trace") if name in request.extensions
    }
    headers = {CHALLENGE: challenge, PROOF: client_proof(key, challenge)}
    return httpx.Request("GET", url + ROUTE, headers=headers, extensions=extensions)
