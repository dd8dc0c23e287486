"""The hub's side of a spool: turn files from offline islands into service requests, and responses into files.

The service is called as over HTTP, in its own event loop, and performs all validation. To save round trips, one message
carries both header and payload, and its response carries the outcome with the result, or what the island needs to catch up.

A request stays in the island's folder until it is answered, so it survives a hub restart. Files are streamed in chunks
to and from the service or its workers, which need no access to the folder.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import torch
import xxhash

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.core.run import HubRun
from torchtitan_diloco.hub.core.state_transfer import Pin
from torchtitan_diloco.hub.http.auth import SPOOL
from torchtitan_diloco.hub.http.routes import STATUS, Service
from torchtitan_diloco.hub.remote_tensor import place_of
from torchtitan_diloco.hub.storage.result_log import LogEntry
from torchtitan_diloco.hub.workers.pool import Worker, WorkerPool
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.http.client import CHECKSUM, INCARNATION, ISLAND, RUN, as_header
from torchtitan_diloco.net.hub_messages import state_key
from torchtitan_diloco.net.hub_protocol import Behind, HubNote, Pending, Problem, Unknown, Wait
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.spool_files import (
    NOTE,
    PIECE,
    Damaged,
    Inbox,
    Message,
    Name,
    Outbox,
    folders,
    read_piece,
    reply_key,
)
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.sharded import read_bytes
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)

PAUSE_S = 0.25  # folder polling interval
NOTES_S = 1.0  # minimum interval between notes to an island
KEEPALIVE_S = 60.0  # longest interval between notes to an island that sends heartbeats
NO_WAIT = Wait("")


class Unanswered(Exception):
    """The service has stopped, or has failed on a request."""


@dataclass(frozen=True, slots=True)
class Attachment:
    """A tensor to stream into a response's file, whether this process or a worker holds it.

    Attributes:
        pin: Keeps the tensor available. None for a result in a worker's log.
        place: Its URL at a worker; empty if this process holds it.
    """

    nbytes: int
    pin: Pin | None
    place: str

    @classmethod
    def of(cls, source: Pin | torch.Tensor) -> "Attachment":
        pin = source if isinstance(source, Pin) else Pin(source)
        return cls(pin.data.nbytes, pin, place_of(pin.data))

    @classmethod
    def of_result(cls, run: HubRun, entry: LogEntry) -> "Attachment":
        """Raises RequestError if the log has lost the result."""
        if run.backend.remote:
            return cls(entry.record.nbytes, None, run.log.place(entry))
        return cls.of(run.log.payload(entry.parent))

    def pieces(self, run: HubRun, member: Member) -> Iterator[bytes | memoryview]:
        """Yield the bytes for an island. Blocks, and raises as ``Worker.relay`` does."""
        for start in range(0, self.nbytes, PIECE):
            size = min(PIECE, self.nbytes - start)
            if self.place:
                yield _worker_at(run, self.place).relay("GET", self.place, member, offset=start, size=size)
            else:
                assert self.pin is not None
                yield read_bytes(self.pin.data, start, start + size)


@dataclass(slots=True)
class Sender:
    """Spool state of one incarnation of an island.

    Attributes:
        former: Incarnations whose files it has taken over.
        pending: Unanswered requests.
        read: Sequence numbers of the responses it has read.
        announced: Slot requests whose header the hub has received.
        done: Files that need no response.
        wait: What its join is waiting for.
        stranger: Reason it is not a member.
        awaited: Islands for which its open slots were waiting in the latest turn.
        noted: Sequence number of its newest note.
        last_note: Content of the hub's last note to it.
        is_owed_note: It has sent a note since then.
    """

    member: Member
    started: float
    former: set[Member] = field(default_factory=set)
    pending: dict[str, Message] = field(default_factory=dict)
    read: set[int] = field(default_factory=set)
    announced: set[str] = field(default_factory=set)
    done: set[str] = field(default_factory=set)
    wait: Wait = NO_WAIT
    stranger: str = ""
    noted: int = -1
    last_note: dict[str, Any] = field(default_factory=dict)
    last_note_at: float = 0.0
    is_owed_note: bool = False
    fastest: Pace | None = None
    lr_scales: dict[str, float] | None = None
    awaited: set[int] = field(default_factory=set)


class SpoolReader:
    """Serve one spool. ``lease_s`` is the heartbeat timeout of its islands; ``broken`` is called with any fatal error."""

    def __init__(
        self, spool: Path, service: Service, run_id: str, lease_s: float, broken: Callable[[BaseException], None]
    ) -> None:  # fmt: skip
        """Raises UserError when the folder cannot be written."""
        self._spool = spool
        self._hub = service.hub
        self._run_id = run_id
        self._lease_s = lease_s
        self._broken = broken
        self._access = service.access
        self._require_protocol = service.require_protocol
        up, down, refused = folders(spool, run_id)
        try:
            self._inbox = Inbox(up, refused, proves=service.access.proves)
            self._outbox = Outbox(down)
            self._outbox.sweep(lambda name: True)
        except OSError as error:
            raise UserError(f"hub.spools: {spool} cannot be written: {error.strerror}") from None
        transport = httpx.ASGITransport(service.app, raise_app_exceptions=False, client=(SPOOL, 0))
        self._client = httpx.AsyncClient(
            transport=transport, base_url="http://hub", headers={RUN: as_header(run_id)}
        )
        self._senders: dict[Member, Sender] = {}
        self._sequence = 0
        self._complained: set[str] = set()

    async def run(self) -> None:
        try:
            while True:
                try:
                    await self.turn()
                except OSError as error:
                    logger.warning("the spool %s: %s", self._spool, error)
                await asyncio.sleep(PAUSE_S)
        except Exception as error:  # noqa: BLE001 - any failure here is fatal
            self._broken(error)

    async def turn(self) -> None:
        """Read new messages and answer the requests that are ready. Raises OSError."""
        for message in await asyncio.to_thread(self._inbox.scan):
            await self._take(message)
        for sender in list(self._senders.values()):
            if successor := self._successor(sender.member):
                successor.former |= sender.former | {sender.member}
                successor.done |= sender.done | sender.pending.keys()
                del self._senders[sender.member]
                continue
            sender.awaited = set()
            for name, message in sorted(sender.pending.items(), key=lambda item: item[1].name.sequence):
                if name not in sender.pending:
                    continue  # the island has left
                if name not in self._inbox.listed:
                    del sender.pending[name]  # the island cancelled the request
                    await self._cancel_contribution(message)
                elif await self._handle(sender, message):
                    sender.pending.pop(name, None)
            self._release_results(sender)
            await self._note(sender)

    async def _take(self, message: Message) -> None:
        name = message.name
        member = message.member
        if not message.proven:
            await self._reject(message)
            return
        if successor := self._successor(member):
            successor.done.add(str(name))
            return
        sender = self._senders.setdefault(member, Sender(member, message.started))
        if name.kind == "join":
            for incarnation in _strings(message.body.get("replaces")) - {member.incarnation}:
                self._hub.membership.incarnations.end(Member(member.island, incarnation))
        if name.kind != NOTE:
            sender.pending[str(name)] = message
        elif name.sequence > sender.noted:
            sender.noted = name.sequence
            sender.is_owed_note = True
            await self._handle_note(sender, message)

    def _successor(self, member: Member) -> Sender | None:
        """Return the sender that has replaced an incarnation, if any.

        Neither the order of files nor the nodes' clocks show which incarnation is later. Each is therefore served until
        it has left, or until a later one has joined.
        """
        is_over = self._hub.membership.incarnations.is_over
        if not is_over(member):
            return None
        others = (each for each in reversed(self._senders.values()) if each.member.island == member.island)
        return next((each for each in others if not is_over(each.member)), None)

    async def _reject(self, message: Message) -> None:
        """Reject an unauthenticated message, with an error response if the sender expects one."""
        if message.name.kind != NOTE:
            logger.warning("%s failed authentication", message.name)
            error = "the message is not signed with this island's token"
            await self._answer(message, {"refusal": Problem.of(RequestError("forbidden", error)).to_json()})

    async def _handle_note(self, sender: Sender, note: Message) -> None:
        """Process a heartbeat note, which lists the files that the island read or received damaged."""
        read, refused = (_strings(note.body.get(key)) for key in ("read", "refused"))
        gone = {name for name in refused if not await asyncio.to_thread(self._outbox.intact, name)}
        await asyncio.to_thread(self._outbox.collect, sender.member.island, read)
        numbers = lambda names: {
            n.sequence for n in map(Name.parse, names) if n and n.member == sender.member
        }
        sender.read |= numbers(read)
        unread = self._unread_answers(sender, note.name.sequence)
        broken = numbers(gone) | await asyncio.to_thread(self._outbox.lost, sender.member, unread)
        self._outbox.remove(lambda n: n.member == sender.member and n.sequence in broken)
        for sequence in broken:
            self._inbox.again(sender.member, sequence)
        try:
            alive = await self._request(sender.member, "POST", "/beat", note.body.get("beat"))
            sender.fastest = alive.get("fastest")
            sender.lr_scales = alive["lr_scales"]
            sender.stranger = ""
        except RequestError as error:
            if error.kind == "stranger":
                sender.stranger = str(error)
        except Unanswered as error:
            logger.warning("%s: %s", note.name, error)

    def _unread_answers(self, sender: Sender, until: int) -> set[int]:
        """Return the numbers of the answered requests before ``until`` whose answers the island has not read."""
        mine = lambda n: n.member == sender.member
        answered = map(Name.parse, self._inbox.listed - sender.pending.keys() - sender.done)
        asked = {n.sequence for n in answered if n and mine(n) and n.suffix == "json" and n.kind != NOTE}
        return {n for n in asked if n < until} - sender.read

    def handlers(self) -> dict[str, Callable[[Sender, Message, int], Awaitable[bool]]]:
        """Return the handler of each kind of request."""
        return {
            "join": self._join, "admit": self._admit, "state": self._state, "slot": self._slot,
            "withdraw": self._withdraw, "leave": self._leave, "rounds": self._rounds, "log": self._log,
        }  # fmt: skip

    async def _handle(self, sender: Sender, message: Message) -> bool:
        """Handle a request and return whether it is finished."""
        kind, _, number = message.name.kind.partition("-")
        handle = self.handlers().get(kind)
        if handle is None:
            sender.done.add(str(message.name))
            return True
        try:
            return await handle(sender, message, int(number or 0))
        except RequestError as error:
            await self._cancel_contribution(message)
            await self._answer(message, {"refusal": Problem.of(error).to_json()})
            return True
        except Unanswered as error:
            if str(message.name) not in self._complained:
                self._complained = {*self._complained, str(message.name)} & self._inbox.listed
                logger.warning("%s: %s", message.name, error)
            return False
        except (FileNotFoundError, Damaged) as error:
            logger.info("%s disappeared or was damaged while being read: %s", message.name, error)
            await self._cancel_contribution(message)
            return True

    async def _cancel_contribution(self, message: Message) -> None:
        """Withdraw an announced contribution that will not arrive."""
        if message.name.kind.startswith("slot-"):
            try:
                await self._request(message.member, "POST", f"/slots/{message.name.kind[5:]}/withdraw")
            except (RequestError, Unanswered) as error:
                logger.debug("%s: %s", message.name, error)

    async def _join(self, sender: Sender, message: Message, _: int) -> bool:
        self._require_protocol(message.member.island, message.body)
        holder = self._hub.membership.holder(message.member.island)
        is_over = self._hub.membership.incarnations.is_over(message.member)
        if holder and holder.member != message.member and holder.lease_s is not None and not is_over:
            # Drop the earlier incarnation now: a spool lease is too long to wait out.
            self._hub.leave(holder.member, "failure")
        for label, path in message.parts.items():
            try:
                upload = self._hub.bring(message.member, label)
                await self._put(message.member, f"/state/{label}", path, upload)
            except RequestError as error:
                logger.info("%s: %s", message.name, error)  # the hub will request the tensors again
        reply = await self._request(message.member, "POST", "/join", message.body)
        self._hub.membership.use_spool(message.member, self._lease_s)
        sender.stranger = ""
        sender.wait = Wait.from_json(reply) if reply["status"] == "wait" else NO_WAIT
        if reply["status"] == "wait":
            return False
        if reply["status"] == "take":
            holds = message.body["state"] | {"key": message.body.get("key")}
            await self._answer(message, {"reply": reply}, self._catch_up(reply, holds))
        else:
            await self._answer(message, {"reply": reply})
        return True

    async def _admit(self, sender: Sender, message: Message, _: int) -> bool:
        """Admit the island without a response. Its first slot reveals whether admission succeeded."""
        sender.done.add(str(message.name))
        try:
            await self._request(message.member, "POST", "/admit", message.body)
        except RequestError as error:
            logger.info("%s: %s", message.name, error)
        return True

    async def _state(self, sender: Sender, message: Message, _: int) -> bool:
        reply = await self._request(message.member, "GET", "/state")
        await self._answer(message, {"reply": reply}, self._catch_up(reply, message.body.get("holds")))
        return True

    async def _rounds(self, sender: Sender, message: Message, _: int) -> bool:
        reply = await self._request(message.member, "POST", "/rounds", message.body, wait=0)
        if reply["open"] == message.body.get("open"):
            return False
        await self._answer(message, {"reply": reply})
        return True

    async def _log(self, sender: Sender, message: Message, _: int) -> bool:
        """Respond, once there are results that the island lacks, with all of them attached."""
        reply = await self._request(message.member, "POST", "/log", message.body, wait=0)
        if reply["entries"] == []:
            return False
        parts = {}
        parent = str(message.body.get("from"))
        for i, entry in enumerate(reply["entries"] or ()):
            if (logged := self._hub.run.log.after(parent)) is None:
                return False  # the log has moved on meanwhile
            if logged.record.nbytes:
                parts[f"result.{i}"] = Attachment.of_result(self._hub.run, logged)
            entry["at"] = f"/log/result.{i}"
            parent = logged.child
        await self._answer(message, {"reply": reply}, parts)
        return True

    async def _slot(self, sender: Sender, message: Message, slot: int) -> bool:
        """Submit header and payload, and respond with the slot's outcome."""
        member = message.member
        body = message.body
        name = str(message.name)
        path = message.parts.get("payload")
        reply: dict[str, Any] = Unknown().to_json()
        if name in sender.announced:
            reply = await self._request(member, "GET", f"/slots/{slot}/outcome", wait=0)
        if reply["status"] == "unknown":
            try:
                reply = await self._request(member, "POST", f"/slots/{slot}/header", body.get("header"))
            except RequestError as error:
                if error.kind != "stranger" or not body.get("admit"):
                    raise
                # The separate admit message has not arrived yet.
                await self._request(member, "POST", "/admit", body["admit"])
                return False
            sender.announced = {*sender.announced, name} & self._inbox.listed
        if reply["status"] == "open":
            sender.awaited |= set(Pending.from_json(reply).islands) - {member.island}
            if reply["missing"] and path is None:
                raise RequestError("malformed", f"the message has no payload for slot {slot}")
            if reply["missing"] and path is not None:
                try:
                    upload = self._hub.upload(member, slot, path.stat().st_size)
                    await self._put(member, f"/slots/{slot}/payload", path, upload, of=upload.nbytes)
                except RequestError as error:
                    if error.kind != "gone":  # "gone": the merge has begun without this delta
                        raise
            return False
        parts: dict[str, Attachment] = {}
        if reply["status"] == "committed":
            try:
                parts = {"result": Attachment.of(self._hub.payload(member, slot))}
            except RequestError as error:
                reply = Behind(str(error)).to_json()
        content: dict[str, Any] = {"reply": reply}
        if reply["status"] == "behind":
            offer = content["offer"] = await self._request(member, "GET", "/state")
            parts = self._catch_up(offer, body.get("holds"))
        await self._answer(message, content, parts)
        return True

    async def _withdraw(self, sender: Sender, message: Message, slot: int) -> bool:
        reply = await self._request(message.member, "POST", f"/slots/{slot}/withdraw")
        await self._answer(message, {"reply": reply})
        return True

    async def _leave(self, sender: Sender, message: Message, _: int) -> bool:
        if not await self._has_submissions(message):
            return False
        sender.done |= sender.pending.keys()
        sender.pending.clear()
        try:
            await self._request(message.member, "POST", "/leave", message.body)
        except RequestError as error:
            logger.info("%s: %s", message.name, error)
        # A backup or mirror may replay this incarnation's files.
        self._hub.membership.incarnations.end(message.member)
        await self._hub.run.store.writes.flushed()
        self._outbox.remove(lambda n: n.member == message.member and n.kind != NOTE)
        return True

    async def _has_submissions(self, leave: Message) -> bool:
        """Whether the deltas that an island sent as it stopped have arrived. A mirror copies files in any order."""
        numbers = leave.body.get("submissions")
        with suppress(RequestError):  # the hub would accept none of them
            for number in numbers if isinstance(numbers, list) else ():
                self._hub.membership.stopping(leave.member)
                if type(number) is int:
                    reply = await self._request(leave.member, "GET", f"/slots/{number}/outcome", wait=0)
                    if reply["status"] == "unknown" or reply.get("missing"):
                        return False
        return True

    def _catch_up(self, offer: dict[str, Any], holds: object) -> dict[str, Attachment]:
        """Return the logged results that lead to the offered state, or its tensors if those are smaller.

        Results are listed in the offer's "entries". They are sent only to an island that gives the key of its state.
        """
        log = self._hub.run.log
        tensors = self._lacking(offer, holds)
        start = holds.get("key") if isinstance(holds, dict) else None
        entries = log.between(str(start), state_key(offer["state"]))
        if not entries or sum(e.record.nbytes for e in entries) > sum(p.nbytes for p in tensors.values()):
            return tensors
        labeled = {f"result.{i}": entry for i, entry in enumerate(entries)}
        try:
            results = {
                label: Attachment.of_result(self._hub.run, e)
                for label, e in labeled.items()
                if e.record.nbytes
            }
        except RequestError:
            return tensors
        offer["entries"] = [
            {"from": entry.parent, "record": entry.record.to_json(), "at": f"/state/{offer['key']}/{label}"}
            for label, entry in labeled.items()
        ]
        return results

    def _lacking(self, offer: Mapping[str, Any], holds: object) -> dict[str, Attachment]:
        """Return the offered tensors, except those of fragments that the island already holds."""
        has = holds.get("fragments") if isinstance(holds, dict) else None
        known = has if isinstance(has, list) else []
        parts = {}
        for name in offer["tensors"]:
            fragment = int(name.rpartition(".")[2])
            if fragment >= len(known) or known[fragment] != offer["state"]["fragments"][fragment]:
                parts[name] = Attachment.of(self._hub.handshake.snapshots.pin(offer["key"], name))
        return parts

    def _release_results(self, sender: Sender) -> None:
        """Let the hub release results already written to the spool, without waiting for the island to apply them."""
        holder = self._hub.membership.holder(sender.member.island)
        if holder is None or holder.member != sender.member:
            return
        if self._hub.run.state is None or self._hub.policy.schedules:
            return
        slots = [int(m.name.kind[5:]) for m in sender.pending.values() if m.name.kind.startswith("slot-")]
        holder.reached(min([self._hub.run.state.slot, *slots]))

    async def _answer(
        self, to: Message, body: Mapping[str, Any], parts: Mapping[str, Attachment] | None = None
    ) -> None:
        """Raises Unanswered if a worker no longer has a part, so that the request is handled again."""
        name = to.name
        run = self._hub.run
        key = self._reply_key(name.member)

        def write() -> None:
            try:
                written = {
                    label: self._outbox.stream(
                        name.kind, name.member, name.sequence, part.pieces(run, name.member)
                    )
                    for label, part in (parts or {}).items()
                }
            except RequestError as error:
                self._outbox.remove(
                    lambda n: (n.kind, n.member, n.sequence) == (name.kind, name.member, name.sequence)
                )
                raise Unanswered(str(error)) from None
            self._outbox.send(name.kind, name.member, name.sequence, to.started, body, written, key)

        await asyncio.to_thread(write)

    def _reply_key(self, member: Member) -> bytes:
        """Return the key that signs the messages to an island, which is empty if the island has no token."""
        key = self._access.key_of(member.island)
        return reply_key(key) if key else b""

    async def _note(self, sender: Sender) -> None:
        """Send a note with the status that responses do not carry, if it changed or as a keepalive."""
        sender.done &= self._inbox.listed
        refused = [
            n for n in map(Name.parse, self._inbox.refused) if n and n.member.island == sender.member.island
        ]
        noted = sender.noted if sender.stranger else -1
        note = HubNote(
            sorted(sender.done),
            sorted(map(str, refused)),
            sender.wait.why,
            sender.stranger,
            noted,
            sorted(sender.awaited),
            sender.fastest,
            sender.wait.awaited,
            sender.lr_scales,
        ).to_json()
        quiet_s = time.monotonic() - sender.last_note_at
        is_keepalive = sender.is_owed_note and quiet_s >= KEEPALIVE_S
        if quiet_s < NOTES_S or (note == sender.last_note and not is_keepalive):
            return
        # The clock makes the numbers later than those of an earlier hub.
        self._sequence = max(self._sequence + 1, int(time.time() * 1000))
        sequence = self._sequence
        member = sender.member
        key = self._reply_key(member)
        others = self._senders.keys() - {member}  # an incarnation that is still served keeps its note
        is_own = lambda n: n.member.island == member.island and n.member not in others

        def write() -> None:
            self._outbox.send(NOTE, member, sequence, sender.started, note, key=key)
            self._outbox.remove(lambda n: n.kind == NOTE and is_own(n) and n.sequence != sequence)

        await asyncio.to_thread(write)
        sender.last_note = note
        sender.last_note_at = time.monotonic()
        sender.is_owed_note = False

    async def _put(self, member: Member, path: str, file: Path, upload: Upload, **query: int) -> None:
        """Send what an upload lacks of a file to ``path``, or to its worker. Raises RequestError, Damaged or OSError."""
        size = file.stat().st_size
        place = upload.place
        for start, stop in upload.missing():
            for at in range(start, min(stop, size), PIECE):
                chunk = await asyncio.to_thread(read_piece, file, at, min(at + PIECE, stop, size))
                if place:
                    await asyncio.to_thread(
                        _worker_at(self._hub.run, place).relay, "PUT", place, member, chunk, offset=at
                    )
                else:
                    headers = {CHECKSUM: await asyncio.to_thread(xxhash.xxh3_64_hexdigest, chunk)}
                    await self._send(member, "PUT", path, {"offset": at, **query}, headers, chunk)

    async def _request(
        self, member: Member, method: str, path: str, body: object = None, **query: int
    ) -> dict[str, Any]:
        """Send a JSON request to the service. Raises RequestError or Unanswered."""
        try:
            content = None if method == "GET" else json.dumps({} if body is None else body).encode()
        except RecursionError:
            raise RequestError("malformed", "the message is nested too deeply") from None
        reply = dict((await self._send(member, method, path, query, {}, content)).json())
        reply.pop("at", None)  # a spool island cannot reach workers
        return reply

    async def _send(
        self, member: Member, method: str, path: str, query: dict[str, int], headers: dict[str, str], content: bytes | None
    ) -> httpx.Response:  # fmt: skip
        who = {ISLAND: str(member.island), INCARNATION: member.incarnation}
        response = await self._client.request(
            method, path, params=query, headers=who | headers, content=content
        )
        if response.is_success:
            return response
        if response.status_code in (404, 405):
            raise RequestError("malformed", f"there is no {method} {path}")
        if response.status_code not in STATUS.values():
            raise Unanswered(f"{method} {path} answers {response.status_code}: {response.text[:200]}")
        try:
            raise Problem.from_json(response.json()).as_error()
        except ValueError:
            raise Unanswered(f"{method} {path} answers {response.status_code}") from None


def _worker_at(run: HubRun, place: str) -> Worker:
    assert isinstance(run.backend, WorkerPool)
    return run.backend.at(place)


def _strings(value: object) -> set[str]:
    return {item for item in value if isinstance(item, str)} if isinstance(value, list) else set()
