"""The limit on connections, and the log handlers of a process with a server."""

import logging
import socket
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from torchtitan_diloco.net.http import server as http_server


def test_only_open_connections_count_towards_the_limit(monkeypatch, caplog):
    monkeypatch.setattr(http_server, "CONNECTIONS", 2)  # fewer than the files that any process has open
    with ExitStack() as stack:
        server = stack.enter_context(http_server.ListeningSocket(socket.create_server(("127.0.0.1", 0))))

        def connect():
            stack.enter_context(socket.create_connection(server.getsockname()))
            return stack.enter_context(closing(server.accept()[0]))

        first, _ = connect(), connect()
        with pytest.raises(BlockingIOError):
            connect()
        assert "the limits are 2 connections" in caplog.text
        first.close()
        connect()
        with pytest.raises(BlockingIOError):
            connect()


def test_a_server_closes_no_log_handler_of_its_process():
    handler = logging.Handler()
    handler.close = Mock()
    http_server.http_server(Mock())
    handler.close.assert_not_called()
