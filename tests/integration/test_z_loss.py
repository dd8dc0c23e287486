"""With z-loss, every tensor-parallel backend trains as a single rank does."""

from pathlib import Path
from typing import Any

import pytest

from tests.helpers.forked_ranks import facts, run_cases
from torchtitan_diloco.util.versions import TITAN_03

TP = {"parallelism.tensor_parallel_degree": 2}
BACKEND = "parallelism.spmd_backend"
LAYOUTS: dict[str, tuple[int, dict[str, Any]]] = {
    "spmd_types": (2, {**TP, "debug.spmd_typechecking": True}),
    "partial_dtensor": (2, {**TP, BACKEND: "partial_dtensor"}),
    "full_dtensor": (4, {**TP, BACKEND: "full_dtensor", "batch": 1}),
    "compiled": (
        2,
        {**TP, "compile.enable": True, "compile.components": ["loss"], "compile.backend": "aot_eager"},
    ),
}
if not TITAN_03:  # it has one backend, and compiles with Inductor only
    LAYOUTS = {"spmd_types": LAYOUTS["spmd_types"], "fsdp-tp": (4, {**TP, "batch": 1})}

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("z-loss")
    cases = {
        name: {
            "call": "tests.helpers.z_loss:trained",
            "size": size,
            "folder": str(folder / name),
            "weight": 0.0 if name == "off" else 0.5,
            "chunked": name in LAYOUTS,
            "options": options,
        }
        for name, (size, options) in {"off": (1, {}), "single": (1, {}), **LAYOUTS}.items()
    }
    run_cases(folder, cases)
    return folder


@pytest.mark.parametrize("name", LAYOUTS)
def test_losses_and_gradient_norms_equal_those_of_a_single_rank(name: str, folder: Path) -> None:
    (expected,) = facts(folder, "single")
    assert facts(folder, "off") != [pytest.approx(expected, rel=1e-2)]
    assert facts(folder, name) == LAYOUTS[name][0] * [pytest.approx(expected, rel=1e-4)]
