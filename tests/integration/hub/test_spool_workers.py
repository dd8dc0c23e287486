"""A hub with workers serves spool islands, and only chunks pass through its coordinator."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.hub_islands import HubIsland, together
from tests.helpers.hub_process import HubProcess
from tests.helpers.hub_secrets import SECRET, private
from tests.helpers.island_crash import kill
from tests.helpers.timeouts import until
from torchtitan_diloco.config.schema.diloco import CodecConfig, TransportConfig
from torchtitan_diloco.exchange.hub_client.spool import SpoolTransport
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.workers.pool import Worker
from torchtitan_diloco.hub.workers.process import PoolConfig
from torchtitan_diloco.net.errors import RequestError
from torchtitan_diloco.net.tokens import read_tokens

SIZES = (1000, 1_200_000)  # the second fragment's tensors have two chunks
INT8 = CodecConfig(wire="int8", error_feedback=True)


def behind(spool, incarnation="a", token_file="", **more):
    link = TransportConfig(kind="spool", dir=str(spool), token_file=token_file)
    return HubIsland(
        0, [], incarnation=incarnation, transport_config=link, transport_class=SpoolTransport, **more
    )


def test_workers_give_a_spool_island_the_same_bits_through_results_the_log_and_the_state(
    make_worker, make_hub, tmp_path, monkeypatch
):
    plain = make_hub()
    expected = [HubIsland(i, [plain.url], 2, SIZES, INT8) for i in range(2)]
    together([lambda i=i: (i.join(), i.run(4), i.transport.leave("done")) for i in expected])

    tokens = private(tmp_path / "tokens.toml", "".join(f'island-{i} = "{str(i) * 32}"\n' for i in range(2)))
    token_files = [private(tmp_path / f"{i}.token", str(i) * 32) for i in range(2)]
    urls = [make_worker(name, tokens=tokens).url for name in "ab"]
    pool = PoolConfig(urls=urls, secret=private(tmp_path / "secret", SECRET))
    hub = make_hub(
        folder=tmp_path / "hub", rules=Timeouts(60.0), pool=pool, spools=[tmp_path / "spool"],
        access=Access(read_tokens(tokens)), tokens=tokens,
    )  # fmt: skip
    start = lambda name: behind(tmp_path / "spool", name, token_files[0], sizes=SIZES, codec=INT8)
    link = TransportConfig(kind="hub", urls=[hub.url], token_file=token_files[1])
    far, near = start("a"), HubIsland(1, [], 2, SIZES, INT8, transport_config=link)
    together([lambda i=i: (i.join(), i.run(2)) for i in (far, near)])  # the spool island supplies the state
    checkpoint = far.state.copy()
    together([lambda i=i: i.run(4) for i in (far, near)])
    assert far.state.lineage == near.state.lineage == expected[0].state.lineage
    kill(far.transport)
    near.transport.leave("done")

    log = hub._hub.run.log
    until(lambda: not log.unwritten())
    resumed = start("b")
    resumed.state = checkpoint
    assert [heal.bytes for heal in resumed.join().heals] == [sum(o.bytes_received for o in far.outcomes[2:])]
    kill(resumed.transport)

    relay, failures = Worker.relay, [RequestError("gone", "evicted from the log")]

    def fail_once(worker, *arguments, **query):
        if query["offset"] and failures:
            raise failures.pop()
        return relay(worker, *arguments, **query)

    monkeypatch.setattr(Worker, "relay", fail_once)
    log.clear()
    fresh = start("c")
    assert [heal.bytes for heal in fresh.join().heals] == [8 * sum(SIZES)] and not failures
    fresh.transport.leave("done")
    assert resumed.state.describe() == fresh.state.describe() == near.state.describe()
    assert not list((tmp_path / "spool").rglob(".*.bin.*"))


@pytest.mark.real_processes
def test_the_coordinator_never_holds_a_fragment(tmp_path):
    sizes, spool = (32 << 20,), tmp_path / "spool"
    hub = HubProcess(tmp_path, workers=1, spools=[str(spool)], result_log_size=0.1)
    with ExitStack() as stack:
        stack.callback(hub.kill)
        hub.start()
        status = Path(f"/proc/{hub.workers()[0].ppid()}/status")
        peak = lambda: 1024 * int(re.findall(r"VmHWM:\s+(\d+)", status.read_text())[0])
        idle = peak()
        first = behind(spool, islands=1, sizes=sizes)
        first.join()
        first.run(2)
        kill(first.transport)
        second = behind(spool, "b", islands=1, sizes=sizes)
        assert second.join().heals and second.state.lineage == first.state.lineage
        second.transport.leave("done")
        print("coordinator", peak() - idle)
        assert peak() - idle < 4 * sizes[0] / 2
        assert hub.terminate(120) == 0
