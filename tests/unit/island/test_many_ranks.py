"""The island's collectives and rank 0's calls are right for any number of ranks, and their cost is logarithmic."""

import gc
import json
import math
import os
import re
import signal
import threading
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import xxhash

from tests.helpers.forked_ranks import facts, run_cases
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.island.group import Channel, IslandGroup
from torchtitan_diloco.island.rank_pool import RADIX, RankPool, branches_of, parent
from torchtitan_diloco.outer.sharded import (
    Extent,
    ShardedTensor,
    copy_bytes,
    map_parts,
    read_bytes,
    write_bytes,
)
from torchtitan_diloco.semi_sync.gateways.storage import hashed
from torchtitan_diloco.util.runtime import in_background

SIZE = 7
"""Rank 4 passes calls on to ranks 5 and 6."""


@pytest.mark.parametrize("size", [2, 5, 64, 100, 512, 4096])
def test_the_tree_reaches_every_rank_once_with_few_children_and_levels(size):
    levels = math.ceil(math.log2(size) / math.log2(RADIX))

    def reached(root: int, ranks: list[int], level: int) -> list[int]:
        branches = branches_of(root, [rank for rank in ranks if rank != root])
        assert level <= levels and len(branches) <= (RADIX - 1) * levels
        assert all(parent(child) == root for child in branches)
        return [root, *(rank for branch in branches.items() for rank in reached(*branch, level + 1))]

    assert sorted(reached(0, list(range(size)), 0)) == list(range(size))


@pytest.mark.parametrize("per_node", [2, 4, 8])
def test_calls_to_the_gateways_of_whole_nodes_pass_through_no_other_rank(per_node):
    assert all(parent(gateway) % per_node == 0 for gateway in range(per_node, 512, per_node))


def join() -> IslandGroup:
    dist.init_process_group("gloo")
    return IslandGroup(60)


def collectives() -> dict:
    group = join()
    flags = [group.any(group.rank == chosen) for chosen in range(-1, group.size)]
    values = group.all_gather("x" * 50_000 * group.rank)
    with mock.patch.object(Channel, "send", autospec=True, side_effect=Channel.send) as send:
        group.any(flag=False)
    group.all_gather(None)
    return {"flags": flags, "lengths": list(map(len, values)), "messages": send.call_count}


def own_rank(offset: int = 0) -> int:
    return dist.get_rank() + offset


def stored_values(pool: RankPool) -> int:
    return len(pool._values)


def fail_or_wait(failing: int, dies: bool) -> None:
    if dist.get_rank() != failing:
        threading.Event().wait()  # as in a transfer with the rank that fails
    if dies:
        os.kill(os.getpid(), signal.SIGKILL)
    raise KeyError("injected")


VISITED: list[int] = []


def take_turn_or_fail(failing: int):
    def last_step(count: int) -> tuple[int, None]:
        VISITED.append(count)
        return count + 1, None

    if dist.get_rank() == failing:
        raise TimeoutError("injected")
    return last_step


def visited() -> list[int]:
    return VISITED


def drive(pool: RankPool) -> dict:
    values = torch.arange(60.0)
    expected = values.numpy().tobytes()
    parts = [Extent(rank, 10 * place, 10 * place + 10) for place, rank in enumerate((6, 3, 0, 5, 1, 2))]
    tensor = copy_bytes(ShardedTensor.floats(pool, parts), values)
    assert read_bytes(tensor, 7, 230) == expected[7:230]
    assert hashed(tensor, hashed(tensor)).checksum() == xxhash.xxh3_128_digest(2 * expected)
    write_bytes(tensor, 35, b"0123456789")
    assert read_bytes(tensor, 30, 999) == expected[30:35] + b"0123456789" + expected[45:]
    with pytest.raises(TimeoutError, match="injected"):
        pool.run_in_turn(dict.fromkeys((6, 3, 0, 5), (take_turn_or_fail, 0)), 0)
    found = {
        "all": pool.run_everywhere(own_rank),
        "without the parent": pool.run({rank: (own_rank, 10 * rank) for rank in (6, 2, 5, 1, 3)}),
        "sizes": map_parts(len, tensor),
        "visited": pool.run_everywhere(visited),
        "stored": pool.run_everywhere(stored_values, pool.itself),
    }
    del tensor
    gc.collect()  # the error above refers to it
    found["stored later"] = pool.run_everywhere(stored_values, pool.itself)
    with pytest.raises(KeyError, match="injected") as raised:
        pool.run_everywhere(fail_or_wait, 6, False)
    return found | {"notes": [note.split(":")[0] for note in raised.value.__notes__]}


def calls() -> dict:
    group, pool = join(), RankPool()
    found = drive(pool) if group.is_gateway else {}
    group.all_gather(None)
    pool.close()
    return found | {"serving": any(thread.name == "rank-pool" for thread in threading.enumerate())}


def death(victim: int) -> None:
    """Every survivor ends with an error from gloo, the first in a call and the others in their next flag."""
    group, pool = join(), RankPool()
    if group.is_gateway:
        pool.run_everywhere(fail_or_wait, victim, True)
    group.any(flag=False)


CALLED = threading.Event()


def hang_on_rank(hanging: int) -> None:
    CALLED.set()
    if dist.get_rank() == hanging:
        threading.Event().wait()


def close_after_rank_zero(relay: int) -> dict:
    """Rank 0 leaves while ``relay`` waits for the next rank. Return the threads that outlast the relay's ``close``."""
    group, pool = join(), RankPool()
    if group.is_gateway:
        in_background(pool.run_everywhere, hang_on_rank, relay + 1)
    CALLED.wait()
    group.any(flag=False)
    left = []
    if group.is_gateway:
        pool.close()
    if group.rank == relay:
        pool._servers[0].join()  # it has noticed that rank 0 is gone
        pool.close()
        for thread in [each for each in threading.enumerate() if each.name == "rank-call"]:
            thread.join(HANG_S / 20)  # within the timeout of the other ranks' flag
            left += [thread.name] * thread.is_alive()
    group.any(flag=False)
    return {"left": left}


@pytest.mark.slow
def test_flags_and_values_reach_all_ranks_in_logarithmic_rounds(tmp_path: Path):
    sizes = (2, 3, SIZE, 8)
    run_cases(tmp_path, {str(size): {"call": f"{__name__}:collectives", "size": size} for size in sizes})
    for size in sizes:
        expected = {
            "flags": [False, *[True] * size],
            "lengths": [50_000 * rank for rank in range(size)],
            "messages": math.ceil(math.log2(size)),
        }
        assert facts(tmp_path, str(size)) == [expected] * size


@pytest.mark.slow
def test_calls_results_errors_and_frees_pass_through_the_tree(tmp_path: Path):
    run_cases(tmp_path, {"calls": {"call": f"{__name__}:calls", "size": SIZE}})
    first, *others = facts(tmp_path, "calls")
    assert others == [{"serving": False}] * (SIZE - 1)
    assert first == {
        "all": list(range(SIZE)),
        "without the parent": [66, 22, 55, 11, 33],
        "sizes": [10] * 6,
        "visited": [[], [], [], [1], [], [], [0]],
        "stored": [2, 2, 2, 2, 1, 2, 2],
        "stored later": [1] * SIZE,
        "notes": ["on rank 6"],
        "serving": False,
    }


@pytest.mark.slow
def test_no_rank_waits_for_a_dead_one_wherever_it_is_in_the_tree(tmp_path: Path):
    victims = (0, 1, 4, 6)
    cases = {str(rank): {"call": f"{__name__}:death", "size": SIZE, "victim": rank} for rank in victims}
    run_cases(tmp_path, cases)
    for victim in victims:
        outcomes = json.loads((tmp_path / f"{victim}.json").read_text())
        del outcomes[victim]
        for outcome in outcomes:
            assert re.search("closed by peer|reset by peer|Broken pipe", outcome["raised"]), outcome


@pytest.mark.slow
def test_closing_ends_the_wait_of_a_relay_although_rank_0_is_gone(tmp_path: Path):
    run_cases(tmp_path, {"close": {"call": f"{__name__}:close_after_rank_zero", "size": 6, "relay": 4}})
    assert facts(tmp_path, "close") == [{"left": []}] * 6
