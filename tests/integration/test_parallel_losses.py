"""Every rank of every layout reports the losses that a single rank computes, however unevenly the data divides."""

from pathlib import Path
from typing import Any

import pytest

from harness.events import events
from tests.helpers.forked_ranks import facts, run_cases

PIPELINE = {"parallelism.pipeline_parallel_degree": 2, "parallelism.pipeline_parallel_microbatch_size": 2}
LAYOUTS: dict[str, tuple[int, int, dict[str, Any]]] = {  # ranks, validation documents, options
    "uneven": (2, 9, {"batch": 4}),
    "empty-rank": (2, 1, {"batch": 4}),
    "workers": (1, 9, {"batch": 8}),
    "pipeline": (2, 9, {"batch": 8, **PIPELINE}),
    "pipeline-uneven": (4, 9, {"batch": 4, **PIPELINE}),
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("losses")
    weights = {"initial_load_path": str(folder / "single-9" / "checkpoint" / "step-1")}
    references = {f"single-{documents}": (1, documents, {"batch": 8}) for documents in (9, 1, 0)}
    cases: dict[str, dict[str, Any]] = {
        name: {
            "call": "tests.helpers.text_data:validated",
            "size": size,
            "folder": str(folder / name),
            "documents": documents,
            "workers": 2 if name == "workers" else 0,
            "options": options | (weights if name in LAYOUTS else {}),
        }
        for name, (size, documents, options) in (references | LAYOUTS).items()
    }
    cases["reading"] = {
        "call": "tests.helpers.text_data:documents_read",
        "size": 2,
        "folder": str(folder / "reading"),
        "steps": 2,
        "options": {"island.id": 1, "semi_sync.num_islands": 2},
    }
    cases["resumed"] = cases["reading"] | {"steps": 3}
    for size, steps in ((1, 5), (3, 6)):
        cases[f"resized-{size}"] = cases["reading"] | {"size": size, "steps": steps}
    run_cases(folder, cases)
    return folder


@pytest.mark.parametrize("name", LAYOUTS)
def test_losses_equal_those_of_a_single_rank(name: str, folder: Path) -> None:
    size, documents, _ = LAYOUTS[name]
    (expected,) = facts(folder, f"single-{documents}")
    assert facts(folder, name) == size * [pytest.approx(expected, rel=1e-5)]
    assert events(folder / name, "inner")[0]["loss"] == pytest.approx(expected["training"], rel=1e-5)


def test_ranks_divide_their_island_s_documents(folder: Path) -> None:
    assert facts(folder, "reading") == [[12, 13], [18, 19]]
    assert facts(folder, "resumed") == [[14], [20]]


def test_fewer_or_more_ranks_continue_with_the_next_documents(folder: Path) -> None:
    assert facts(folder, "resized-1") == [[15, 21]]
    assert facts(folder, "resized-3") == [[16], [22], [17]]


def test_an_empty_validation_set_is_refused(folder: Path) -> None:
    assert "UserError: validation.dataset_path" in (folder / "single-0.json").read_text()
