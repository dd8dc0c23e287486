"""A finished island logs its wait for a lost peer, so that it does not appear hung."""

import logging
from types import SimpleNamespace

import pytest

from tests.helpers.access import KEY
from torchtitan_diloco.config.schema.diloco import LighthouseConfig
from torchtitan_diloco.exchange.gloo import state_transfer
from torchtitan_diloco.exchange.gloo.connection import Connection
from torchtitan_diloco.exchange.gloo.state_transfer import StateTransfer
from torchtitan_diloco.semi_sync.methods.sync import quorum
from torchtitan_diloco.semi_sync.methods.sync.quorum import Quorum

SAID = "this island has finished; waiting at most 0.3 s for the unfinished islands [1]"


@pytest.fixture(autouse=True)
def short(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(state_transfer, "LINGER_S", 0.3)
    monkeypatch.setattr(quorum, "LINGER_S", 0.3)
    caplog.set_level(logging.INFO)


def gateway(known: set[int]) -> StateTransfer:
    connection = Connection(LighthouseConfig(), KEY, lambda: True)
    connection.membership = SimpleNamespace(peers=[], describe=lambda: SimpleNamespace(island=0))
    connection.known = known
    states = StateTransfer(connection, lambda waiting: None)
    states.server = SimpleNamespace(last_served=0.0)
    return states


def test_gloo_reports_once_whom_it_stays_for(caplog: pytest.LogCaptureFixture) -> None:
    gateway(set()).finish()
    assert not caplog.messages
    gateway({0, 1}).finish()
    assert len(caplog.messages) == 1 and caplog.messages[0].startswith(SAID)


def test_sync_reports_whom_it_stays_for(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    alone = Quorum.__new__(Quorum)
    monkeypatch.setattr(alone, "_stay", lambda expected, limit_s: None, raising=False)
    alone._known, alone.members = {0}, {0: {}}
    alone.linger()
    assert not caplog.messages
    alone._known = {0, 1}
    alone.linger()
    assert len(caplog.messages) == 1 and caplog.messages[0].startswith(SAID)
