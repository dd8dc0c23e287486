"""The reference implementation is independent of the package."""

import ast
import sys
from pathlib import Path

import pytest

import tests.golden

FOLDER = Path(tests.golden.__file__).parent
MODULES = ["reference", "codec_reference", "format_reference", "slices_reference"]


@pytest.mark.parametrize("name", MODULES)
def test_the_reference_imports_nothing_of_ours(name: str) -> None:
    nodes = list(ast.walk(ast.parse((FOLDER / f"{name}.py").read_text())))
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    imported |= {str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)}
    assert "numpy" in imported
    foreign = {module for module in imported if module.split(".")[0] not in sys.stdlib_module_names}
    assert foreign <= {"numpy", "xxhash", *(f"tests.golden.{module}" for module in MODULES)}
