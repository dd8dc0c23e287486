"""What an island does when it is behind the hub."""

from unittest.mock import Mock

from tests.helpers.hub_requests import fresh_state
from torchtitan_diloco.exchange.hub_client.follower import Follower
from torchtitan_diloco.exchange.hub_client.state_transfer import TIMED_RESULTS, StateTransfer
from torchtitan_diloco.net.hub_protocol import StateOffer
from torchtitan_diloco.semi_sync.methods.decoupled import uplink


def test_slow_outer_steps_cause_one_state_download_until_the_island_is_level(monkeypatch):
    ahead = fresh_state().describe() | {"slot": 9}
    monkeypatch.setattr(StateOffer, "from_json", lambda _: Mock(state=ahead, log=False, present=()))
    transfer = StateTransfer(Mock(), Mock(), Mock(), passes=3)
    transfer._clock = Mock()
    transfer._downloader.take = download = Mock(return_value=1)
    log = transfer.log
    log.apply = Mock()
    log._timed = TIMED_RESULTS
    log._download.add(1e-6)
    log._outer_step.add(100.0)
    source = Mock(log=log, reload=transfer.reload)
    follower = Follower(source, fresh_state(), gated=False, prepare=Mock())
    for entries, downloads in [(9, 1), (9, 1), (5, 1), (2, 1), (9, 2)]:
        source.long_poll.return_value = {"entries": entries * [{"record": {"slot": 0, "nbytes": 1}}]}
        follower._poll_results()
        assert download.call_count == downloads


def test_the_stale_alert_names_the_mirrors_period(monkeypatch):
    monkeypatch.setattr(uplink, "STALE_S", -1.0)
    trace = Mock()
    link = uplink.Uplink(trace, "the spool")
    for _ in range(3):
        link.discounted(0.25, fragments=1)
    kind, text = trace.alert.call_args.args
    assert kind == "stale" and "every_s in [[hub.mirrors]]" in text
