"""The advice for an island that the hub rejects after it has joined."""

import pytest

from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.hub_client.retry import RetryPolicy
from torchtitan_diloco.net.errors import RequestError


@pytest.mark.parametrize("kind, is_revoked", [("forbidden", True), ("refused", False)])
def test_a_revoked_island_does_not_advise_restarting_the_hub(kind, is_revoked, caplog):
    now = [0.0]
    policy = RetryPolicy(1, "island-1.token", 60, lambda: now[0])
    status = policy.hear(RequestError(kind, "no"), member=True)
    now[0] = 61
    with pytest.raises(Resumable) as stopped:
        policy.hear(RequestError(kind, "no"), member=True)
    for text in (status, caplog.text, str(stopped.value)):
        assert ("revoked" in text, "restart the hub" in text) == (is_revoked, not is_revoked)
