"""The checks that fall back on the trainer's own model work however that model is sharded."""

import pytest

from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.outer.spec import are_comparable, is_other_function

TENSORS = ["--parallelism.tensor_parallel_degree=2"]
PIPELINE = ["--parallelism.pipeline_parallel_degree=2"]
CASES = {
    "alone": {"size": 1},
    "fsdp": {},
    "tp": {"flags": TENSORS},
    "pp": {"flags": PIPELINE},
    "fsdp-changed": {"factor": 2.0, "kept": "lm_head"},
    "pp-changed": {"flags": PIPELINE, "kept": "lm_head"},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ranks")
    common = {"call": "tests.helpers.sharded_own_code:train", "size": 2}
    run_cases(folder, {name: common | case | {"folder": str(folder / name)} for name, case in CASES.items()})
    return folder


def outputs(folder, case):
    return facts(folder, case)[0]["outputs"]


@pytest.mark.parametrize("case", ["fsdp", "tp", "pp"])
def test_the_same_code_agrees_with_that_of_one_rank_and_trains(folder, case):
    assert not any(rank["error"] for rank in facts(folder, case))
    assert are_comparable(outputs(folder, "alone"), outputs(folder, case)) == (case != "pp")
    assert outputs(folder, "alone")["code"] == outputs(folder, case)["code"]
    assert not is_other_function(outputs(folder, "alone"), outputs(folder, case))


def test_another_function_differs(folder):
    assert is_other_function(outputs(folder, "alone"), outputs(folder, "fsdp-changed"))


@pytest.mark.parametrize("case", ["fsdp-changed", "pp-changed"])
def test_all_ranks_stop_if_one_undoes_a_sync(folder, case):
    assert all("optimizer Marked has undone a sync" in rank["error"] for rank in facts(folder, case))
