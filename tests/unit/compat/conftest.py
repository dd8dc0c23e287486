"""Fixtures for the tests that read and resume what earlier releases stored."""

import pytest


@pytest.fixture(autouse=True)
def wait_for_every_result(monkeypatch):
    """Keep an island from training on when its hub seems cut off under load, because the stored losses have no outage."""
    monkeypatch.setattr("torchtitan_diloco.exchange.hub_client.session.Session.is_cut_off", False)
