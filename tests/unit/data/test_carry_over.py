"""A branch keeps its place in the sources that stay."""

import pytest

from tests.helpers.megatron import write_megatron
from torchtitan_diloco.data.reading.branches import SampleOrder, carry_over, text_identity
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.walk import Walk


def order(shards=4, seed=0, **sources):
    """Each source is given as (samples, text)."""
    return SampleOrder(
        seed, shards, {n: {"path": n, "samples": s, "text": t} for n, (s, t) in sources.items()}
    )


def test_a_source_that_stays_keeps_its_position_and_a_new_one_starts_silently():
    positions = {"a/0": 3, "a/1": 2, "b/0": 9}
    old, new = order(a=(50, "x"), b=(50, "y")), order(a=(50, "x"), b=(50, "y"), c=(50, "z"))
    assert carry_over(positions, old, new) == (positions, [])


def test_a_source_that_replaces_another_may_repeat_its_text():
    _, (warning,) = carry_over({"b/0": 9}, order(b=(50, "y")), order(c=(50, "z")))
    assert "c is read from the beginning, and the run's b is no longer a source" in warning


def test_a_folder_with_other_files_keeps_its_share_of_the_epoch():
    changed = SampleOrder(0, 4, {"new": {"path": "./web/", "samples": 40, "text": "y"}})
    positions, (warning,) = carry_over({"web/0": 10}, order(web=(50, "x")), changed)
    assert [positions[f"new/{shard}"] for shard in range(4)] == [2] * 4
    assert "its files" in warning and "20%" in warning


@pytest.mark.parametrize("shards", [1, 3, 7, 64])
@pytest.mark.parametrize("count", [1, 13, 50, 61])
def test_another_shard_count_repeats_and_skips_nothing(shards, count):
    def read(walk, n):
        return [int(walk.next_batch(0, 1)[1][0]) for _ in range(n)]

    trunk, branch = (Walk([Source.cut("a", 50, shards=n, seed=0)], 1) for n in (4, shards))
    read(trunk, count)
    positions, warnings = carry_over(trunk.positions(), order(a=(50, "x")), order(shards, a=(50, "x")))
    branch.assign(positions)
    assert (read(branch, 60), warnings) == (read(trunk, 60), [])


def test_a_longer_sequence_keeps_the_share_that_was_read_and_warns():
    positions, (warning,) = carry_over({"a/0": 30, "a/1": 10}, order(a=(100, "x")), order(b=(25, "x")))
    assert sum(at for name, at in positions.items() if name.startswith("b/")) == 10
    assert "after 0.4 epochs" in warning and "40% of their text" in warning


def test_another_seed_starts_at_the_beginning_and_warns():
    positions, (warning,) = carry_over({"a/0": 3}, order(a=(9, "x")), order(seed=1, a=(9, "x")))
    assert positions == {} and warning.startswith("data.seed was 0 and is 1")


def test_a_source_that_cannot_be_compared_with_the_run_s_gets_a_warning():
    _, (warning,) = carry_over({"a/0": 3, "b/0": 3}, order(), order(a=(9, "x"), c=(9, "y")))
    assert warning.startswith("c has no stored position")


def test_megatron_corpora_are_told_apart(tmp_path):
    for name, length in (("a", 5), ("copy", 5), ("b", 6)):
        write_megatron(tmp_path / name, [[list(range(length))]])
    a, copy, b = (text_identity(str(tmp_path / f"{name}.bin")) for name in ("a", "copy", "b"))
    assert a == copy != b and text_identity(str(tmp_path / "absent.bin")) == ""
