"""The goodput on a slow link counts every arm's tokens alike."""

import pytest

from benchmarks import slow_link_goodput as benchmark
from torchtitan_diloco.config.load import load_config


def run_of(arm):
    (run,) = benchmark.plan(benchmark.parse(["--arms", arm, "--pace", "0.5"]))
    return run


def events_of(run, fragments, stall_s, steps_merged):
    """Return both islands' events. Every slot stalls a step and merges ``steps_merged``; the first and last stall longer."""
    own = []
    now = 0.0
    between = run.sync_every // fragments
    for step in range(1, run.steps + 1):
        seconds = run.pace_s + stall_s * (step % between == 0) + 100.0 * (step in (between, run.steps))
        now += seconds
        own.append({"event": "inner", "step": step, "t": now, "seconds": seconds})
        if step % between == 0:
            slot = {
                "fragment": step // between % fragments,
                "tokens": steps_merged * benchmark.TOKENS_PER_STEP,
            }
            own.append({"event": "round", "step": step, "t": now, "committed": True} | slot)
    return [own, own]


@pytest.mark.parametrize(
    "arm, fragments, stall_s, steps_merged, goodput, utilization",
    [
        ("diloco", 4, 0.0, 2 * 20, 1.0, 1.0),
        ("blocking", 1, 10.0, 2 * 20, 0.5, 0.5),
        ("sync", 1, 4.5, 2 * 1, 0.1, 0.1),
        ("torchft_delay_4", 4, 0.0, 16, 0.8, 1.0),  # its events count one island
        ("torchft_delay_4", 4, 2.5, 16, 0.4, 0.5),
    ],
)
def test_stalls_and_overwritten_steps_count_against_one_denominator(
    arm, fragments, stall_s, steps_merged, goodput, utilization
):
    run = run_of(arm)
    events = events_of(run, fragments, stall_s, steps_merged)
    assert benchmark.goodput(run, events) == pytest.approx(goodput)
    assert benchmark.utilization(run, events) == pytest.approx(utilization)


@pytest.mark.parametrize("arm", benchmark.ARMS)
def test_every_arm_is_valid_and_has_the_same_step(arm):
    words = benchmark.words_of(run_of(arm), 1, "http://127.0.0.1:1")
    config = load_config(benchmark.CONFIG, words[2:]).config
    assert config.training.local_batch_size * config.training.seq_len == benchmark.TOKENS_PER_STEP
    assert config.semi_sync.keeps_overlap == (arm in ("decoupled", "diloco", "diloco_fp32"))
