"""Decoupled islands in threads, over a real hub."""

import copy
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from harness.events import events
from harness.hub_islands import together
from harness.spool_mirror import Mirror
from harness.threaded_run import ThreadIsland, serving
from tests.helpers.adam_toy import AdamToy, moments_of
from tests.helpers.decoupled import Toy, config_of
from tests.helpers.timeouts import until
from torchtitan_diloco.config.schema.diloco import SemiSyncConfig, TransportConfig
from torchtitan_diloco.config.schema.semi_sync import (
    CodecConfig,
    MergeConfig,
    OptimizerStateConfig,
    OuterConfig,
)
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import Ledger
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.hub_client.session import Session
from torchtitan_diloco.exchange.hub_client.slots import POLL_S
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.storage.store import DiskPolicy
from torchtitan_diloco.hub.workers.process import PoolConfig
from torchtitan_diloco.net.hub_commands import RemoteAmendments
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.tokens import accounts_of
from torchtitan_diloco.semi_sync import live_config
from torchtitan_diloco.semi_sync.methods.decoupled.gateway import Gateway
from torchtitan_diloco.store.tape import has_fused_rda, read_script, read_tape

ENDLESS = 100_000


class Island(ThreadIsland):
    def __init__(
        self, config: SemiSyncConfig, steps: int, i: int, at: str | Path, folder: Path, **more: Any
    ) -> None:
        toy = AdamToy if config.optimizer_state.periods else Toy
        self.toy, self.folder = toy(i, config.fragments), folder / f"island-{i}"
        spool = isinstance(at, Path)
        link = TransportConfig(kind="spool", dir=str(at)) if spool else TransportConfig(kind="hub", urls=[at])
        more = {"pace_s": 0.03 * (1 + i), "feed": self.toy, "ledger": Ledger(self.folder, i), **more}
        super().__init__(config, steps, i, self.toy.replica, self.toy.train, link, folder, **more)

    def merges_with(self, island: int) -> int:
        return sum(island in event["participants"] for event in events(self.folder, "round"))


Start = Callable[..., list[Island]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Join one island per hub address or spool folder."""
    started: list[Island] = []

    def join(
        config: SemiSyncConfig, steps: int, *places: Any, folder: Path = tmp_path, **more: Any
    ) -> list[Island]:
        islands = [Island(config, steps, i, at, folder, **more) for i, at in enumerate(places)]
        started.extend(islands)
        together([island.join for island in islands])
        return islands

    yield join
    for island in started:
        island.close()


def train(islands: list[Island], until: Callable[[], object] = lambda: False) -> None:
    together([lambda island=island: island.run(until) for island in islands])


def require_all(islands: list[Island], hub: HubServer) -> None:
    """Make the hub's slots wait for every island. It waits only for those whose step time it knows."""
    rounds, members = hub._hub.rounds, hub._hub.context.membership.members
    rounds._options = replace(rounds._options, quorum=len(islands))
    for island in islands:
        island.run(lambda island=island: island.toy.trained >= 2)
        until(lambda island=island: members[island.setup.island].step_s)


def finish(islands: list[Island]) -> torch.Tensor:
    """Skip to the last step of an endless run, and check that the islands end with one model and a clean audit."""
    if islands[0].setup.steps == ENDLESS:
        islands[0].step = ENDLESS - 1
    train(islands)
    assert all(torch.equal(island.toy.values(), islands[0].toy.values()) for island in islands)
    assert len({island.method.outer.lineage for island in islands}) == 1
    assert audit_run([islands[0].folder.parent]).problems == []
    return islands[0].toy.values()


def test_a_replay_with_other_timing_gives_the_same_bits(
    start: Start, tmp_path: Path, monkeypatch: Any
) -> None:
    settings = {"codec": CodecConfig(wire="int8", error_feedback=True, rounding="stochastic")}
    settings["merge"] = MergeConfig(method="rda")
    amendment = {"1": {"semi_sync.sync_every": 4, "semi_sync.outer.lr": 0.5}}
    with serving(None, log_size=1000) as hub, monkeypatch.context() as patch:
        patch.setattr(live_config, "asked", lambda folder: amendment)
        patch.setattr(Gateway, "carries_outage", lambda _, index, slot: 0 < slot < 8)
        islands = start(config_of(3, **settings), 60, *[hub.url] * 3)
        train(islands, lambda: islands[0].step >= 20)
        RemoteAmendments(hub.url).request({"semi_sync.outer.momentum": 0.5})
        recorded = finish(islands)
    assert all(len(events(island.folder, "amend")) == 2 for island in islands)
    assert has_fused_rda(str(tmp_path))
    config, script = config_of(3, {"replay": str(tmp_path)}, **settings), read_script(str(tmp_path))
    with serving(None, script=script) as hub:
        assert torch.equal(
            finish(start(config, 60, *[hub.url] * 3, folder=tmp_path / "again", pace_s=0)), recorded
        )
    # A replay also proposes a slot's amendments with a late delta that was sent before they were requested.
    again, first = (
        [line | {"asked": {}} if line["kind"] == "send" else line for line in read_tape(str(folder), 2)]
        for folder in (tmp_path / "again", tmp_path)
    )
    assert again == first and any(line.get("is_carried") for line in first)
    config.outer = OuterConfig(lr=0.1)
    with serving(None, script=script) as hub, pytest.raises(UserError, match="differs from the tape"):
        train(start(config, 60, *[hub.url] * 3, folder=tmp_path / "other"))


def test_a_replay_waits_for_an_island_that_is_slow_to_join(start: Start, tmp_path: Path, monkeypatch) -> None:
    """The first slot merges only island 0, whose delta now arrives before island 1 is admitted."""
    with serving(None, log_size=1000) as hub:
        islands = start(config_of(2), 24, hub.url, hub.url)
        islands[0].run(lambda: islands[0].merges_with(0))
        recorded = finish(islands)
    admit = Session.admit

    def slow_admit(session: Session, *arguments: Any, **named: Any) -> Any:
        if session._hello.island == 1 and not session.admitted:
            until(lambda: hub._hub.run.state.slot or hub._hub.rounds._complete(0))
        return admit(session, *arguments, **named)

    def replay(number: int) -> None:
        config = config_of(2, {"replay": str(tmp_path)})
        with closing(Island(config, 24, number, hub.url, tmp_path / "again", pace_s=0)) as island:
            island.join()
            island.run()
            assert torch.equal(island.toy.values(), recorded)

    monkeypatch.setattr(Session, "admit", slow_admit)
    with serving(None, script=read_script(str(tmp_path))) as hub:
        together([lambda: replay(0), lambda: replay(1)])


def test_a_spool_island_waits_at_the_token_budget_and_a_replay_does_so_too(
    start: Start, tmp_path: Path
) -> None:
    def spend(options: dict[str, Any], place: Any, **more: Any) -> torch.Tensor:
        (island,) = start(config_of(1, options), ENDLESS, place, tokens=600, **more)
        island.run(island.method.complete)
        assert 600 <= island.method.outer.merged_tokens <= 600 + 10 * island.setup.config.sync_every
        return island.toy.values()

    mirror = Mirror(tmp_path / "near", tmp_path / "far", 0.5)
    with mirror, serving(None, spools=[mirror.hub], log_size=1000):
        recorded = spend({}, mirror.island)
    tape = read_tape(str(tmp_path), 0)
    assert any(line["kind"] == "wait" for line in tape)
    with serving(None, script=read_script(str(tmp_path))) as hub:
        again = spend({"replay": str(tmp_path)}, hub.url, folder=tmp_path / "again", pace_s=0)
    assert torch.equal(again, recorded) and read_tape(str(tmp_path / "again"), 0) == tape


@pytest.mark.parametrize("restarted_on", ["hub", "empty"])
def test_islands_train_through_a_hub_outage(start: Start, tmp_path: Path, restarted_on: str) -> None:
    with serving(tmp_path / "hub") as hub:
        islands = start(config_of(2), ENDLESS, hub.url, hub.url)
        train(islands, lambda: islands[0].merges_with(1) >= 2)
    before = islands[1].toy.trained
    train(islands, lambda: islands[1].toy.trained >= before + 16)
    with serving(tmp_path / restarted_on, hub.port):
        merges = islands[0].merges_with(1)
        train(islands, lambda: islands[0].merges_with(1) >= merges + 4)
        finish(islands)
    trained = sum(10 * (i + 1) * island.toy.trained for i, island in enumerate(islands))
    assert all(state.tokens <= trained for state in islands[0].method.outer.states)  # nothing counted twice


def test_a_spool_island_takes_only_a_long_silence_for_an_outage(
    start: Start, tmp_path: Path, monkeypatch: Any
) -> None:
    spool = tmp_path / "spool"
    with serving(tmp_path / "hub", spools=[spool]):
        (island,) = start(config_of(1), ENDLESS, spool)
    gateway = island.method.loop.gateway
    island.run(lambda: island.toy.trained >= 20)
    assert not gateway.carries_outage(0, 0)
    monkeypatch.setattr("torchtitan_diloco.exchange.hub_client.spool.SILENT_S", 0.0)
    island.run(lambda: island.toy.trained >= 40)
    assert gateway.carries_outage(0, 0)


def test_the_next_job_has_the_deltas_of_an_outage_averaged(
    start: Start, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(Gateway, "poll_uploads", lambda *_: True)
    config = config_of(1)
    saved = []
    with serving(tmp_path / "hub") as hub:
        islands = (stops,) = start(config, ENDLESS, hub.url)
        train(islands, lambda: stops.merges_with(0) >= 2)
    job_end = stops.toy.trained + 40
    train(islands, lambda: stops.toy.trained >= job_end)
    stops.method.save_and_leave(lambda: saved.append(copy.deepcopy(stops.method.state())))
    stops.close()
    with (
        serving(tmp_path / "hub", hub.port) as hub,
        closing(Island(config, ENDLESS, 0, hub.url, tmp_path, incarnation="second")) as resumed,
    ):
        resumed.toy.model.load_state_dict(stops.toy.model.state_dict())
        resumed.method.restore(*saved[0])
        resumed.join()
        merges = resumed.merges_with(0)
        train([resumed], lambda: resumed.merges_with(0) >= merges + 4)
        assert any(record.is_carried for record in list(hub._hub.run.records.values()))


@pytest.mark.parametrize("received, is_late", [(0, False), (1, False), (0, True)])
def test_a_delta_is_merged_once_if_the_hub_loses_its_slot(
    start: Start, tmp_path: Path, received: int, is_late: bool
) -> None:
    """The hub consumes both islands' deltas and loses its folder. Only ``received`` islands have the result.

    With ``is_late``, the new hub has moved on before island 1 can check its receipts.
    """
    config = config_of(2, {"quorum": 1 if is_late else 2, "max_staleness": 500})
    with serving(tmp_path / "hub") as hub:
        islands = start(config, ENDLESS, hub.url, hub.url)
        waiting = [island.method.loop.gateway for island in islands[received:]]
        for gateway in waiting:
            gateway.follower._allowed = -1
        require_all(islands, hub)
        has_receipts = lambda gateway: sum(bool(sent.receipt) for sent in gateway._sent.copy().values()) == 2
        is_applied = lambda: all(island.merges_with(1) >= 2 for island in islands[:received])
        train(islands, lambda: all(map(has_receipts, waiting)) and is_applied())
    if is_late:
        # The check comes only after a download of the state, if the new hub's log does not reach back far enough.
        transport = waiting[1].transport
        check, reload = transport.resubmit_lost, transport.reload
        transport.resubmit_lost = lambda: None
        transport.reload = lambda state: (reload(state), check())[0]
    with serving(tmp_path / "empty", hub.port, log_size=1000):  # a state download would hide the lost slot
        until(lambda: all(gateway.transport._session.rejoins for gateway in waiting))
        for gateway in waiting:
            gateway.follower.allow(ENDLESS, 0)
        train(islands, lambda: islands[1].merges_with(0) >= 4 and islands[0].merges_with(1) >= 4)
        finish(islands)
    trained = sum(10 * (i + 1) * island.toy.trained for i, island in enumerate(islands))
    assert [state.tokens for state in islands[0].method.outer.states] == [trained, trained]


def test_a_restored_hub_does_not_presume_a_merge_in_a_slot_that_it_has_skipped(
    start: Start, tmp_path: Path, monkeypatch: Any
) -> None:
    with serving(tmp_path / "hub") as hub:
        islands = start(config_of(1), ENDLESS, hub.url)
        (island,) = islands
        train(islands, lambda: island.merges_with(0) >= 2)
        # No slot may be open when the hub stops, or the next hub would merge its delta at once.
        method = island.method
        train(islands, lambda: method.outer.slot == method.loop.clock.reached(island.step + 1))
    outage_end = island.step + 40
    train(islands, lambda: island.step >= outage_end)
    slots = island.method.loop.gateway.transport._slots
    with serving(tmp_path / "empty", hub.port) as hub:
        run = hub._hub.run
        until(lambda: len(getattr(hub._hub.rounds, "announced", ())) == 2)
        late = hub._hub.rounds.announced[1].slot % 2
        # Both deltas have the same samples, and the second arrives after the first has committed them.
        monkeypatch.setattr(
            slots, "_would_overtake", lambda offer: offer.header.fragment == late and not run.records
        )
        merges = island.merges_with(0)
        train(islands, lambda: island.merges_with(0) >= merges + 4)
        finish(islands)
    assert [state.tokens for state in island.method.outer.states] == [10 * island.toy.trained] * 2


def test_an_island_beyond_the_log_loads_the_state_while_training(start: Start, tmp_path: Path) -> None:
    with serving(tmp_path / "hub") as hub:
        islands = fast, cut_off = start(config_of(2), ENDLESS, hub.url, hub.url)
        cut_off.method.loop.gateway.follower._allowed = -1
        train(islands, lambda: fast.merges_with(0) >= 8 and events(cut_off.folder, "heal"))
        cut_off.method.loop.gateway.follower.allow(ENDLESS, 0)
        merges = fast.merges_with(1)
        train(islands, lambda: fast.merges_with(1) >= merges + 3)
        finish(islands)


def test_workers_merge_and_a_new_incarnation_rewarms(start: Start, tmp_path: Path) -> None:
    config = config_of(2, merge=MergeConfig(method="rda"))
    with serving(tmp_path / "hub", pool=PoolConfig(1)) as hub:
        islands = first, second = start(config, ENDLESS, hub.url, hub.url)
        train(islands, lambda: second.merges_with(0) >= 2)
        first.close()
        (first,) = start(config, ENDLESS, hub.url, incarnation="second", rewarm_steps=4)
        optimizer = torch.optim.SGD(first.toy.model.parameters(), lr=1.0)
        first.toy.replica.optimizers.append(optimizer)
        first.run(lambda: first.toy.trained)
        assert optimizer.param_groups[0]["lr"] == 0.25
        merges = second.merges_with(0)
        train([first, second], lambda: second.merges_with(0) >= merges + 2)
        finish([first, second])


@pytest.mark.parametrize("way", ["http", "spool"])
def test_workers_average_moments_across_a_hub_restart(start: Start, tmp_path: Path, way: str) -> None:
    """The restarted hub replays its log. Island 1 then rejoins."""
    periods = OptimizerStateConfig(exp_avg=1, exp_avg_sq=2, wire="fp32")
    config = config_of(2, {"max_staleness": 500}, optimizer_state=periods)
    options = {"log_size": 1000, "disk": DiskPolicy(save_interval_s=3600), "pool": PoolConfig(1)}
    options |= {"spools": [tmp_path / "spool"]} if "spool" in way else {}
    with serving(tmp_path / "hub", **options) as hub:
        hub._hub.finish = lambda: None  # as in a crash, the state is not saved
        place = tmp_path / "spool" if "spool" in way else hub.url
        islands = stays, leaves = start(config, ENDLESS, hub.url, place)
        second = lambda index: stays.method.outer.states[index].extra.get("exp_avg_sq", torch.zeros(2))
        train(islands, lambda: second(0)[1] > 0 and second(1)[1] > 0)
        leaves.close()
    replayed = hub._hub.run.state.describe()
    with serving(tmp_path / "hub", hub.port, **options) as hub:
        assert hub._hub.run.state.describe()["fragments"] == replayed["fragments"]
        with closing(Island(config, ENDLESS, 1, place, tmp_path, incarnation="second")) as joiner:
            joiner.join()
            for index, state in enumerate(joiner.method.outer.states):
                own = moments_of(joiner.toy.replica, index)
                torch.testing.assert_close(own["exp_avg"], state.extra["exp_avg"])
                assert (own["exp_avg_sq"] >= 0.999 * state.extra["exp_avg_sq"]).all()
            merges = stays.merges_with(1)
            train([stays, joiner], lambda: stays.merges_with(1) >= merges + 2)
            finish([stays, joiner])
            torch.testing.assert_close(
                *(each.method.outer.tensors() for each in (stays, joiner)), rtol=0, atol=0
            )


@pytest.mark.parametrize("workers", [False, True])
def test_a_restarted_hub_repeats_adaptive_steps_with_stale_deltas(
    start: Start, tmp_path: Path, workers: bool
) -> None:
    """Island 1 falls behind, so that a slot of the log has a discount."""
    config = config_of(2, {"max_staleness": 500}, outer=OuterConfig(lr=0.8, momentum=0.3, adaptive=True))
    options = {"log_size": 1000, "disk": DiskPolicy(save_interval_s=3600)}
    options |= {"pool": PoolConfig(1)} if workers else {}
    with serving(tmp_path / "hub", **options) as hub:
        hub._hub.finish = lambda: None  # as in a crash, the state is not saved
        islands = first, _ = start(config, ENDLESS, hub.url, hub.url)
        train(islands, lambda: first.merges_with(1) >= 2)
        merges = first.merges_with(0)
        first.run(lambda: first.merges_with(0) >= merges + 6)
        train(islands, lambda: any(each.discounts for each in list(hub._hub.run.records.values())))
    replayed = hub._hub.run.state.describe()
    with serving(tmp_path / "hub", hub.port, **options) as hub:
        assert hub._hub.run.state.describe()["fragments"] == replayed["fragments"]
        finish(islands)
    assert not any(events(island.folder, "heal") for island in islands)


@pytest.mark.parametrize("log_size", [1000, 0.1])
def test_a_spool_island_contributes_stale_deltas(start: Start, tmp_path: Path, log_size: float) -> None:
    mirror = Mirror(tmp_path / "near", tmp_path / "far", 0.1)
    with mirror, serving(tmp_path / "hub", spools=[mirror.hub], log_size=log_size) as hub:
        islands = start(config_of(2, {"max_staleness": 500}), ENDLESS, hub.url, mirror.island)
        train(islands, lambda: islands[0].merges_with(1) >= 4)
        assert islands[0].merges_with(0) > islands[0].merges_with(1)
        finish(islands)


@pytest.mark.parametrize("way", ["http", "workers", "spool"])
def test_a_stopped_island_is_merged_once_although_the_hub_restarts(
    start: Start, tmp_path: Path, way: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr("torchtitan_diloco.hub.core.run.REMEMBERED", 1)
    config, mirror = config_of(2, {"max_staleness": 500}), Mirror(tmp_path / "near", tmp_path / "far", 0.1)
    options = {"http": {}, "workers": {"pool": PoolConfig(1)}, "spool": {"spools": [mirror.hub]}}[way]
    saved = []
    earlier_threads = set(threading.enumerate())
    with mirror:
        with serving(tmp_path / "hub", **options) as hub:
            place = mirror.island if way == "spool" else hub.url
            islands = stays, stops = start(config, ENDLESS, hub.url, place)
            train(islands, lambda: stays.merges_with(1) >= 2)
            stops.method.save_and_leave(lambda: saved.append(copy.deepcopy(stops.method.state())))
            stops.close()
            stays.run(lambda: not accounts_of(read_folders(tmp_path))[1].pending)
            merges = stays.merges_with(0)
            stays.run(lambda: stays.merges_with(0) >= merges + 3)
        with serving(tmp_path / "hub", hub.port, **options):
            resumed = Island(config, ENDLESS, 1, place, tmp_path, incarnation="second")
            resumed.toy.model.load_state_dict(stops.toy.model.state_dict())
            resumed.method.restore(*saved[0])
            with closing(resumed):
                resumed.join()
                assert resumed.method.loop.token_account.counts().merged == 20 * stops.toy.trained
                merges = stays.merges_with(1)
                train([stays, resumed], lambda: stays.merges_with(1) > merges)
                finish([stays, resumed])
    for thread in set(threading.enumerate()) - earlier_threads:
        if thread.name == "hub-slot":
            thread.join(2 * POLL_S)
            assert not thread.is_alive(), "a closed island still polls for its slot"
    trained = 10 * stays.toy.trained + 20 * (stops.toy.trained + resumed.toy.trained)
    assert [state.tokens for state in stays.method.outer.states] == [trained] * 2
