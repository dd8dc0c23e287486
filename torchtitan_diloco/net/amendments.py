"""The messages of `torchtitan-diloco amend URL`, and its client."""

from collections.abc import Iterable, Mapping
from typing import Any, Literal, TypeVar

import httpx
import msgspec

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.outer.history.amendments import AMENDABLE, LR_SCALE, TOKENS, WEIGHTS

T = TypeVar("T")

ROUTE = "/amendments"
CHOICES = (
    f"you can change {', '.join(key for key in AMENDABLE if key not in (WEIGHTS, LR_SCALE))}; --weights sets the "
    "weights of the data, and --lr-scale scales the inner learning rate"
)


class AmendRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Setting -> new value. The weights are a list in the order of the sources."""

    changes: dict[str, Any]


class Entry(msgspec.Struct, frozen=True):
    """A request and its fate. An adopted one applies from ``slot`` on, and a dropped one has a ``reason``."""

    id: str
    changes: dict[str, Any]
    status: Literal["pending", "adopted", "dropped"] = "pending"
    slot: int | None = None
    reason: str = ""


class Listing(msgspec.Struct, frozen=True):
    """A run's amendments, oldest first, and the islands that take part in it now."""

    entries: list[Entry]
    members: list[int]


def require_method(method: str, keys: Iterable[str], choices: str = CHOICES) -> None:
    """Raise UserError if a setting cannot be amended in a run with this method."""
    traits = method_traits(method)
    for key in keys:
        if traits.gossip:
            raise UserError(f'{key} cannot be changed in a live run with semi_sync.method = "{method}"')
        if key not in AMENDABLE:
            raise UserError(f"{key} cannot be changed in a live run; {choices}")
        if not traits.has_slots or (traits.plain_average and key.startswith("semi_sync.outer.")):
            why = "has no outer optimizer" if traits.plain_average else "has no slots at which to apply it"
            raise UserError(f'{key} cannot be changed in this run: semi_sync.method = "{method}" {why}')


def run_is_done(changes: Mapping[str, Any]) -> str:
    how = f"; to continue it, raise {TOKENS} in its file and start it again" if TOKENS in changes else ""
    return f"the run is done, so there is nothing left to change{how}"


class RemoteAmendments(RemoteRun):
    """Amends a run through its hub. Methods raise UserError."""

    role = "operator"

    def listing(self) -> Listing:
        return self._decode(self._send("GET", ROUTE), Listing)

    def request(self, changes: dict[str, Any]) -> Entry:
        """Return once the hub has stored the request."""
        return self._decode(self._send("POST", ROUTE, json=msgspec.to_builtins(AmendRequest(changes))), Entry)

    def _decode(self, response: httpx.Response, kind: type[T]) -> T:
        unknown = "takes no amendments; give the address of a hub, upgrade that hub, or run amend at a site"
        return self._reply(
            response, kind, unknown, "use --list to check whether the hub has received the request"
        )
