"""No message changes a run without a proof of its token.

The routes and the kinds of spool files are read from the servers, so a new one is tested without an edit here. A new
server or kind of mark fails the first two tests until it is covered. All servers are the test's own, on loopback.
"""

import ast
import asyncio
import re
from concurrent.futures import Future
from datetime import timedelta
from pathlib import Path
from typing import get_args
from unittest import mock

import httpx
import pytest
from msgspec.structs import replace

import torchtitan_diloco
from harness.threaded_run import serving
from tests.helpers.access import KEY
from tests.helpers.marks import NAME, believed, signed, unsigned
from tests.helpers.optional_torchft import require_torchft
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.exchange.gloo.control_plane import TICKET, ControlServer
from torchtitan_diloco.exchange.gloo.introduction import request_of
from torchtitan_diloco.exchange.gloo.membership import Membership
from torchtitan_diloco.exchange.gloo.peers import Peer
from torchtitan_diloco.exchange.gossip.remote import _app_of
from torchtitan_diloco.exchange.hub_client.http import HubLink
from torchtitan_diloco.exchange.hub_client.spool import SpoolLink
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.http.routes import Service
from torchtitan_diloco.hub.reports import Reports
from torchtitan_diloco.hub.spool import SpoolReader
from torchtitan_diloco.hub.workers.service import WorkerService
from torchtitan_diloco.net import mark_ids
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import Kind, RequestError
from torchtitan_diloco.net.http.client import EPOCH, INCARNATION, ISLAND, RUN
from torchtitan_diloco.net.hub_protocol import HubNote, Problem
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.net.lighthouse_page import replica_ids
from torchtitan_diloco.net.mark_keeper import MarkKeeper
from torchtitan_diloco.net.marks import Mark
from torchtitan_diloco.net.rate_limit import TokenBucket
from torchtitan_diloco.net.reports import report_folder
from torchtitan_diloco.net.signatures import public_key, sign
from torchtitan_diloco.net.spool_files import NOTE, Outbox, folders, reply_key
from torchtitan_diloco.net.tokens import RunKey, account_digests, digest
from torchtitan_diloco.outer.quorum import Member

PACKAGE = Path(torchtitan_diloco.__file__).parent
ME = Member(0, "a")
OTHER_TOKEN = "b" * 32
OTHER = RunKey(digest(OTHER_TOKEN))


def files_that_call(name):
    def has_call(file):
        text = file.read_text()
        calls = (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call))
        return any(ast.unparse(call.func).endswith(name) for call in calls)

    files = (file for file in PACKAGE.rglob("*.py") if f"{name}(" in file.read_text())
    return {str(file.relative_to(PACKAGE)) for file in files if has_call(file)}


def test_every_server_and_every_reader_of_a_spool_is_covered():
    without_a_run = {"cli/status.py", "hub/speed.py"}  # a dashboard, and a test of the network
    servers = {
        "hub/http/routes.py",
        "hub/workers/service.py",
        "exchange/gloo/control_plane.py",
        "exchange/gossip/remote.py",
    }
    assert files_that_call("Starlette") - without_a_run == servers
    readers = {
        str(file.relative_to(PACKAGE)) for file in PACKAGE.rglob("*.py") if "nbox.scan" in file.read_text()
    }
    assert readers == {"hub/spool.py", "hub/reports.py", "exchange/hub_client/spool.py"}


def test_every_reader_of_a_lighthouse_is_covered():
    # `sync` uses its quorums only to form a gloo group, whose members prove the token (tests/unit/net/test_tokens.py).
    assert files_that_call(".quorum") == {"exchange/gloo/membership.py"}
    assert files_that_call("replica_ids") == {
        "net/mark_ids.py",
        "net/mark_status.py",
        "exchange/gloo/marker.py",
    }
    assert files_that_call("replica_ages") == {
        "net/lighthouse_page.py",
        "exchange/gloo/sync_replicas.py",
        "cli/lighthouse_status.py",
    }
    assert files_that_call("spelled_in") == {"net/mark_ids.py", "net/mark_keeper.py"}


# ---- HTTP ----------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["hub", "worker", "island", "gossip island"])
def app(request, tmp_path):
    if request.param == "hub":
        with serving(None, access=Access(account_digests()), relay=Inbox()) as hub:
            yield hub.service.app
    elif request.param == "worker":
        yield WorkerService("run", tmp_path, "c" * 32, Access(account_digests())).app
    elif request.param == "island":
        server = ControlServer("127.0.0.1", 0, KEY.ticket("run", ME), {}, print, lambda _: Future())
        yield server._server.config.app
        server.close()
    else:
        yield _app_of(Inbox(), KEY, "run", ME)


@pytest.mark.parametrize(
    "credentials",
    [
        {},
        {"authorization": "Bearer", TICKET: ""},
        {"authorization": f"Bearer {OTHER_TOKEN}", TICKET: OTHER.ticket("run", ME)},
    ],
    ids=["none", "empty", "of another token"],
)
def test_every_route_refuses_a_request_without_the_token(app, credentials):
    headers = {RUN: "run", ISLAND: "0", INCARNATION: "a", **credentials}

    async def statuses():
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(app), base_url="http://127.0.0.1"
        ) as client:
            return {
                (method, route.path): await client.request(
                    method, re.sub("{.*?}", "0", route.path), headers=headers, json={}
                )
                for route in app.routes
                for method in route.methods
            }

    responses = asyncio.run(statuses())
    assert responses
    # The dashboard asks a browser for a password, and a hub throttles wrong tokens.
    assert [
        route for route, response in responses.items() if response.status_code not in (401, 403, 429)
    ] == []
    kinds = {each.json().get("kind") for each in responses.values() if each.content.startswith(b"{")}
    assert kinds <= {None, "forbidden", "busy"}


def refusal(kind):
    return Problem.of(RequestError(kind, "any words", defaults=RunDefaults({"semi_sync.sync_every": 1})))


@pytest.mark.parametrize("kind", get_args(Kind))
def test_a_server_that_has_not_proven_the_token_can_only_turn_an_island_away(kind):
    link = HubLink(TransportConfig(kind="hub", urls=["http://127.0.0.1:1"]), "run", ME, 1, TokenBucket(0))
    answer = lambda _, request: httpx.Response(409, headers={EPOCH: "9"}, json=refusal(kind).to_json())
    with (
        mock.patch.object(
            httpx.Client,
            "_send_single_request",
            lambda client, request: _bound(answer(client, request), request),
        ),
        pytest.raises(RequestError if kind == "forbidden" else Unreachable) as raised,
    ):
        link.ask("POST", "/join", {})
    link.close()
    assert getattr(raised.value, "defaults", None) is None and link._epoch < 9


def _bound(response, request):
    response.request = request
    return response


# ---- spools --------------------------------------------------------------------------------------------------------


def kinds_in_a_spool(reader):
    return [NOTE, *(f"{kind}-0" if kind in ("slot", "withdraw") else kind for kind in reader.handlers())]


@pytest.fixture
def service():
    return Service(Hub(Timeouts()), "run", pytest.fail, Access(account_digests()))


@pytest.mark.parametrize(
    "key",
    [b"", OTHER.digest, reply_key(KEY.digest), KEY.digest],
    ids=["none", "another", "the hub's", "right"],
)
def test_a_hub_acts_on_no_file_without_the_token(tmp_path, service, key):
    reader = SpoolReader(tmp_path, service, "run", HANG_S, pytest.fail)
    kinds = kinds_in_a_spool(reader)
    for sequence, kind in enumerate(kinds):
        Outbox(folders(tmp_path, "run")[0], key).send(kind, ME, sequence, 1.0, {"replaces": ["b"]})
    Outbox(report_folder(tmp_path, "run"), key).send(NOTE, ME, 0, 1.0, {})
    reports = Reports(service, "run", "run", None, [tmp_path], None, "", RunConfig().alerts)
    handled = []

    async def handle(sender, message):
        handled.append(message.name.kind)
        return True

    reader._handle = reader._handle_note = handle
    reports._accept = lambda *_, **__: handled.append("report")
    asyncio.run(reader.turn())
    for message in reports._scan():
        reports._accept_file(message)
    is_right = key == KEY.digest
    assert handled == [*kinds, "report"] * is_right
    assert service.hub.membership.incarnations.is_over(Member(0, "b")) == is_right


@pytest.mark.parametrize(
    "key",
    [b"", reply_key(OTHER.digest), KEY.digest, reply_key(KEY.digest)],
    ids=["none", "another", "its own", "right"],
)
def test_an_island_acts_on_no_file_without_the_token(tmp_path, service, key):
    link = SpoolLink(tmp_path, "run", ME, 1.0, dict, key=KEY.digest)
    hub = Outbox(folders(tmp_path, "run")[1], key)
    note, *kinds = kinds_in_a_spool(SpoolReader(tmp_path, service, "run", HANG_S, pytest.fail))
    requests = [link._new_request(kind, {}) for kind in kinds]
    for request in requests:
        hub.send(request.kind, ME, request.sequence, 1.0, {"reply": {}})
    hub.send(note, ME, 1, 1.0, HubNote([], [], "", "", -1, [], lr_scales={"1": 0.001}).to_json())
    lr_scales = link.beat({"step": 0})["lr_scales"]
    is_right = key == reply_key(KEY.digest)
    assert lr_scales == ({"1": 0.001} if is_right else None)
    assert {(request.answer is not None, request.lost) for request in requests} == {(is_right, not is_right)}


@pytest.mark.parametrize("kind", get_args(Kind))
def test_a_file_without_the_token_can_only_turn_an_island_away(tmp_path, kind):
    link = SpoolLink(tmp_path, "run", ME, 1.0, dict, key=KEY.digest)
    request = link._new_request("join", {})
    Outbox(folders(tmp_path, "run")[1]).send(
        "join", ME, request.sequence, 1.0, {"refusal": refusal(kind).to_json()}
    )
    answer = link._await(request, 0.0)
    assert (answer is not None) == (kind == "forbidden")
    assert answer is None or Problem.from_json(answer.body["refusal"]).defaults is None


# ---- the Lighthouse ------------------------------------------------------------------------------------------------


def without_the_token(mark, kind):
    """Return the ways to spell a mark for someone who has seen the run's public key and a signature."""
    texts = [
        unsigned(replace(mark, tag=tag)).replace("mark", kind, 1) for tag in ("", KEY.tag, public_key(KEY))
    ]
    seen = mark_ids.spell(NAME, Mark(0), KEY, kind).rpartition(":")[2]
    other_kinds = [
        mark_ids.spell(NAME, mark, KEY, each).replace(each, kind, 1)
        for each in get_args(mark_ids.Kind)
        if each != kind
    ]
    return [
        *texts,
        *(f"{text}:{signature}" for text in texts for signature in ("", seen, sign(OTHER, text))),
        mark_ids.spell(NAME, mark, OTHER, kind),
        mark_ids.spell(mark_ids.name_digest("another run"), mark, KEY, kind).replace(
            mark_ids.name_digest("another run"), NAME
        ),
        *other_kinds,
    ]


OWN = Mark(0, began=5, standing=10, since=1.0, sent=1.0)
AMENDING = replace(OWN, standing=20, sent=2.0, amendments={"1": {"optimizer.lr_scale": 0.001}})
REPLACING = replace(AMENDING, began=9, replaces=5)


@pytest.fixture
def lighthouse():
    require_torchft()
    from torchft import coordination

    server = coordination.LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    address = f"http://127.0.0.1:{server.address().rpartition(':')[2]}"
    yield address, coordination.LighthouseClient(address, connect_timeout=timedelta(seconds=HANG_S))
    server.shutdown()


@pytest.mark.parametrize("kind", get_args(mark_ids.Kind))
@pytest.mark.torchft
def test_no_mark_counts_without_the_token(lighthouse, kind):
    address, client = lighthouse
    for replica in [
        mark_ids.spell(NAME, OWN, KEY, kind),
        *without_the_token(AMENDING, kind),
        *without_the_token(REPLACING, kind),
    ]:
        client.heartbeat(replica)
    read = mark_ids.marks_of_run(replica_ids(address), "run", KEY, kind)
    assert read == [replace(OWN, tag=public_key(KEY))]


def test_no_mark_without_the_token_counts_or_displaces_another_after_a_restart(tmp_path):
    MarkKeeper(tmp_path).keep(
        [signed(OWN), *without_the_token(AMENDING, "mark"), *without_the_token(REPLACING, "mark")]
    )
    assert believed(*MarkKeeper(tmp_path).load(RunConfig())) == [OWN]


@pytest.mark.parametrize("key", [OTHER, KEY], ids=["another", "right"])
@pytest.mark.torchft
def test_no_quorum_request_counts_without_the_token(lighthouse, key):
    address, client = lighthouse
    peer = Peer(1, "b", "run", 1.0, "ready", 0, "", "", 0, 0)
    quorum = client.quorum("island_1:b", timedelta(seconds=HANG_S), **request_of(peer, key))
    members = Membership(
        address,
        mock.Mock(island=0, run_id="run", started=1.0, incarnation="a"),
        key=KEY,
        heartbeat_interval_s=1.0,
        quorum_interval_s=1.0,
        on_change=len,
    )
    members._read(quorum, 0)
    assert members.peers == [peer] * (key is KEY)
