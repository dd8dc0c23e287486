"""An island takes the defaults of a peer that takes precedence, and then joins again as the same incarnation."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch

from tests.helpers import gossip, replicas
from tests.helpers.timeouts import HANG_S, until
from tests.integration.exchange.test_gloo_bootstrap import with_history
from tests.integration.exchange.test_gloo_transport import Gateway, leave
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.diloco import IslandConfig, TransportConfig
from torchtitan_diloco.errors import OtherDefaults, UserError
from torchtitan_diloco.exchange.gossip.remote import DirectMailbox
from torchtitan_diloco.exchange.transport import Hello

OLD, NEW = {"semi_sync.apply": "replace"}, {"semi_sync.apply": "rebase"}


def join(gateway, defaults, islands=2, settings=None, **more):
    """Join with a file that leaves its ``settings`` to the defaults."""
    settings = settings or defaults.values
    hello = Hello(gateway.island, "only", 1.0, "run", islands, settings, 0, defaults=defaults, **more)
    return gateway.transport.join(hello, gateway.state)


def join_twice(lighthouse, island, islands=2):
    """Do as the trainer does at a site without a stored run. Return its gateway, and the defaults that it took."""
    first = Gateway(lighthouse, island, 2.0)
    with pytest.raises(OtherDefaults) as raised:
        join(first, RunDefaults(NEW), islands)
    first.transport.leave("failure")
    second = Gateway(lighthouse, island, 2.0)
    join(second, raised.value.defaults, islands)
    return second, raised.value.defaults


@pytest.mark.parametrize("comes_first", [True, False], ids=["first", "last"])
@pytest.mark.parametrize("island", [0, 1])
@pytest.mark.parametrize("kind", ["resumed", "branch"])
def test_a_waiting_island_gives_its_defaults_to_a_purged_one(kind, island, comes_first, patient_lighthouse):
    holder = with_history(patient_lighthouse, island, 1.0, slots=3 * (kind == "resumed"))
    calls = [
        partial(
            join,
            holder,
            RunDefaults(OLD, DefaultsSource.ORIGIN if kind == "branch" else DefaultsSource.RELEASE),
        ),
        partial(join_twice, patient_lighthouse, 1 - island),
    ]
    with ThreadPoolExecutor(2) as pool:
        futures = {}
        for call in calls if comes_first else reversed(calls):
            futures[call] = pool.submit(call)
            time.sleep(0.5)
        joined, (purged, taken) = (futures[call].result(HANG_S) for call in calls)
    assert taken == RunDefaults(OLD, DefaultsSource.ORIGIN if kind == "branch" else DefaultsSource.RUN)
    assert joined.present == (0, 1) and holder.state.describe() == purged.state.describe()
    leave(holder, purged)


def test_a_new_site_takes_the_defaults_of_a_running_island(patient_lighthouse):
    running = Gateway(patient_lighthouse, 0, 1.0)
    join(running, RunDefaults(OLD), islands=1)
    added, taken = join_twice(patient_lighthouse, 1, islands=1)
    assert taken == RunDefaults(OLD, DefaultsSource.RUN)
    for gateway in (running, added):
        gateway.offer(1.0)
    assert [gateway.settle().participants for gateway in (running, added)] == [(0, 1)] * 2
    leave(running, added)


def test_an_island_that_has_trained_keeps_its_defaults_and_is_judged_by_its_settings(patient_lighthouse):
    running, agreeing, other = (Gateway(patient_lighthouse, island) for island in range(3))
    join(running, RunDefaults(OLD), islands=1)
    join(agreeing, RunDefaults(NEW), islands=1, settings=OLD, is_rejoining=True)
    with pytest.raises(UserError, match=r"must agree on semi_sync\.apply"):
        join(other, RunDefaults(NEW, DefaultsSource.RUN), islands=1)
    leave(running, agreeing, other)


@pytest.mark.parametrize("holder", [0, 1])
def test_gossip_passes_the_defaults_on(holder, patient_lighthouse):
    def island(number, defaults):
        mailbox = partial(DirectMailbox, IslandConfig(id=number), patient_lighthouse, TransportConfig())
        return gossip.Island(
            number, gossip.config_of(2), mailbox, 4, settings=defaults.values, defaults=defaults
        )

    first = island(holder, RunDefaults(OLD, DefaultsSource.ORIGIN))
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(first.run)
        with pytest.raises(OtherDefaults) as raised:
            island(1 - holder, RunDefaults(NEW)).run()
        second = island(1 - holder, raised.value.defaults)
        second.run()
        training.result(HANG_S)
    assert raised.value.defaults.values == OLD and first.flat.equal(second.flat)


@pytest.mark.parametrize("holder", [0, 1])
def test_sync_passes_the_defaults_on(holder, tmp_path):
    with replicas.lighthouse() as address, ThreadPoolExecutor(2) as pool:

        def island(number, defaults):
            return replicas.Learner(number, address, tmp_path, settings=defaults.values, defaults=defaults)

        first, purged = (
            island(holder, RunDefaults(OLD, DefaultsSource.ORIGIN)),
            island(1 - holder, RunDefaults(NEW)),
        )
        training = pool.submit(first.run)
        pool.submit(purged.run)
        until(lambda: purged.raised)
        assert isinstance(purged.raised, OtherDefaults)
        second = island(1 - holder, purged.raised.defaults)
        second.run()
        training.result(HANG_S)
    assert (first.raised, second.raised) == (None, None)
    assert len(second.made) == replicas.STEPS and torch.equal(first.weights, second.weights)
