"""A Lighthouse for the tests whose gateways run in this process."""

from collections.abc import Iterator

import pytest

from tests.helpers.optional_torchft import lighthouse_server
from torchtitan_diloco.config.schema.diloco import LighthouseConfig


def serve(timeout_s: float = 2.0, join_timeout_s: float = 0.3) -> Iterator[LighthouseConfig]:
    """timeout_s: silence after which an island counts as gone. join_timeout_s: see ``LighthouseConfig``."""
    server = lighthouse_server(
        bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=int(1000 * join_timeout_s), quorum_tick_ms=20,
        heartbeat_timeout_ms=int(1000 * timeout_s),
    )  # fmt: skip
    port = server.address().rsplit(":", 1)[1]
    yield LighthouseConfig(
        address=f"http://127.0.0.1:{port}", heartbeat_interval_s=0.2, heartbeat_timeout_s=timeout_s, quorum_interval_s=0.05,
        patience_s=30.0,
    )  # fmt: skip
    server.shutdown()


@pytest.fixture
def lighthouse() -> Iterator[LighthouseConfig]:
    """For tests in which islands die or come back: the others notice soon."""
    yield from serve()


@pytest.fixture
def patient_lighthouse() -> Iterator[LighthouseConfig]:
    """For all others: a machine that is busy for seconds makes no island miss a slot, and no exchange start anew."""
    yield from serve(8.0, 8.0)
