"""The route by which a server proves that it holds a client's token. ``net.http.hub_auth`` is the client's side."""

from collections.abc import Callable, Mapping

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.http.hub_auth import CHALLENGE, PROOF
from torchtitan_diloco.net.http.server import peer_of, rejection


def challenge_route(access: Access, headers: Callable[[], Mapping[str, str]] = dict) -> Route:
    """Build the route. ``headers`` returns those that the server adds to every response."""

    async def answer(request: Request) -> Response:
        challenge = request.headers.get(CHALLENGE, "")
        try:
            proof = access.answer(challenge, request.headers.get(PROOF, ""), peer_of(request))
            response = Response(headers={PROOF: proof})
        except RequestError as error:
            response = rejection(error, 429 if isinstance(error, Busy) else 403)
        response.headers.update(headers())
        return response

    return Route("/proof", answer)
