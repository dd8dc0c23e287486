"""Read-only monitoring routes, served by the hub and by `status --serve`. Does not import torch."""

import asyncio
import base64
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.http.auth import READERS, Access
from torchtitan_diloco.net.errors import Busy, RequestError
from torchtitan_diloco.net.http.server import peer_of
from torchtitan_diloco.observe.summary.model import Run
from torchtitan_diloco.observe.views.dashboard import dashboard
from torchtitan_diloco.observe.views.page import render_page
from torchtitan_diloco.observe.views.status import METRICS_CONTENT_TYPE, metrics_of

HEADERS = {"cache-control": "no-store", "x-content-type-options": "nosniff"}
CHALLENGE = {"www-authenticate": 'Basic realm="Enter the reader token as the password"'}


def dashboard_routes(
    read: Callable[[], Awaitable[Run]], access: Access, refresh_s: float = 5.0
) -> list[Route]:
    """Build the routes. ``read`` may raise UserError.

    Responses are built one at a time and in a thread, so that viewers cannot hold up the hub's event loop.
    """
    building = asyncio.Lock()

    async def respond(build: Callable[[Run], str | bytes], media_type: str, request: Request) -> Response:
        try:
            access.check(READERS, None, _authorization(request), peer_of(request))
            async with building:
                body = await asyncio.to_thread(build, await read())
        except Busy as error:
            return PlainTextResponse(str(error), 429, {"retry-after": str(math.ceil(error.retry_s))})
        except RequestError as error:
            return PlainTextResponse(f"{error}; log in with the reader token as the password", 401, CHALLENGE)
        except UserError as error:
            return PlainTextResponse(str(error), 503, HEADERS)
        return Response(body, headers=HEADERS, media_type=media_type)

    return [
        Route("/", partial(respond, lambda run: render_page(dashboard(run), refresh_s), "text/html")),
        Route(
            "/dashboard.json",
            partial(respond, lambda run: msgspec.json.encode(dashboard(run)), "application/json"),
        ),
        Route("/reports", partial(respond, msgspec.json.encode, "application/json")),
        Route("/metrics", partial(respond, metrics_of, METRICS_CONTENT_TYPE)),
    ]


def _authorization(request: Request) -> str:
    """Treat a browser's password as a token. Browsers resend it unasked, so routes that write must not accept it."""
    header = request.headers.get("authorization", "")
    scheme, _, credentials = header.partition(" ")
    if scheme.lower() == "basic":
        with suppress(ValueError):
            return f"Bearer {base64.b64decode(credentials).decode().partition(':')[2]}"
    return header
