"""Hub transport for islands without network access, through files in an externally mirrored folder.

``SpoolLink`` is the file equivalent of ``HubLink``. To save mirror round trips it generates predictable responses locally:
that a header is accepted and its payload wanted, or that an attached state is available. A slot therefore takes one
message up (header and payload) and one down (outcome and result).

A tensor is one file, however many gateways hold it. Rank 0 streams it between them and the file.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import dropwhile
from pathlib import Path
from typing import Any

import torch
from msgspec import UNSET

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.hub_client.http import Link
from torchtitan_diloco.exchange.hub_client.transport import HubTransport
from torchtitan_diloco.exchange.transport import Hello, register_transport
from torchtitan_diloco.net.chunks import Unreachable
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.hub_messages import state_key
from torchtitan_diloco.net.hub_protocol import (
    MODEL_RECORD,
    Admit,
    Admitted,
    Alive,
    Awaited,
    HubNote,
    Pending,
    Problem,
    Unknown,
    Wait,
)
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.net.spool_files import (
    NOTE,
    Damaged,
    Inbox,
    Message,
    Name,
    Outbox,
    folders,
    read_into,
    reply_key,
)
from torchtitan_diloco.net.tokens import TokenFile, is_same_proof, proof_of
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.outer.quorum import Member
from torchtitan_diloco.outer.sharded import WINDOW, ShardedTensor, chunks_of, copy_bytes, memory_of
from torchtitan_diloco.outer.slots import Pace
from torchtitan_diloco.util.phases import timed
from torchtitan_diloco.util.runtime import threading, time

ASK_S = 2.0  # wait for a response before reporting it as pending
LOOK_S = 0.25  # folder polling interval
NOTES_S = 10.0  # heartbeat interval
AWAITED_S = 300.0  # how long a note vouches for a wait for other islands; the hub repeats it every minute
SILENT_S = 300.0  # without any of those notes for this long, the hub or the mirror is down
STAGING = ".incoming"  # where `mirror` keeps the files that rclone is downloading

Answer = dict[str, Any]


@dataclass(slots=True)
class Request:
    """A pending request.

    Attributes:
        sent: Its message is completely written.
        lost: The request or response was corrupted or deleted and must be resent.
    """

    kind: str
    sequence: int
    body: dict[str, Any]
    parts: dict[str, dict[str, Any]] = field(default_factory=dict)
    sent: bool = False
    lost: bool = False
    answer: Message | None = None


class SpoolLink:
    """``Link`` over a spool folder.

    Rank 0's threads share it. ``_lock`` guards the requests and the inbox, and is not held while a thread waits for an
    answer or streams a tensor. At most one request of each kind is open. Its file stays until it is answered, so it
    outlasts a restart of the hub. Files may arrive late, twice or out of order, so an answer counts only if it has the
    open request's sequence number.

    Args:
        started: Start time of this incarnation, in epoch seconds.
        holds: Describes this island's state, as ``OuterState.describe`` does, with its ``state_key`` as "key".
        transferred: Called with the ``time.monotonic()`` since which the mirror has been moving a large message.
        token_file: Supplies a new ``key`` when the token is replaced.
    """

    def __init__(
        self, spool: Path, run_id: str, member: Member, started: float, holds: Callable[[], Mapping[str, Any]],
        notes_s: float = NOTES_S, key: bytes = b"", transferred: Callable[[float], None] = lambda since: None,
        token_file: TokenFile | None = None,
    ) -> None:  # fmt: skip
        """key: digest of the island's token, if it has one. Raises UserError when the folder cannot be written."""
        self.url = str(spool)
        self._member = member
        self._started = started
        self._holds = holds
        self._notes_s = notes_s
        up, down, refused = folders(spool, run_id)
        example = Name("note", member, 0, 64 * "0", "json")
        if Name.parse(str(example)) is None:
            raise UserError(f"incarnation {member.incarnation!r} cannot be part of a file's name")
        try:
            self._outbox = Outbox(up, key)
            self._inbox = Inbox(down, refused, lambda name: name.member.island == member.island, self._proves)
            self._outbox.sweep(lambda name: name.member.island == member.island)
            earlier = self._outbox.names(lambda name: name.member.island == member.island)
        except OSError as error:
            raise UserError(f"transport.dir: {spool} cannot be written: {error.strerror}") from None
        # The mirror may deliver the files of earlier incarnations after this one's.
        self._replaces = sorted({name.member.incarnation for name in earlier} - {member.incarnation})
        self._transferred = transferred
        self._token_file = token_file
        self._rekeyed_as = -1  # sequence number of the last message that may be signed with a previous key
        self._download_folders = down, spool / STAGING
        self._downloaded = 0  # bytes of the responses that were arriving at the latest heartbeat
        self._lock = threading.RLock()
        self._requests: dict[str, Request] = {}
        self._join_parts: dict[str, dict[str, Any]] = {}  # parts of the next join request
        self._join_parts_sequence = -1  # its sequence number
        self._offer: Message | None = None  # the hub's state, sent along with an answer
        self._is_offer_unused = False  # the attached state has not been requested yet
        self._needs_whole_state = False  # the attached state was insufficient
        self._needs_tensors = False  # the attached results were insufficient
        self._admission: dict[str, Any] = {}
        self._results: dict[int, Message] = {}
        self._log: Message | None = None  # the latest part of the result log
        self._read: set[str] = set()
        self._sequence = max((name.sequence for name in earlier if name.member == member), default=0)
        self._joined_as = -1  # sequence of the last join; notes about earlier requests are ignored
        self._noted_wait = Wait("")
        self._stranger = ""
        self._awaited: list[int] = []  # the islands that the hub is waiting for, as of its latest note
        self._awaited_until = float("-inf")
        self._note_seen = -1
        self._fastest: Pace | None = None
        self._lr_scales: dict[str, float] | None = None
        self.heard = time.monotonic()
        """When the latest message from the hub arrived, or a large one was on its way."""
        self._beat_body: Any = {"step": 0, "slot": 0, "idle_s": 0.0}
        self._noted_at = float("-inf")
        self._looked_at = float("-inf")

    def close(self) -> None:
        """Nothing is held open."""

    def reset(self) -> None:
        """Send every unanswered request again."""
        with self._lock:
            self._note_seen = -1  # a hub on another host numbers its notes by another clock
            for request in self._open_requests():
                request.lost = True

    # ---- as HubLink ------------------------------------------------------------------------------------------------

    def ask(self, method: str, path: str, body: Any = None, *, wait_s: float = 0.0, **query: int) -> Answer:
        """Send a message and return the response, long-polling for ``wait_s``. Raises Unreachable or RequestError."""
        route, *rest = path.strip("/").split("/")
        try:
            if route == "slots":
                slot = int(rest[0])
                action = rest[1]
                if action == "header":
                    return self._header(slot, body)
                if action == "outcome":
                    return self._outcome(slot, wait_s)
                return self._withdraw(slot)
            if route == "log" and "to" in body:  # a catch-up to the offered state, not a long poll
                return self._attached_log(body["from"])
            if route in ("rounds", "log"):
                return self._poll(route, body, wait_s)
            if route == "state":
                return self._state()
            calls = {"join": self._join, "admit": self._admit, "beat": self._beat, "leave": self._leave}
            return calls[route](body)
        except (OSError, Damaged) as error:
            raise Unreachable(f"{self.url}: {error}") from error

    def beat(self, body: Any) -> Answer:
        """Send a heartbeat through ``ask``; files need no hedging."""
        return self.ask("POST", "/beat", body)

    @timed("wire")
    def put(
        self, path: str, data: torch.Tensor, ranges: Iterable[tuple[int, int]], moved: Callable[[int], None], **query: int
    ) -> None:  # fmt: skip
        """Send all bytes, ignoring the ranges. Raises Unreachable."""
        route, name, *_ = path.strip("/").split("/")
        values = chunks_of(data)
        try:
            if route == "state":
                # The tensors become parts of the next join request, so they need its sequence number now.
                if self._join_parts_sequence < 0:
                    self._join_parts_sequence = self._next()
                self._join_parts[name] = self._outbox.stream(
                    "join", self._member, self._join_parts_sequence, values
                )
                moved(data.numel())
                return
            request = self._requests.get(f"slot-{name}")
            if request is None:
                raise Unreachable(f"the header of slot {name} is no longer held")
            part = self._outbox.stream(request.kind, self._member, request.sequence, values)
            self._send(request, {"payload": part})
        except OSError as error:
            raise Unreachable(f"{self.url}: {error}") from error
        moved(data.numel())

    @timed("wire")
    def get(self, path: str, into: Upload, moved: Callable[[int], None]) -> None:
        """Fill the buffer from a received message. Raises Unreachable."""
        route, name, *rest = path.strip("/").split("/")
        if route == "log":
            _read_attached(self._log, name, into, name)
        elif route == "state":
            self._read_offered(path, rest[0], into)
        else:
            self._read_result(path, int(name), into)
        into.add(0, into.nbytes)
        moved(into.nbytes)

    def _read_offered(self, path: str, label: str, into: Upload) -> None:
        """Read a part of the offered state. After a failure, ask for more: tensors instead of results, then all tensors."""
        message = self._offer
        try:
            _read_attached(message, label, into, path)
        except Unreachable:
            self._offer = None
            if message is not None and offered(message)["log"]:
                self._done(message)
                self._needs_tensors = True
            else:
                self._needs_whole_state = True
            raise

    def _read_result(self, path: str, slot: int, into: Upload) -> None:
        """Read a slot's result. A damaged one is released too, because the retry asks for the outcome again."""
        message = self._results.pop(slot, None)
        try:
            _read_attached(message, "result", into, path)
        finally:
            if message is not None:
                self._done(message)

    # ---- joining and leaving ---------------------------------------------------------------------------------------

    def _join(self, body: dict[str, Any]) -> Answer:
        body = body | {"key": state_key(body["state"]), "replaces": self._replaces}
        with self._lock:
            request = self._requests.get("join")
            if request is None or request.lost or not is_same_join(request.body, body):
                if request is not None:
                    self._drop("join")
                    self._join_parts = {}
                    self._join_parts_sequence = -1
                sequence = self._join_parts_sequence if self._join_parts else self._next()
                request = self._requests["join"] = Request("join", sequence, body)
                self._joined_as = max(self._joined_as, sequence)
                self._send(request, self._join_parts)
        message = self._await(request, ASK_S)
        if message is None:
            return self._join_wait().to_json()
        with self._lock:
            self._join_parts = {}
            self._join_parts_sequence = -1
            answer = self._consume("join", message)
            self._stranger = ""
            if answer["status"] == "take":
                self._keep(message)
            return answer

    def _join_wait(self) -> Wait:
        """Return the wait that the hub's latest note describes."""
        noted = self._noted_wait
        # No timeout of the island ends a wait for another's state, so a dead mirror must not prolong that wait.
        is_outdated = noted.awaited is Awaited.STATE and time.monotonic() > self._awaited_until
        if is_outdated or not noted.why:
            return Wait("the hub's answer, by way of the spool")
        return noted

    def _admit(self, body: dict[str, Any]) -> Answer:
        """Answer the admission locally. The hub knows the state it offered and decides at the first slot."""
        with self._lock:
            if self._offer is None:
                raise Unreachable("the state of the run is no longer held")
            offer = offered(self._offer)
            self._admission = Admit(body["slot"], generation=body.get("generation", 0)).to_json()
            self._send(Request("admit", self._next(), self._admission))
            return Admitted(offer["step"], sorted({*offer["present"], self._member.island})).to_json()

    def _leave(self, body: dict[str, Any]) -> Answer:
        with self._lock:
            # The mirror may not have copied these deltas yet.
            kept = {f"slot-{number}" for number in body.get("submissions", ())}
            self._drop(*self._requests.keys() - kept)
            self._send(Request("leave", self._next(), body))
        return {}

    def _beat(self, body: dict[str, Any]) -> Answer:
        with self._lock:
            went_back = body["step"] < self._beat_body["step"]
            self._beat_body = body
            self._look()
            # Until the hub learns that the island has gone back, it would schedule slots by the discarded steps.
            if went_back or time.monotonic() - self._noted_at >= self._notes_s:
                self._note()
            if self._stranger:
                raise RequestError("stranger", self._stranger)
        # The island is a member until a note of the hub says otherwise.
        return Alive(member=True, fastest=self._fastest or UNSET, lr_scales=self._lr_scales).to_json()

    def _open_requests(self) -> list[Request]:
        return [request for request in self._requests.values() if request.sent and request.answer is None]

    def _watch_transfers(self, since: float) -> None:
        """Report a response whose parts have grown, or a state that the mirror is uploading out of sight."""
        open_ = self._open_requests()
        member = f"{self._member.island}.{self._member.incarnation}"
        prefixes = tuple(f"{request.kind}.{member}.{request.sequence}." for request in open_)
        before = self._downloaded
        self._downloaded = sum(bytes_in(folder, prefixes) for folder in self._download_folders)
        is_uploading = any(each.kind == "join" and each.parts.keys() - {MODEL_RECORD} for each in open_)
        if is_uploading or self._downloaded not in (0, before):
            self.heard = time.monotonic()
            self._transferred(since)

    def _note(self) -> None:
        """Write a heartbeat that lists consumed and corrupt files, replacing the previous one."""
        self._watch_transfers(max(self._noted_at, time.monotonic() - 2 * self._notes_s))
        self._reload_key()  # the hub drops a heartbeat with an old key without an answer
        self._read &= self._inbox.listed
        open_ = self._open_requests()
        lost = self._outbox.lost(self._member, {request.sequence for request in open_})
        for request in open_:
            request.lost |= request.sequence in lost
        sequence = self._next()
        body = {"beat": self._beat_body, "read": sorted(self._read), "refused": self._inbox.refused}
        self._outbox.send(NOTE, self._member, sequence, self._started, body)
        self._outbox.remove(lambda n: n.kind == NOTE and n.member == self._member and n.sequence < sequence)
        self._noted_at = time.monotonic()

    # ---- state -----------------------------------------------------------------------------------------------------

    def _state(self) -> Answer:
        """Return the attached state if it is still unused; otherwise request one from the hub."""
        with self._lock:
            if self._offer is not None and self._is_offer_unused:
                self._is_offer_unused = False
                return offered(self._offer)
            request = self._requests.get("state")
            if request is None or request.lost:
                holds = {**self._holds(), "key": None} if self._needs_tensors else self._holds()
                body = {"holds": None if self._needs_whole_state else holds}
                request = self._new_request("state", body)
                self._send(request)
        message = self._await(request, ASK_S)
        if message is None:
            raise Unreachable("the run's state is on its way")
        with self._lock:
            self._consume("state", message)
            self._keep(message)
            self._is_offer_unused = self._needs_whole_state = self._needs_tensors = False
            return offered(message)

    def _attached_log(self, start: str) -> Answer:
        """Return the results after a state, out of those that came in place of the offered state's tensors."""
        message = self._offer
        entries = offered(message).get("entries", ()) if message is not None else ()
        return {"entries": list(dropwhile(lambda entry: entry["from"] != start, entries))}

    def _keep(self, message: Message) -> None:
        """Retain this message as the source of the state until the next one arrives."""
        if self._offer is not None and self._offer is not message:
            self._done(self._offer)
        self._offer = message
        self._is_offer_unused = True

    # ---- following the hub -----------------------------------------------------------------------------------------

    def _poll(self, kind: str, body: dict[str, Any], wait_s: float) -> Answer:
        """Long-poll for announcements or results. The request stays in the spool until the hub has news."""
        with self._lock:
            if kind == "log":
                self._is_offer_unused = (
                    False  # a state that came with a rejoin is outdated by the time it is needed
                )
                if self._log is not None:
                    self._done(self._log)
                    self._log = None
            request = self._requests.get(kind)
            if request is None or request.lost or request.body != body:
                request = self._new_request(kind, body)
                self._send(request)
        message = self._await(request, wait_s)
        if message is None:
            # This is what the hub answers over HTTP when a long poll ends without news.
            return {"entries": []} if kind == "log" else {"step": 0, **body}
        with self._lock:
            answer = self._consume(kind, message)
            if message.parts:
                self._log = message
            else:
                self._done(message)
            return answer

    # ---- slots -----------------------------------------------------------------------------------------------------

    def _header(self, slot: int, header: dict[str, Any]) -> Answer:
        with self._lock:
            kind = f"slot-{slot}"
            # A follower reads the state in the background, and only while it has no request for the log.
            reading = "rounds" in self._requests and "log" not in self._requests
            if self._offer is not None and not self._is_offer_unused and not reading:
                self._done(self._offer)
                self._offer = None
            request = self._requests.get(kind)
            if request is None or request.lost or request.body["header"] != header:
                body = {"header": header, "admit": self._admission, "holds": self._holds()}
                request = self._new_request(kind, body)
            has_payload = header["finite"] and header["steps"] > 0
            if not request.sent and not has_payload:
                self._send(request)
            # Any missing range makes the caller ``put`` the payload, which sends the header in the same message.
            return self._open([] if request.sent else [(0, 0)])

    def _outcome(self, slot: int, wait_s: float) -> Answer:
        kind = f"slot-{slot}"
        with self._lock:
            request = self._requests.get(kind)
        if request is None:
            return Unknown().to_json()
        message = self._await(request, wait_s)
        with self._lock:
            if request.lost:
                self._drop(kind)
                return Unknown().to_json()
            if message is None:
                return self._open([])
            answer = self._consume(kind, message)
            if "result" in message.parts:
                self._results[slot] = message
            elif "offer" in message.body:
                self._keep(message)
            else:
                self._done(message)
            return answer

    def _withdraw(self, slot: int) -> Answer:
        kind = f"slot-{slot}"
        withdrawal = f"withdraw-{slot}"
        with self._lock:
            contribution = self._requests.get(kind)
            if contribution is None or not contribution.sent:
                self._drop(kind)
                return Unknown().to_json()
            request = self._requests.get(withdrawal)
            if request is None or request.lost:
                request = self._new_request(withdrawal, {})
                self._send(request)
        message = self._await(request, ASK_S)
        # The slot may have ended before the withdrawal arrived.
        if contribution.answer is not None:
            self._drop(withdrawal)
            return self._outcome(slot, 0.0)
        if message is None:
            raise Unreachable(f"the hub's answer to the withdrawal from slot {slot} is on its way")
        with self._lock:
            answer = self._consume(withdrawal, message)
            self._done(message)
            if answer["status"] == "open":
                return self._open([])
            if answer["status"] == "withdrawn":
                self._drop(kind)
                return answer
        return self._open([])  # its outcome comes with the answer to the contribution

    def _open(self, missing: list[tuple[int, int]]) -> Answer:
        awaited = self._awaited if time.monotonic() < self._awaited_until else []
        return Pending("by way of the spool, outcome", awaited, missing).to_json()

    # ---- files -----------------------------------------------------------------------------------------------------

    def _next(self) -> int:
        with self._lock:
            self._sequence += 1
            return self._sequence

    def _new_request(self, kind: str, body: dict[str, Any]) -> Request:
        """Replace the open request of this kind with one that has yet to be sent. The caller holds the lock."""
        self._drop(kind)
        request = Request(kind, self._next(), body)
        self._requests[kind] = request
        return request

    def _send(self, request: Request, parts: Mapping[str, dict[str, Any]] | None = None) -> None:
        request.parts = dict(parts or {})
        try:
            self._outbox.send(
                request.kind, self._member, request.sequence, self._started, request.body, request.parts
            )
        except OSError:
            request.lost = True  # or the next attempt would wait for its answer
            raise
        request.sent = True

    def _await(self, request: Request, seconds: float) -> Message | None:
        deadline = time.monotonic() + seconds
        while True:
            with self._lock:
                self._look()
                if request.answer is not None or request.lost or time.monotonic() >= deadline:
                    return request.answer
            time.sleep(min(LOOK_S, max(0.0, deadline - time.monotonic())))

    def _consume(self, kind: str, message: Message) -> Answer:
        """Complete the request. Raises RequestError."""
        sequence = message.name.sequence
        self._drop(kind)
        if message.body.get("refusal") is not None:
            problem = Problem.from_json(message.body["refusal"])
            self._done(message)
            self._reload_key()
            if problem.kind == "forbidden" and sequence <= self._rekeyed_as:
                raise Unreachable("the hub has refused the previous token; trying the new one")
            if problem.kind == "stranger" and sequence > self._joined_as:
                self._stranger = str(problem.error)
            if problem.kind == "other_defaults":
                self._note()  # the next link of this incarnation numbers its messages after this file
            raise problem.as_error()
        return dict(message.body["reply"])

    def _reload_key(self) -> None:
        if self._token_file is not None:
            self._token_file.reload()
            if self._outbox.key != self._token_file.key:
                self._outbox.key = self._token_file.key
                self._rekeyed_as = self._sequence

    def _drop(self, *kinds: str) -> None:
        """Close these requests and delete their files. The hub cancels a request whose file has disappeared."""
        for kind in kinds:
            request = self._requests.pop(kind, None)
            if request is not None:
                self._delete(request.sequence)

    def _delete(self, sequence: int) -> None:
        self._outbox.remove(lambda n: (n.member, n.sequence) == (self._member, sequence))

    def _done(self, message: Message) -> None:
        """Let the hub delete a message, by listing it in the next heartbeat."""
        self._read.add(str(message.name))

    def _look(self) -> None:
        """Hand the hub's new messages to their requests. The caller holds the lock."""
        if time.monotonic() - self._looked_at < LOOK_S:
            return
        for found in self._inbox.scan():
            message = found if found.proven else as_refusal(found)
            if message is None:
                self._discard(found)
                continue
            name = message.name
            self.heard = time.monotonic()
            if name.member != self._member:
                # Release only a predecessor's messages. A successor still needs its own.
                is_before_rejoin = self._member.incarnation.startswith(f"{name.member.incarnation}+")
                if message.started < self._started or is_before_rejoin:
                    self._done(message)
                continue
            if name.kind == NOTE:
                if name.sequence > self._note_seen:
                    self._note_seen = name.sequence
                    self._take_note(HubNote.from_json(message.body))
                continue
            request = self._requests.get(name.kind)
            if request is None or request.sequence != name.sequence or request.answer is not None:
                self._done(message)  # response to an obsolete request
            else:
                request.answer = message
        self._looked_at = time.monotonic()
        if self._inbox.refused and self._looked_at - self._noted_at >= self._notes_s:
            self._note()

    def _proves(self, island: int, data: bytes, proof: str) -> bool:
        """Return whether the author of a message holds this island's token, which may have just been replaced."""
        if not self._outbox.key:
            return True
        if not self._is_hubs_proof(data, proof):
            self._reload_key()
        return self._is_hubs_proof(data, proof)

    def _is_hubs_proof(self, data: bytes, proof: str) -> bool:
        return is_same_proof(proof, proof_of(reply_key(self._outbox.key), data))

    def _discard(self, message: Message) -> None:
        """Ask again for what a message without a proof would answer. Either side may have a new token since."""
        name = message.name
        request = self._requests.get(name.kind)
        if request is not None and (name.member, name.sequence) == (self._member, request.sequence):
            if request.answer is not None:
                return  # the hub would delete the true answer along with this message
            request.lost = True
        if name.kind != NOTE:
            self._done(message)

    def _take_note(self, note: HubNote) -> None:
        read = set(note.read)
        # The mirror copies an intact original again by itself. Only a damaged one must be rewritten.
        refused = {n for n in note.refused if not self._outbox.intact(n)}
        self._outbox.collect(self._member.island, read)
        for name in map(Name.parse, refused):
            for request in self._requests.values():
                if name is not None and (name.member, name.sequence) == (self._member, request.sequence):
                    request.lost = request.sent
        self._noted_wait = Wait(note.why, awaited=note.holdup)
        self._awaited = note.awaited
        self._fastest = note.fastest
        self._lr_scales = note.lr_scales
        self._awaited_until = time.monotonic() + AWAITED_S
        if note.stranger and note.noted > self._joined_as:
            self._stranger = note.stranger


def as_refusal(message: Message) -> Message | None:
    """Reduce a message without a proof to ``Problem.without_proof``, or return None if nothing of it counts."""
    if message.name.kind == NOTE:
        return None
    try:
        problem = Problem.from_json(message.body.get("refusal") or {}).without_proof()
    except ValueError:
        return None
    return None if problem is None else replace(message, body={"refusal": problem.to_json()}, parts={})


def is_same_join(sent: Mapping[str, Any], body: Mapping[str, Any]) -> bool:
    """Whether the answer to a sent join request also answers a later one.

    A decoupled island trains on while it rejoins. If each step made a new request, every answer would arrive too late.
    """
    return {**sent, "step": 0} == {**body, "step": 0}


def bytes_in(folder: Path, prefixes: tuple[str, ...]) -> int:
    """Sum the sizes of the files below a folder whose names begin with a prefix, also after a mirror's leading dot."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            if name.lstrip(".").startswith(prefixes):
                with suppress(OSError):  # the mirror has just renamed it
                    total += os.lstat(os.path.join(parent, name)).st_size
    return total


def _read_attached(message: Message | None, label: str, into: Upload, what: str) -> None:
    """Copy a message's part into a buffer. Raises Unreachable, which calls the part ``what``."""
    if message is None or label not in message.parts:
        raise Unreachable(f"{what} was not attached to the hub's response")
    try:
        read_part(message.parts[label], into.data)
    except (OSError, Damaged) as error:
        raise Unreachable(f"{what}: {error}") from error


def read_part(path: Path, into: torch.Tensor) -> None:
    """Fill a flat uint8 tensor, sharded or not, with a part's bytes. Raises Damaged or OSError."""
    if path.lstat().st_size != into.nbytes:
        raise Damaged(f"{path} is not {into.nbytes} bytes long")
    if not isinstance(into, ShardedTensor):
        read_into(path, memory_of(into))
        return
    buffer = buffer_pool.empty(min(WINDOW, into.nbytes), torch.uint8)
    for start in range(0, into.nbytes, WINDOW):
        window = buffer[: into.nbytes - start]
        read_into(path, memory_of(window), start)
        copy_bytes(into, window, start, "relay")


def offered(message: Message) -> Answer:
    """Build the GET /state response from a message with an attached state."""
    offer = message.body.get("offer") or message.body["reply"]
    return {**offer, "log": "entries" in offer}


@register_transport("spool")
class SpoolTransport(HubTransport):
    """The slots, the joining and the healing are those of ``HubTransport``; only the link differs."""

    notes_s = NOTES_S
    withdraw_s = 10.0  # a working mirror takes a few seconds each way
    offline_timeout_s = 0.0  # only the user knows how long the site's mirror may pause
    can_return = False  # the hub takes later files of an incarnation that has left for replays
    passes = 1  # the island learns of newer commits with its first slot

    @property
    def offline_s(self) -> float:
        link = self._connection.link
        return time.monotonic() - link.heard if isinstance(link, SpoolLink) else 0.0

    @property
    def lacks_coordinator(self) -> bool:
        # The link answers heartbeats itself, so ``is_cut_off`` never shows an outage.
        return self.offline_s > SILENT_S

    @property
    def address(self) -> str:
        return f"the hub through the spool {self._connection.url}"

    def _require_address(self) -> None:
        if not self._config.dir:
            raise UserError(
                'transport.dir is empty: with transport.kind = "spool" it names the folder that is mirrored to the hub'
            )

    def connect(self, hello: Hello) -> Link:
        def holds() -> dict[str, Any]:
            described = self._session.published.describe()
            return {"fragments": described["fragments"], "key": state_key(described)}

        folder = Path(self._config.dir)
        token = TokenFile(self._config.token_file)
        transferred = self._connection.count_transfer
        return SpoolLink(
            folder,
            hello.run_id,
            hello.member,
            hello.started,
            holds,
            self.notes_s,
            token.key,
            transferred,
            token,
        )
