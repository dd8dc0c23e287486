"""The goodput benchmarks count the tokens that reach the model, through the real trainers."""

import contextlib
import sys

from benchmarks import gossip_utilization
from benchmarks import slow_link_goodput as benchmark
from harness.events import events
from harness.ports import free_port
from harness.real_run import write_config
from tests.helpers.optional_torchft import lighthouse_server
from tests.helpers.timeouts import until_ready
from tests.helpers.wan import needs_root

TORCHFT_TOKENS_PER_STEP = 64


def test_torchft_is_not_credited_with_steps_that_a_result_or_a_heal_overwrites(tmp_path, corpus):
    lighthouse = lighthouse_server(bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=60_000)
    command = [
        *(sys.executable, "-m", "benchmarks.torchft_island"),
        *("--job.config_file", str(write_config(tmp_path, corpus)), "--training.steps", "10000"),
        *("--lighthouse.address", f"http://127.0.0.1:{lighthouse.address().rsplit(':', 1)[1]}"),
        *("--semi_sync.sync_every", "10", "--semi_sync.fragments", "2", "--semi_sync.overlap", "1"),
        *("--debug.pace_step_seconds", "0.5"),
    ]

    def rounds(island):
        return events(tmp_path / "outputs" / "trial" / f"island-{island}", "round")

    with contextlib.ExitStack() as stack:
        stack.callback(lighthouse.shutdown)
        for island in (0, 1):  # the second starts late, and heals from the first
            environment = benchmark.island_environment("127.0.0.1")
            environment |= {"GLOO_SOCKET_IFNAME": "lo", "MASTER_PORT": str(free_port())}
            words = [*command, "--island.id", str(island)]
            process = stack.enter_context(benchmark.started(tmp_path, f"island-{island}", words, environment))
            until_ready(process, lambda i=island: len(rounds(i)) >= 4, tmp_path / f"island-{island}.log")
    steps = [[e["tokens"] / TORCHFT_TOKENS_PER_STEP for e in rounds(island)[:4]] for island in (0, 1)]
    assert steps == [[4, 9, 9, 9], [0, 5, 9, 9]]
    first = {e["round"]: e["digest"] for e in rounds(0)}
    assert all(e["digest"] == first[e["round"]] for e in rounds(1)[:3])


@needs_root
def test_the_slots_of_the_decoupled_arm_hold_every_step_once(tmp_path):
    run = benchmark.Run(
        "decoupled", rate_mbit=1000, delay_ms=1, packet_loss=0, steps=20, pace_s=0.1, streams=1
    )
    first, _ = benchmark.execute(run, tmp_path)
    merged = sum(e["tokens"] for e in first if e["event"] == "round" and e["committed"])
    trained = sum(e["tokens"] for e in first if e["event"] == "inner")
    assert trained == run.steps * benchmark.TOKENS_PER_STEP
    assert 4 * trained <= merged <= benchmark.ISLANDS * 4 * trained, (
        "its own steps, and its peer's until it left"
    )


@needs_root
def test_gossip_repeats_the_transfers_that_the_benchmark_makes_fail(tmp_path):
    run = gossip_utilization.Run("global_m1_local_m2_failing", link=53, islands=2, rounds=3, pace_s=0.02)
    result = gossip_utilization.measure(run, tmp_path)
    assert 0 < result["failed_transfers"] < result["intact_transfers"]
    assert result["missed_partners"] == 0
    assert 0 < result["utilization"] < result["ideal"]
