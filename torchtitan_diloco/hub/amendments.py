"""The hub's routes for `torchtitan-diloco amend`."""

import logging

import msgspec
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from torchtitan_diloco.hub.http.auth import OPERATORS, READERS
from torchtitan_diloco.hub.http.routes import Service
from torchtitan_diloco.net.amendments import ROUTE, AmendRequest, Entry, Listing
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.body import body_of
from torchtitan_diloco.net.validation import decoded
from torchtitan_diloco.outer.history.amendment_requests import describe, new_request_id

logger = logging.getLogger(__name__)

REQUEST_LIMIT = 64 << 10  # bytes


class Amendments:
    """Serves the requests and their list. ``is_relay`` means that the hub only relays a gossip run's messages."""

    def __init__(self, service: Service, is_relay: bool) -> None:
        self._hub, self._is_relay = service.hub, is_relay
        service.add_route("GET", ROUTE, self._list, READERS)
        service.add_route("POST", ROUTE, self._request, OPERATORS)

    async def _list(self, request: Request) -> Response:
        run = self._hub.run
        listing = Listing(run.requests.listing(run.amendments), sorted(self._hub.membership.members))
        return JSONResponse(msgspec.to_builtins(listing))

    async def _request(self, request: Request) -> Response:
        changes = decoded(await body_of(request, REQUEST_LIMIT), AmendRequest, "amendment").changes
        if self._is_relay:
            raise RequestError(
                "malformed", 'no setting can be changed in a live run with semi_sync.method = "gossip"'
            )
        entry = self._hub.request_amendment(Entry(new_request_id(), changes))
        logger.warning("an operator has requested %s", describe(changes))
        return JSONResponse(msgspec.to_builtins(entry))
