"""The route by which a server proves that it holds a client's token. ``net.hub_auth`` is the client's side."""

import math
from collections.abc import Callable, Mapping

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from torchtitan_diloco import __version__
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.hub_auth import CHALLENGE, PROOF
from torchtitan_diloco.net.hub_protocol import Problem
from torchtitan_diloco.net.protocol import PROTOCOL


def challenge_route(access: Access, headers: Callable[[], Mapping[str, str]] = dict) -> Route:
    """Build the route. ``headers`` returns those that the server adds to every response."""

    async def answer(request: Request) -> Response:
        response = _answer(access, request)
        response.headers.update(headers())
        return response

    return Route("/proof", answer)


def _answer(access: Access, request: Request) -> Response:
    headers = request.headers
    peer = request.client.host if request.client else ""
    try:
        proof = access.answer(headers.get(CHALLENGE, ""), headers.get(PROOF, ""), peer)
    except Busy as error:
        return _refusal(error, 429, {"retry-after": str(math.ceil(error.retry_s))})
    except RequestError as error:
        return _refusal(error, 403)
    return Response(headers={PROOF: proof})


def _refusal(error: RequestError, status: int, headers: dict[str, str] | None = None) -> Response:
    """Like ``http_body.problem``, whose module imports torch."""
    body = Problem(PROTOCOL, __version__, kind=error.kind, error=str(error))
    return JSONResponse(body.to_json(), status, headers)
