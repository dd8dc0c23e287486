"""The advice for an island that the hub rejects after it has joined."""

import pytest

from torchtitan_diloco.errors import HubRefusal, HubUnavailable, UserError
from torchtitan_diloco.exchange.hub_client.connection import RetryPolicy
from torchtitan_diloco.net.errors import RequestError


@pytest.mark.parametrize("kind, is_revoked", [("forbidden", True), ("refused", False)])
def test_a_revoked_island_does_not_advise_restarting_the_hub(kind, is_revoked, caplog):
    now = [0.0]
    policy = RetryPolicy(1, "island-1.token", 60, lambda: now[0])
    status = policy.hear(RequestError(kind, "no"), member=True)
    now[0] = 61
    with pytest.raises(HubUnavailable) as stopped:
        policy.hear(RequestError(kind, "no"), member=True)
    for text in (status, caplog.text, str(stopped.value)):
        assert ("revoked" in text, "restart the hub" in text) == (is_revoked, not is_revoked)


@pytest.mark.parametrize("kind", ["forbidden", "refused", "untrusted", "malformed", "unseated"])
def test_a_joining_island_exits_at_once_and_only_an_eviction_is_final(kind):
    with pytest.raises(UserError) as refused:
        RetryPolicy(1, "island-1.token", 60).hear(RequestError(kind, "no"), member=False)
    assert isinstance(refused.value, HubRefusal) == (kind != "unseated")
