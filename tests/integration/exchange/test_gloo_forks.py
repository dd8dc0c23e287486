"""Diverged lineages over real Lighthouses: islands are partitioned and then reconnect."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from tests.helpers.link_failures import Proxy
from tests.helpers.restored_islands import BOTH, Learner, go_on, network, sides_of_a_fork
from tests.integration.exchange.conftest import serve
from tests.integration.exchange.test_gloo_bootstrap import with_history
from tests.integration.exchange.test_gloo_transport import Gateway, leave, together
from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.gloo.transport import GlooTransport
from torchtitan_diloco.exchange.transport import Outcome
from torchtitan_diloco.outer.history.lineage import have_diverged
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.outer_state import OuterParts


@pytest.fixture
def another_lighthouse() -> Iterator[LighthouseConfig]:
    yield from serve()


def alone(gateway: Gateway, slots: int, steps: int = 4) -> OuterState:
    """Commit so many slots by itself; what it then holds."""
    for _ in range(slots):
        gateway.offer(1.0, steps=steps)
        assert gateway.settle().participants == (gateway.island,)
    return gateway.state.copy()


def test_islands_that_ask_two_lighthouses_both_end_and_report_who_is_there(
    lighthouse: LighthouseConfig, another_lighthouse: LighthouseConfig
) -> None:
    """Neither founds a run of its own: the number of islands is the run's, and each sees one."""
    places = [replace(place, patience_s=1.5) for place in (lighthouse, another_lighthouse)]
    gateways = [Gateway(place, island) for island, place in enumerate(places)]
    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(gateway.join, 2) for gateway in gateways]
        for island, future in enumerate(futures):
            with pytest.raises(Resumable, match=rf"for 2 islands; islands present: {island}$"):
                future.result(timeout=20)
    leave(*gateways)


@pytest.mark.parametrize("steps", [(4, 6), (6, 4)], ids=["newcomer-has-more", "run-has-more"])
def test_when_islands_meet_that_have_diverged_all_take_the_history_with_more_tokens(
    steps: tuple[int, int], lighthouse: LighthouseConfig, another_lighthouse: LighthouseConfig
) -> None:
    """The run goes on at one Lighthouse; the other island, which has committed three slots elsewhere, comes to it."""
    a, b = (with_history(place, i, 1.0, 0) for i, place in enumerate((lighthouse, another_lighthouse)))
    a.join(1)
    b.join(1)
    here, there = alone(a, 3, steps[0]), alone(b, 3, steps[1])
    leave(b)
    newcomer = Gateway(lighthouse, 1)
    newcomer.state = there.copy()
    joined = newcomer.join(1)
    more = there if steps[1] > steps[0] else here
    if more is there:
        assert joined.heals == ()
        assert newcomer.state.describe()["fragments"] == there.describe()["fragments"]
        newcomer.offer(1.0)
        a.offer(1.0)
        behind, committed = together(a.settle, newcomer.settle)
        assert isinstance(behind, Outcome) and isinstance(committed, Outcome)
        assert (behind.status, committed.participants) == ("behind", (1,))
        deadline = time.monotonic() + 20
        while a.state.slot < newcomer.state.slot:
            assert a.transport.heal(a.state).heals or time.monotonic() < deadline
        assert have_diverged(here.describe(), a.state.describe())
    else:
        assert [heal.source for heal in joined.heals] == [0]
        assert have_diverged(there.describe(), newcomer.state.describe())
    assert not have_diverged(more.describe(), a.state.describe())
    assert a.state.describe() == newcomer.state.describe()
    assert torch.equal(a.state.states[0].anchor, newcomer.state.states[0].anchor)
    for gateway in (a, newcomer):
        gateway.offer(1.0)
    assert {o.participants for o in (a.settle(), newcomer.settle())} == {(0, 1)}
    leave(a, newcomer)


@pytest.mark.parametrize("tokens, loser", [(1000, 0), (1, 1)], ids=["newcomer-has-more", "run-has-more"])
def test_over_real_sockets_the_loser_keeps_its_history_and_names_it(
    tokens: int, loser: int, lighthouse: LighthouseConfig, tmp_path: Path
) -> None:
    """Island 0 founds the run alone and trains on; island 1 comes with a history of its own."""
    config = SemiSyncConfig(sync_every=1, num_islands=2, found="any")
    impatient = replace(lighthouse, patience_s=1.0)

    def learner(island: int, place: LighthouseConfig) -> Learner:
        made = Learner(island, tmp_path, network(), config=config, value=float(island))
        gloo = lambda merge: GlooTransport(IslandConfig(id=island), place, TransportConfig(), merge)
        made.method.setup.make_transport = gloo
        return made

    a = learner(0, impatient)
    a.join()
    a.train(3)
    b = learner(1, lighthouse)
    state = b.fresh()
    go_on(state, 4, tokens, islands=(1,))
    b.restore(state)
    lost = [a.outer.copy(), state]
    with ThreadPoolExecutor(2) as pool:
        joining = pool.submit(b.join)
        joining.result(timeout=30)
        ends = [pool.submit(island.train, 12) for island in (a, b)]
        for end in ends:
            end.result(timeout=60)
    assert a.outer.describe() == b.outer.describe()
    assert a.events("round")[-1]["participants"] == [0, 1]
    keeper, winner = (a, b)[loser], (a, b)[1 - loser]
    (folder,) = keeper.forks()
    saved = OuterParts().read(folder)
    assert saved is not None and saved[0]["outer"] == lost[loser].describe()
    (event,) = keeper.events("error")
    assert event["kind"] == "fork" and str(folder) in event["message"]
    assert winner.forks() == winner.events("error") == []
    for island in (a, b):
        island.method.leave("drain")


@pytest.mark.timed
def test_an_island_that_continued_alone_without_its_lighthouse_joins_the_others_again_at_their_slot(
    lighthouse: LighthouseConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has more slots and fewer tokens. Nobody would get past the slots that it has behind it."""
    # A Lighthouse that has kept its marks would not let the others begin a second history.
    monkeypatch.setattr("torchtitan_diloco.exchange.gloo.marker.Marker.read", lambda marker: [])
    proxy = Proxy(int(lighthouse.address.rsplit(":", 1)[1]))
    through = replace(lighthouse, address=f"http://127.0.0.1:{proxy.port}")

    def learner(island: int, place: LighthouseConfig, founders: int, tokens: int) -> Learner:
        config = SemiSyncConfig(sync_every=1, num_islands=founders)
        made = Learner(island, tmp_path, network(), config=config, tokens=tokens)
        transport = lambda merge: GlooTransport(IslandConfig(id=island), place, TransportConfig(), merge)
        made.method.setup.make_transport = transport
        return made

    alone = learner(2, through, founders=1, tokens=1)
    alone.join()
    alone.train(2)
    proxy.cut(seconds=10.0)
    back_at = time.monotonic() + 10.0
    time.sleep(lighthouse.heartbeat_timeout_s + 1.0)  # the Lighthouse has forgotten it
    others = [learner(island, lighthouse, founders=2, tokens=100) for island in (0, 1)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(Learner.join, others))
        list(pool.map(lambda each: each.train(4), others))
        alone.train(9)
        assert time.monotonic() < back_at, "it was to be cut off for longer than this takes"
        time.sleep(back_at - time.monotonic() + 1.0)
        for steps in (40, 44):  # it may take until the first of them is over
            for end in [pool.submit(each.train, steps) for each in (*others, alone)]:
                end.result(timeout=60)
    assert alone.outer.describe() == others[0].outer.describe() == others[1].outer.describe()
    assert [len(each.forks()) for each in (*others, alone)] == [0, 0, 1]
    assert others[0].events("round")[-1]["participants"] == [0, 1, 2]
    for each in (*others, alone):
        each.method.leave("drain")


def test_an_island_that_has_trained_on_its_side_of_a_fork_takes_the_side_with_more_tokens_that_comes_back(
    lighthouse: LighthouseConfig, tmp_path: Path
) -> None:
    """It has more tokens in the fragment that is sent next, whose slot it commits by itself; nobody else gets past that."""
    learners = sides_of_a_fork(tmp_path, network())
    for learner in learners:
        learner.method.setup.make_transport = lambda merge, i=learner.island: GlooTransport(
            IslandConfig(id=i), replace(lighthouse, patience_s=1.0), TransportConfig(), merge
        )
    running, *back = learners
    running.join()
    running.train(6)
    for learner in back:
        learner.join()
    with ThreadPoolExecutor(3) as pool:
        for steps in (40, 44):  # progress marks can delay its rejoin until the first of them is over
            for end in [pool.submit(learner.train, steps) for learner in learners]:
                end.result(timeout=60)
    assert running.outer.describe() == back[0].outer.describe() == back[1].outer.describe()
    assert [len(learner.forks()) for learner in learners] == [1, 0, 0]
    assert running.events("round")[-1]["participants"] == [0, 1, 2]
    for learner in learners:
        learner.method.leave("drain")


def test_islands_that_have_ended_a_run_apart_report_it_once_they_are_started_together(
    lighthouse: LighthouseConfig, tmp_path: Path
) -> None:
    """Each has a final model of its own, and nothing is left to exchange."""
    config = SemiSyncConfig(sync_every=1, num_islands=2)
    learners = [Learner(i, tmp_path, network(), config=config, steps_of_run=6) for i in BOTH]
    for learner in learners:
        state = learner.fresh()
        go_on(state, 4, tokens=20)
        go_on(state, 2, tokens=10, islands=(learner.island,))
        learner.restore(state)
        learner.method.setup.make_transport = lambda merge, i=learner.island: GlooTransport(
            IslandConfig(id=i), lighthouse, TransportConfig(), merge
        )

    def start_again(learner: Learner) -> None:
        learner.join()
        assert learner.method.complete() and learner.step == 6
        learner.method.leave("done")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(start_again, learners, timeout=60))
    told = [event for learner in learners for event in learner.events("error")]
    assert 1 <= len(told) <= 2, "who is gone already cannot be asked"
    for event in told:
        assert event["kind"] == "fork" and "(island " in event["message"]
        assert f"with another history than islands [{1 - event['island']}]" in event["message"]
