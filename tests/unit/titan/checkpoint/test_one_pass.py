"""Saving and loading pass over a checkpoint once, and damage that loading finds never reaches the model."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
import torch
import torch.distributed.checkpoint as dcp

from tests.helpers.checkpointed_island import steps_trained, train
from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.rank_pool import RankPool
from torchtitan_diloco.outer import tensor_files
from torchtitan_diloco.outer.sharded import Extent, ShardedTensor, map_parts, read_bytes
from torchtitan_diloco.store import commit_marker
from torchtitan_diloco.store.commit_marker import broken, hashed, read_marker
from torchtitan_diloco.store.outer_state import OuterParts, write_outer
from torchtitan_diloco.titan.checkpoint.saving import Ranks, VerifyingReader, hashing_writer
from torchtitan_diloco.titan.checkpoint.selection import Choice, Damaged, choose_checkpoint

SHARD = "__0_0.distcp"
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def flip(file: Path, offset: int | None = None) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 2 if offset is None else offset] ^= 0x40
    file.write_bytes(content)


def bytes_read() -> int:
    return int(psutil.Process().io_counters().read_chars)


# ---- DCP's files ---------------------------------------------------------------------------------------------------


def saved(folder: Path, numel: int) -> tuple[dict[str, Any], dict[str, tuple[int, str]]]:
    state = {"note": "text", **{name: torch.rand(numel) for name in "abc"}}
    hashes: dict[str, tuple[int, str]] = {}
    dcp.save(state, storage_writer=hashing_writer(folder, hashes))
    return state, {SHARD: hashes[SHARD]}


def reader_of(folder: Path, files: dict[str, tuple[int, str]]) -> VerifyingReader:
    return VerifyingReader(folder, files, lambda value: [value])


@pytest.mark.parametrize("names", ["abc", "b", ""])
def test_a_file_is_verified_by_one_reading_whichever_tensors_are_loaded(tmp_path: Path, names: str) -> None:
    state, files = saved(tmp_path, 1 << 20)
    assert files[SHARD] == hashed(tmp_path / SHARD)
    loaded = {"note": "", **{name: torch.zeros(1 << 20) for name in names}}
    before = bytes_read()
    dcp.load(loaded, storage_reader=reader_of(tmp_path, files))
    assert 1 <= (bytes_read() - before) / files[SHARD][0] < 1.2
    assert loaded.pop("note") == "text"
    assert all(torch.equal(tensor, state[name]) for name, tensor in loaded.items())


def test_damage_anywhere_in_a_file_is_found_before_anything_is_unpickled(tmp_path: Path) -> None:
    _, files = saved(tmp_path, 8)
    for offset in range(0, files[SHARD][0], 53):
        flip(tmp_path / SHARD, offset)
        loaded = {"note": "", "a": torch.zeros(8), "c": torch.zeros(8)}
        reader = reader_of(tmp_path, files)
        with pytest.raises(dcp.CheckpointException):
            dcp.load(loaded, storage_reader=reader)
        assert (reader.damage, loaded["note"]) == (f"{SHARD} does not match its hash", "")
        flip(tmp_path / SHARD, offset)


def test_an_error_that_is_no_damage_is_raised_as_it_is(tmp_path: Path) -> None:
    _, files = saved(tmp_path, 8)
    reader = reader_of(tmp_path, files)
    failing = mock.patch.object(dcp.DefaultLoadPlanner, "commit_tensor", side_effect=MemoryError("no room"))
    with failing, pytest.raises(dcp.CheckpointException, match="no room"):
        dcp.load({"a": torch.zeros(8)}, storage_reader=reader)
    assert not reader.damage


# ---- the outer state -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fate", ["kept", "deleted", "replaced", "not lent"])
def test_a_heal_copies_the_old_state_only_if_its_checkpoint_no_longer_has_it(
    tmp_path: Path, fate: str
) -> None:
    folder = tmp_path / "step-4"
    values = torch.rand(1 << 19)
    write_outer(folder, {}, {"anchor.0": values})
    state = OuterParts(lends_files=fate != "not lent").read(folder)
    assert state is not None
    if fate in ("deleted", "replaced"):
        folder.rename(tmp_path / "deleted-step-4")
    if fate == "replaced":
        write_outer(folder, {}, {"anchor.0": -values})
    anchor = state[1]["anchor.0"]
    memory = anchor.data_ptr()
    with mock.patch.object(tensor_files, "mapped_copy", wraps=tensor_files.mapped_copy) as copy:
        tensor_files.offload(anchor, tmp_path)
    shutil.rmtree(folder, ignore_errors=True)
    assert copy.called == (fate != "kept")
    assert anchor.data_ptr() != memory and torch.equal(anchor, values)


def read_on_gateways(*, folder: str) -> dict[str, Any]:
    """Read the files of one gateway and of two on two gateways (a ``tests.helpers.forked_ranks`` case)."""
    torch.distributed.init_process_group("gloo")
    pool = RankPool()
    found: dict[str, Any] = {}
    values = torch.rand(1 << 20)
    halves = [Extent(0, 0, 1 << 19), Extent(1, 1 << 19, 1 << 20)]

    def read(name: str) -> torch.Tensor:
        parts = OuterParts(lends_files=True)
        state = parts.read(Path(folder, name), allocate=lambda _: ShardedTensor.floats(pool, halves))
        assert state is not None
        return state[1]["anchor.0"]

    if pool.rank == 0:
        write_outer(Path(folder, "one"), {}, {"anchor.0": values})
        write_outer(Path(folder, "two"), {}, {"anchor.0": read("one")})
        for name in ("one", "two"):
            anchor = read(name)
            # Without a scratch folder, only mapping the checkpoint can free the memory.
            map_parts(tensor_files.offload, anchor.view(torch.uint8), Path(folder, "missing"))
            found[f"{name} is mapped"] = map_parts(is_offloaded, anchor.view(torch.uint8))
            found[f"{name} is equal"] = read_bytes(anchor, 0, anchor.nbytes) == values.numpy().tobytes()
            flip(max(Path(folder, name).glob("anchor*")), -1)
            with pytest.raises(UserError, match="does not match its hash"):
                read(name)
    pool.barrier()
    return found


def is_offloaded(part: torch.Tensor) -> bool:
    return bool(vars(part).get("offloaded"))


@pytest.mark.slow
def test_gateways_verify_and_map_the_files_that_they_read(tmp_path: Path) -> None:
    call = "tests.unit.titan.checkpoint.test_one_pass:read_on_gateways"
    run_cases(tmp_path, {"read": {"call": call, "size": 2, "folder": str(tmp_path)}})
    assert facts(tmp_path, "read")[0] == {
        "one is mapped": [True, True],
        "one is equal": True,
        "two is mapped": [True, True],
        "two is equal": True,
    }


# ---- the trainer ---------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def island(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of an island that has saved steps 4 and 8."""
    folder = tmp_path_factory.mktemp("island")
    train(folder, 8)
    return folder


@pytest.fixture
def copy(island: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(island, tmp_path / "island"))


@pytest.fixture(scope="module")
def from_step_4(island: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = Path(shutil.copytree(island, tmp_path_factory.mktemp("earlier") / "island"))
    shutil.rmtree(folder / "checkpoint/step-8")
    return train(folder, 8)


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("file", [SHARD, "momentum.0.safetensors"])
def test_after_damage_the_island_trains_as_if_it_had_only_the_earlier_checkpoint(
    copy: Path, from_step_4: dict[str, Any], file: str, caplog: pytest.LogCaptureFixture
) -> None:
    flip(copy / "checkpoint/step-8" / file)
    assert train(copy, 8) == from_step_4
    assert steps_trained(copy)[8:] == [5, 6, 7, 8]
    assert f"step-8 is not used, and left as it is: {file} does not match its hash" in caplog.text


@pytest.mark.slow
def test_damage_without_a_fallback_is_an_error(copy: Path) -> None:
    flip(copy / "checkpoint/step-4" / SHARD)
    with pytest.raises(UserError, match=rf"load_step: step 4 .* cannot be used: step-4 \({SHARD} does not"):
        train(copy, 12, load_step=4)
    flip(copy / "checkpoint/step-8/anchor.0.safetensors", 20)
    with pytest.raises(UserError, match=r"holds no checkpoint to resume from: step-8 \(anchor.*step-4 \("):
        train(copy, 12)
    assert len(steps_trained(copy)) == 8


@pytest.mark.slow
@pytest.mark.parametrize("async_mode", ["disabled", "async"])
def test_a_job_reads_no_tensor_file_only_to_hash_it(copy: Path, async_mode: str) -> None:
    with mock.patch.object(commit_marker, "HashingReader", wraps=commit_marker.HashingReader) as hashing:
        train(copy, 16, async_mode=async_mode)
    assert {call.args[0].suffix for call in hashing.call_args_list} <= {"", ".json"}
    for step in (12, 16):
        files = read_marker(folder := copy / f"checkpoint/step-{step}").files
        assert not broken(folder, files, files)


@pytest.mark.ci
def test_a_checkpoint_is_verified_first_if_its_fallback_lacks_one_of_its_states(copy: Path) -> None:
    def unverified() -> list[bool]:
        tried = []

        def load(choice: Choice) -> None:
            tried.append(bool(choice.unverified))
            raise Damaged("a flipped bit")

        asked = {"load_step": -1, "exclude_from_loading": []}
        with pytest.raises(UserError, match="a flipped bit"):
            choose_checkpoint(copy / "checkpoint", asked, False, Ranks(), shutil.rmtree, load=load)
        return tried

    assert unverified() == [True, True]
    marker = read_marker(earlier := copy / "checkpoint/step-4")
    commit_marker.write_marker(earlier, replace(marker, states=("model", "optimizer")))
    assert unverified() == [False, True]


@pytest.mark.slow
def test_all_ranks_fall_back_from_damage_that_one_of_them_finds(tmp_path: Path) -> None:
    def case(name: str, size: int = 2) -> dict[str, Any]:
        call = "tests.helpers.checkpointed_island:on_ranks"
        return {"call": call, "size": size, "folder": str(tmp_path / name), "steps": 8, "options": {}}

    run_cases(tmp_path, {"first": case("first")})
    damaged = {"shard": "__1_0.distcp", "outer": "momentum.0.safetensors", "fewer ranks": "__1_0.distcp"}
    for name, file in damaged.items():
        shutil.copytree(tmp_path / "first", tmp_path / name)
        flip(tmp_path / name / "checkpoint/step-8" / file)
    run_cases(tmp_path, {name: case(name, 1 if name == "fewer ranks" else 2) for name in damaged})
    for name, file in damaged.items():
        assert f"{file} does not match its hash" in (tmp_path / f"{name}.log").read_text()
        assert steps_trained(tmp_path / name)[8:] == [5, 6, 7, 8]
    for name in ("shard", "outer"):
        assert facts(tmp_path, name)[0]["weights"] == facts(tmp_path, "first")[0]["weights"]
        states = [OuterParts().read(tmp_path / each / "checkpoint/step-8") for each in ("first", name)]
        torch.testing.assert_close(*(state and state[1] for state in states), rtol=0, atol=0)
