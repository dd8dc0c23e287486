"""Which rules merge tensors at once, within the memory limit and with the bits of a single thread."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig
from torchtitan_diloco.outer import registry as names
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels.tiles import Flat
from torchtitan_diloco.outer.merge import registry
from torchtitan_diloco.outer.merge.tensor_merger import TensorMerger, run_in_order
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.semi_sync.compression import Compressor

FRAGMENTS = whole_model([TensorSpec(name, (60, 1001), torch.float32) for name in "abcd"])


@pytest.fixture(autouse=True)
def three_threads():
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


def merged_bytes(rule, consensus=False):
    config = MergeConfig(method=rule, consensus=consensus, iso_c_block=25)
    wire = Compressor(CodecConfig(wire="bf16"), config, FRAGMENTS, "run", 0, 2)
    deltas = torch.randn(2, FRAGMENTS[0].numel, generator=torch.Generator().manual_seed(0))
    payloads = [wire.encode(0, 0, Flat(delta), exp_avg_sq=delta.abs()) for delta in deltas]
    return wire.merge.own(0, 0, range(2), [Contribution(i, 1, 1 + i, p) for i, p in enumerate(payloads)])[0]


@pytest.fixture
def threads(monkeypatch):
    """The numbers of threads that the merged tensors had."""
    seen, merge = set(), TensorMerger._merge_deltas

    def recorded(*arguments):
        seen.add(torch.get_num_threads())
        return merge(*arguments)

    monkeypatch.setattr(TensorMerger, "_merge_deltas", recorded)
    return seen


@pytest.mark.parametrize(
    ("rule", "consensus"), [("ties", False), ("dare", False), ("iso_c_fast", False), ("iso_c_fast", True)]
)
def test_the_number_of_threads_does_not_change_a_parallel_result(rule, consensus, threads):
    parallel = merged_bytes(rule, consensus)
    torch.set_num_threads(1)
    assert torch.equal(parallel, merged_bytes(rule, consensus)) and threads == {1}


@pytest.mark.parametrize(
    ("rule", "consensus"),
    [("rda", True), ("iso_c", False), ("fisher", False), ("mean", True), ("ties", True)],
)
def test_results_that_depend_on_the_number_of_threads_use_all_of_them(rule, consensus, threads):
    """Recorded runs replay only if this holds."""
    merged_bytes(rule, consensus)
    assert threads == {3}


def test_jobs_run_at_once_on_one_thread_each_and_other_threads_keep_theirs():
    barrier = threading.Barrier(3, timeout=HANG_S)

    def job(i):
        barrier.wait()
        return i, torch.get_num_threads()

    assert list(run_in_order([(1, partial(job, i)) for i in range(6)], 6)) == [(i, 1) for i in range(6)]
    with ThreadPoolExecutor(1) as new:
        assert new.submit(torch.get_num_threads).result() == torch.get_num_threads() == 3


def test_unconsumed_jobs_stay_within_the_memory_limit():
    sizes, seen = [4, 4, 4, 30, 1, 9], []

    def jobs():
        for size in sizes:
            yield size, partial(int, size)
            seen.append("submitted")

    for size in run_in_order(jobs(), memory=10):
        seen.append(size)
    s = "submitted"
    assert seen == [s, s, 4, s, 4, 4, s, 30, s, s, 1, 9]


def test_an_error_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        list(run_in_order([(1, lambda: 1 / 0), (1, int)], 2))


@pytest.mark.parametrize("thread_safe", [False, True])
def test_a_registered_rule_runs_in_parallel_only_if_it_says_so(thread_safe, monkeypatch):
    monkeypatch.setattr(registry._RULES, "entries", dict(registry._RULES.entries))
    monkeypatch.setitem(names._added, names.MERGE, set())
    callers = set()

    @registry.register_merge_rule("first", thread_safe=thread_safe)
    def first(deltas, weights, context):
        callers.add(threading.current_thread())
        return deltas[0]

    merged_bytes("first")
    assert (callers == {threading.current_thread()}) != thread_safe
