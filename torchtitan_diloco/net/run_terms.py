"""Ask a hub for the run's settings, without joining the run."""

from typing import Any

import httpx

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.http.client import EPOCH, ISLAND, RUN, as_header, make_client, route_to
from torchtitan_diloco.net.http.hub_auth import HubAuth
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE, Release
from torchtitan_diloco.net.tokens import TokenFile

ROUTE = "/terms"
TIMEOUT_S = 5.0


def fetch_terms(config: RunConfig) -> dict[str, Any]:
    """Return the run's ``terms``, ``state`` and pending ``requests``; nothing before the run has begun.

    Raises:
        ConnectionError: No address leads to a hub.
        OtherRelease: The hub has another protocol number.
        UserError: The hub refuses the island, or the token, the CA file or the proxy cannot be used.
    """
    transport = config.transport
    headers = {RUN: as_header(config.job.name), ISLAND: str(config.island.id)}
    auth = HubAuth(TokenFile(transport.token_file), transport.urls)
    trusted = client_context(transport.ca_file)
    problems = []
    with make_client(transport.urls, headers, trusted, 1, httpx.Timeout(TIMEOUT_S), auth=auth) as client:
        for url in transport.urls:
            try:
                response = client.get(url.rstrip("/") + ROUTE, params=THIS_RELEASE.to_json())
                if EPOCH in response.headers and response.status_code in (200, 403, 404, 409):
                    return _terms_in(response, url, config.island.id)
                problems.append(f"{route_to(url)} answers {response.status_code}")
            except (httpx.HTTPError, httpx.InvalidURL, ValueError, KeyError, TypeError) as error:
                problems.append(f"{route_to(url)}: {str(error) or type(error).__name__}")
    raise ConnectionError(", and ".join(problems))


def _terms_in(response: httpx.Response, url: str, island: int) -> dict[str, Any]:
    reply = dict(response.json())
    if error := Release.from_json(reply).mismatch(here=f"island {island}", there=f"the hub at {url}"):
        raise error
    if not response.is_success:
        raise UserError(f"{url} refuses island {island}: {reply['error']}")
    return reply if "terms" in reply else {}
