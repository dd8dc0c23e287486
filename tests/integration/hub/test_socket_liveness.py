"""After any faults have ended, every island's work is merged again. With real sockets, TLS and a faulty proxy."""

import pytest

from tests.helpers.liveness.search import searching
from tests.helpers.liveness.sockets import SocketDeployment
from tests.helpers.seeds import single_seeds
from torchtitan_diloco.exchange.hub_client import http

FAULTS, FAULTS_S = 6, 6.0
INTERVALS, TIMEOUTS_S = 10, 30.0
"""After the faults, three merges of every island and fragment take at most these intervals plus this time."""


def run_seed(folder, seed):
    """Odd seeds leave the islands their timeout. In the others, the client must recover by itself."""
    with searching(SocketDeployment, folder, seed, unmerged_timeout_s=seed % 2 * 4.0) as search:
        limit_s = INTERVALS * search.interval_s + TIMEOUTS_S
        search.require_merges(limit_s, merges=1)
        search.inject(FAULTS, FAULTS_S)
        took_s = search.require_merges(limit_s)
        search.require_sound_history()
    return took_s / limit_s


@pytest.mark.parametrize("seed", single_seeds(ci=0, slow=3, release=5, sweep=100))
def test_every_island_is_merged_again_after_the_faults_end(tmp_path, seed):
    run_seed(tmp_path, seed)


@pytest.mark.release
@pytest.mark.timeout(1500)
def test_the_search_finds_connections_that_failed_handshakes_use_up(tmp_path, monkeypatch):
    """Without ``ClientPool``, each kind of request shares one client for good."""

    def shared_client(make):
        client = make()
        client.reset = lambda: None
        return client

    monkeypatch.setattr(http, "ClientPool", shared_client)
    with pytest.raises(AssertionError, match="are not merged"):  # noqa: PT012 - any seed may find it
        for seed in range(0, 40, 2):
            run_seed(tmp_path / str(seed), seed)
