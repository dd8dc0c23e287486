"""The messages and clients of the commands that address a hub without joining its run.

These are `rollback`, `amend URL` and `hub evict`, and the request for the run spec.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Literal

import httpx
import msgspec

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.http.client import EPOCH, ISLAND, RUN, HubAuth, as_header, make_client, route_to
from torchtitan_diloco.net.http.tls import client_context
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE, Release
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.net.tokens import TokenFile
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.history.amendments import (
    AMENDABLE,
    BATCH_SCALE,
    LR_SCALE,
    SOURCES,
    STAGES,
    TOKENS,
    WEIGHTS,
)
from torchtitan_diloco.outer.history.rollback import Rollback
from torchtitan_diloco.outer.history.token_marks import describe_marks
from torchtitan_diloco.store.commit_marker import Files
from torchtitan_diloco.store.milestones import tokens_in
from torchtitan_diloco.util.schema import Natural

ROLLBACK_ROUTE = "/rollback"
AMENDMENTS_ROUTE = "/amendments"
TERMS_ROUTE = "/terms"

TIMEOUT_S = 5.0  # of the request for the run spec
CANNOT_SKIP = (
    "--skip-data: the run has recorded no data positions, as before release 1.0 without [[data.sources]]; to skip the data "
    "anyway, roll back without this option while the islands train, because their loaders then keep their positions"
)
_SETTINGS_BY_KEY = [key for key in AMENDABLE if key not in (WEIGHTS, LR_SCALE, BATCH_SCALE, STAGES, SOURCES)]
AMEND_CHOICES = (
    f"you can change {', '.join(_SETTINGS_BY_KEY)}; --weights sets "
    "the weights of the data, --lr-scale scales the inner learning rate, and --stages sends the file's [[stages]]"
)


class RollbackRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    step: Natural
    skip_data: bool = False


class RollbackTarget(msgspec.Struct, frozen=True):
    """A step that the run can return to, with the run's merged tokens at that step.

    Attributes:
        kept_for: See `describe_marks`; "" unless it is a milestone with token marks.
    """

    step: int
    slot: int
    tokens: int
    kept_as: str
    kept_for: str = ""

    @classmethod
    def of(
        cls,
        step: int,
        state: Mapping[str, Any],
        kept_as: str,
        files: Files | None = None,
        marks: range = range(0),
    ) -> "RollbackTarget":
        kept_for = describe_marks(marks, agreed_in(state)) if marks else ""
        return cls(step, state["slot"], tokens_in(state, files or {}), kept_as, kept_for)


class RollbackHistory(msgspec.Struct, frozen=True):
    """A run's targets, oldest first, and its rollbacks so far.

    Attributes:
        remedy: What to do if there is no target.
        damaged: The checkpoints and milestones whose files are missing or truncated, each with the reason.
    """

    targets: list[RollbackTarget]
    rollbacks: tuple[Rollback, ...]
    remedy: str
    damaged: list[tuple[RollbackTarget, str]] = []

    def require(self, step: int) -> None:
        """Raise UserError unless the run can return to ``step``."""
        steps = sorted({target.step for target in self.targets})
        if step not in steps:
            choices = f"the run can return to steps {', '.join(map(str, steps))}" if steps else self.remedy
            damage = ", ".join(f"{one.kept_as} ({why})" for one, why in self.damaged if one.step == step)
            problem = f"damaged: {damage}" if damage else "there is no milestone or checkpoint of that step"
            raise UserError(f"--step {step}: {problem}; {choices}")

    @classmethod
    def of(
        cls, found: list[tuple[RollbackTarget, str]], rollbacks: tuple[Rollback, ...], remedy: str
    ) -> "RollbackHistory":
        """``found`` has each target with its damage, or with ""."""
        found = sorted(found, key=lambda pair: pair[0].step)
        usable = [target for target, why in found if not why]
        damaged = [(target, why) for target, why in found if why]
        return cls(usable, rollbacks, remedy, damaged)


class RemoteRollback(RemoteRun):
    """Rolls back through a hub. Methods raise UserError."""

    role = "operator"

    def history(self) -> RollbackHistory:
        return self._decode(self._send("GET", ROLLBACK_ROUTE))

    def roll_back(self, request: RollbackRequest) -> None:
        """Return once the hub has stored the rolled-back state, which takes as long as reading and writing it."""
        timeout = httpx.Timeout(None, connect=self._client.timeout.connect)
        self._decode(self._send("POST", ROLLBACK_ROUTE, json=msgspec.to_builtins(request), timeout=timeout))

    def _decode(self, response: httpx.Response) -> RollbackHistory:
        unknown = "cannot roll back; give the address of a hub, or upgrade that hub"
        return self._reply(
            response, RollbackHistory, unknown, "use --list to check whether the run was rolled back"
        )


class AmendRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Setting -> new value. The weights are a list in the order of the sources."""

    changes: dict[str, Any]


class AmendmentEntry(msgspec.Struct, frozen=True):
    """A request and its fate. An adopted one applies from ``slot`` on, and a dropped one has a ``reason``."""

    id: str
    changes: dict[str, Any]
    status: Literal["pending", "adopted", "dropped"] = "pending"
    slot: int | None = None
    reason: str = ""


class AmendmentListing(msgspec.Struct, frozen=True):
    """A run's amendments, oldest first, and the islands that take part in it now."""

    entries: list[AmendmentEntry]
    members: list[int]


def require_amendable_method(method: str, keys: Iterable[str], choices: str = AMEND_CHOICES) -> None:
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


def outlasts_the_end(changes: Mapping[str, Any]) -> bool:
    """Return whether a finished run takes a request. Its stages must be in place before the run is lengthened."""
    return changes.keys() - {SOURCES} == {STAGES}


def run_is_done(changes: Mapping[str, Any]) -> str:
    how = f"; to continue it, raise {TOKENS} in its file and start it again" if TOKENS in changes else ""
    return f"the run is done, so there is nothing left to change{how}"


class RemoteAmendments(RemoteRun):
    """Amends a run through its hub. Methods raise UserError."""

    role = "operator"

    def listing(self) -> AmendmentListing:
        return self._decode(self._send("GET", AMENDMENTS_ROUTE), AmendmentListing)

    def request(self, changes: dict[str, Any]) -> AmendmentEntry:
        """Return once the hub has stored the request."""
        response = self._send("POST", AMENDMENTS_ROUTE, json=msgspec.to_builtins(AmendRequest(changes)))
        return self._decode(response, AmendmentEntry)

    def _decode[T](self, response: httpx.Response, kind: type[T]) -> T:
        unknown = "takes no amendments; give the address of a hub, upgrade that hub, or run amend at a site"
        remedy = "use --list to check whether the hub has received the request"
        return self._reply(response, kind, unknown, remedy)


class RemoteEviction(RemoteRun):
    """Evicts islands through a hub."""

    role = "operator"

    def evict(self, island: int) -> None:
        """Raises UserError."""
        response = self._send("POST", f"/evict/{island}")
        if EPOCH not in response.headers:
            raise UserError(f"{self._url} is not a hub (HTTP {response.status_code}); give the hub's address")
        if not response.is_success:
            raise UserError(f"{response.json()['error']}; `status` lists the islands")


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
                response = client.get(url.rstrip("/") + TERMS_ROUTE, params=THIS_RELEASE.to_json())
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
