"""A gloo group knows its own connections and touches no others."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from torchtitan_diloco.exchange.gloo.process_group import GroupConnections, group_on


def connect(host: str = "127.0.0.1") -> tuple[list[dist.ProcessGroup], GroupConnections]:
    """Return both members of a group, and the connections of the first."""
    store, links = dist.HashStore(), [GroupConnections(), GroupConnections()]
    with ThreadPoolExecutor(2) as pool:
        groups = pool.map(
            lambda rank: group_on(host, store, rank, 2, timedelta(seconds=60), links[rank]), (0, 1)
        )
        return list(groups), links[0]


@pytest.mark.parametrize("host, family", [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_polling_and_cutting_do_not_scan_the_process(host: str, family: socket.AddressFamily) -> None:
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        pytest.skip(f"this machine lacks {host}")
    groups, links = connect(host)
    with mock.patch.object(os, "listdir", side_effect=AssertionError("scanned all descriptors")):
        with links.in_full_packets():
            assert not links.lost()
        work = groups[0].recv([torch.empty(1)], 1, 0)
        assert links.cut() == 1
        with pytest.raises(RuntimeError):
            work.wait()
        del groups, work
        assert links.lost()


def test_a_server_that_starts_at_the_same_time_is_not_adopted() -> None:
    create, pairs = dist.ProcessGroupGloo.create_device, []
    with ExitStack() as stack:

        def create_beside_a_server(**options: Any) -> Any:
            server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            client = stack.enter_context(socket.create_connection(server.getsockname()))
            pairs.append((client, stack.enter_context(server.accept()[0])))
            return create(**options)

        with mock.patch.object(dist.ProcessGroupGloo, "create_device", create_beside_a_server):
            _groups, links = connect()
        assert links.cut()
        for client, accepted in pairs:
            client.sendall(b"open")
            assert accepted.recv(4) == b"open"


def test_a_reused_descriptor_is_left_alone() -> None:
    groups, links = connect()
    del groups
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        for _ in range(32):
            stack.enter_context(socket.create_connection(server.getsockname()))
        assert links.cut() == 0
