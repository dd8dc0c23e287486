"""Copy an island's outer state to a joining island while training continues.

The joiner names its source in its status, and then requests each message, so the state never piles up in an inbox.
"""

import json
from collections.abc import Callable
from typing import Any

import torch

from torchtitan_diloco.exchange.gossip.channel import MESSAGE_VALUES, Channel, tensor_of
from torchtitan_diloco.exchange.gossip.mailbox import Mailbox
from torchtitan_diloco.net.inbox import UNORDERED, Status
from torchtitan_diloco.outer.digest import is_finite

WATCH_S = 0.05

Snapshot = tuple[dict[str, Any], dict[str, torch.Tensor]]
"""JSON metadata, and flat float32 tensors that are never modified."""


def serve_state(mailbox: Mailbox, snapshot: Callable[[], Snapshot]) -> None:
    """Answer requests for this island's state until the mailbox stops."""
    served = set()
    while not mailbox.stopped.wait(WATCH_S):
        for peer in mailbox.peers().values():
            if peer.source == mailbox.status.island and (peer.member, peer.request) not in served:
                served.add((peer.member, peer.request))
                mailbox.start_thread("gossip-state", _send, mailbox, peer, snapshot())


def _send(mailbox: Mailbox, peer: Status, snapshot: Snapshot) -> None:
    channel = Channel(mailbox, UNORDERED, {peer.island: peer})
    description, tensors = snapshot
    sizes = {name: len(flat) for name, flat in tensors.items()}
    channel.send(peer.island, f"state:{peer.request}", json.dumps([description, sizes]).encode())
    pieces = _pieces(tensors, peer.request)

    def send(topic: str) -> None:
        if channel.receive(peer.island, f"get:{topic}") is not None:
            channel.send(peer.island, topic, pieces[topic].numpy().tobytes())

    channel.in_parallel(send, pieces)


def fetch_state(mailbox: Mailbox, source: Status) -> Snapshot:
    """Download the state of ``source``. Raises ConnectionError."""
    peer = source.island
    request = mailbox.status.request + 1  # part of each topic, so that messages of an earlier try are ignored
    channel = Channel(mailbox, UNORDERED, {peer: source})
    mailbox.update(source=peer, request=request)
    header = channel.receive(peer, f"state:{request}")
    description, sizes = json.loads(header) if header else ({}, {})
    tensors = {name: torch.empty(size, dtype=torch.float32) for name, size in sizes.items()}
    pieces = _pieces(tensors, request)

    def fetch(topic: str) -> None:
        channel.send(peer, f"get:{topic}", b"")
        data = channel.receive(peer, topic, pieces[topic].nbytes)
        if data is None:
            return
        pieces[topic].copy_(tensor_of(data))
        if not is_finite(pieces[topic]):
            channel.drop(peer, "its state is not finite")

    channel.in_parallel(fetch, pieces)
    mailbox.update(source=-1)
    if channel.missed:
        raise ConnectionError(f"cannot fetch the state of island {peer}: {channel.missed[peer]}")
    return description, tensors


def _pieces(tensors: dict[str, torch.Tensor], request: int) -> dict[str, torch.Tensor]:
    return {
        f"state:{request}:{name}:{i}": piece
        for name, flat in tensors.items()
        for i, piece in enumerate(torch.split(flat, MESSAGE_VALUES))
    }
