"""The hub's routes by which an operator changes a live run: `rollback` to one of the hub's milestones, and `amend`."""

import asyncio
import logging

import msgspec
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.http.auth import OPERATORS, READERS
from torchtitan_diloco.hub.http.routes import MESSAGE_LIMIT, TICK_S, Service
from torchtitan_diloco.net.errors import RequestError, decoded
from torchtitan_diloco.net.http.body import body_of
from torchtitan_diloco.net.hub_commands import (
    AMENDMENTS_ROUTE,
    CANNOT_SKIP,
    ROLLBACK_ROUTE,
    AmendmentEntry,
    AmendmentListing,
    AmendRequest,
    RollbackHistory,
    RollbackRequest,
    RollbackTarget,
)
from torchtitan_diloco.outer.description import leases_of
from torchtitan_diloco.outer.history.in_effect import describe_request, new_request_id
from torchtitan_diloco.outer.history.rollback import is_discarded, rollbacks_of, rolled_back, unsupported
from torchtitan_diloco.outer.samples.leases import run_positions
from torchtitan_diloco.store.commit_marker import incomplete
from torchtitan_diloco.store.milestones import Milestone
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

REMEDY = "the hub has no usable milestone (milestones.interval); give the run folder of any site, which has its checkpoints"
"""What to do if the hub has nothing to roll back to."""
AMENDMENT_LIMIT = (
    1 << 20
)  # bytes; a stage may list thousands of sources, and a header of MESSAGE_LIMIT must hold it


class Rollbacks:
    """Serves one rollback at a time. ``is_relay`` means that the hub only relays a gossip run's messages."""

    def __init__(self, service: Service, is_relay: bool) -> None:
        self._hub = service.hub
        self._is_relay = is_relay
        self._lock = asyncio.Lock()
        service.add_route("GET", ROLLBACK_ROUTE, self._list, READERS)
        service.add_route("POST", ROLLBACK_ROUTE, self._roll_back, OPERATORS)

    async def _milestones(self) -> list[Milestone]:
        """List those of the surviving history. Raises RequestError."""
        if self._is_relay:
            raise RequestError("refused", unsupported("gossip"))
        found = await asyncio.to_thread(self._hub.run.store.milestones)
        state = self._hub.run.state
        return [m for m in found if state and m.outer and not is_discarded(m.outer, state.rollbacks, m.step)]

    async def _history(self, milestones: list[Milestone]) -> RollbackHistory:
        damage = await asyncio.to_thread(lambda: [_damage(m) for m in milestones])
        found = [
            (RollbackTarget.of(m.step, m.outer, "milestone of the hub", m.files, m.marks), why)
            for m, why in zip(milestones, damage, strict=True)
            if m.outer
        ]
        return RollbackHistory.of(found, self._hub.run.state.rollbacks if self._hub.run.state else (), REMEDY)

    async def _list(self, request: Request) -> Response:
        return JSONResponse(msgspec.to_builtins(await self._history(await self._milestones())))

    async def _roll_back(self, request: Request) -> Response:
        asked = decoded(await body_of(request, MESSAGE_LIMIT), RollbackRequest, "rollback")
        async with self._lock:
            milestones = await self._milestones()
            try:
                (await self._history(milestones)).require(asked.step)
                await self._return_to(next(m for m in milestones if m.step == asked.step), asked.skip_data)
            except UserError as error:  # it would otherwise stop the hub
                raise RequestError("gone", str(error)) from None
        return await self._list(request)

    async def _return_to(self, milestone: Milestone, skip_data: bool) -> None:
        """Raises UserError."""
        run = self._hub.run
        if skip_data and run.state is not None and not run_positions(run.state.describe()):
            raise UserError(CANNOT_SKIP)
        target = (await asyncio.to_thread(run.store.read_milestone, milestone)).state
        run.save(at_once=True)  # the state that the store sets aside
        await asyncio.to_thread(run.store.wait_for_save)
        while run.pause_merges():
            await asyncio.sleep(TICK_S / 25)
        assert run.spec is not None and run.state is not None
        if (state := run.spec.carry(target)) is None:
            raise UserError(
                f"--step {milestone.step}: the milestone {milestone.path} belongs to another model or method"
            )
        ends = [run_positions(run.state.describe())] if skip_data else []
        description = rolled_back(state.describe(), milestone.step, run.state.rollbacks, time.time(), ends)
        state.positions = description["positions"]
        state.rollbacks = rollbacks_of(description)
        state.leases = leases_of(description)
        self._hub.roll_back(state)
        logger.warning("an operator has rolled the run back to step %d", milestone.step)
        if why := await asyncio.to_thread(run.store.wait_for_save):
            raise UserError(f"the run is rolled back, but a restart of the hub may undo that: {why}")


def _damage(milestone: Milestone) -> str:
    """Describe a missing or truncated tensor file. Those on a worker's own disk cannot be seen from here."""
    if milestone.hub and milestone.hub["remote"]:
        return ""
    tensors = {name: entry for name, entry in milestone.files.items() if name.endswith(".safetensors")}
    return incomplete(milestone.path, tensors)


class Amendments:
    """Serves the requests and their list. ``is_relay`` means that the hub only relays a gossip run's messages."""

    def __init__(self, service: Service, is_relay: bool) -> None:
        self._hub = service.hub
        self._is_relay = is_relay
        service.add_route("GET", AMENDMENTS_ROUTE, self._list, READERS)
        service.add_route("POST", AMENDMENTS_ROUTE, self._request, OPERATORS)

    async def _list(self, request: Request) -> Response:
        run = self._hub.run
        listing = AmendmentListing(run.requests.listing(run.amendments), sorted(self._hub.membership.members))
        return JSONResponse(msgspec.to_builtins(listing))

    async def _request(self, request: Request) -> Response:
        changes = decoded(await body_of(request, AMENDMENT_LIMIT), AmendRequest, "amendment").changes
        if self._is_relay:
            raise RequestError(
                "malformed", 'no setting can be changed in a live run with semi_sync.method = "gossip"'
            )
        entry = self._hub.request_amendment(AmendmentEntry(new_request_id(), changes))
        logger.warning("an operator has requested %s", describe_request(changes))
        return JSONResponse(msgspec.to_builtins(entry))
