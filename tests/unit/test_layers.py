"""Imports go downwards only and form no cycle, outer/ stays pure, and commands start without torch."""

import ast
import re
import sys
import tomllib
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

PACKAGE = "torchtitan_diloco"
ROOT = Path(__file__).parents[2] / PACKAGE

# From the lowest layer up. A module imports only from earlier rows, so the names of one row do not import each other.
LAYERS = [
    "__init__ errors standalone",
    "assets",
    "util",
    "outer",
    "store",
    "config",
    "observe",
    "data",
    "net",
    "exchange hub island slurm",
    "semi_sync",
    "titan",
    "trainer",
    "configure",
    "workflows",
    "train",
    "config_registry",
    "cli",
    "api __main__",
]
RANK = {name: rank for rank, row in enumerate(LAYERS) for name in row.split()}
# Training code knows neither the hub's side nor Slurm's, although both lie below it.
APART = {(own, other) for own in ("semi_sync", "titan") for other in ("hub", "slurm")}
# The same order within two packages.
PARTS = {
    "hub": """__init__ remote_tensor storage core restarts spool_sites setup http workers speed health watches reports
        operator_routes spool server""",
    "workflows": "__init__ plan export check run init",
}
# The modules through which lower layers may ask TorchTitan.
TITAN_FOR_ALL = (f"{PACKAGE}.titan.utils", f"{PACKAGE}.titan.generate_catalog")
FAST = ("api", "cli", "config", "errors", "observe", "slurm", "workflows", "__init__", "__main__")
# Commands import these only when they need the weights.
EXPORT = f"{PACKAGE}.workflows.export"
TORCHRUN = f"{PACKAGE}.workflows.run.torchrun"  # a program of its own, which no command imports
SLOW_IMPORTS = {"torch", "numba", "torchtitan", "torchft", "torchdata", "datasets", "transformers"}
PURE_FORBIDDEN = ("torch.distributed", "torchtitan", "torchft", "torchdata")


@dataclass(frozen=True)
class Import:
    """One imported dotted name, and whether it is imported when the module is (and not only for type checkers)."""

    name: str
    at_start: bool
    line: int


def imports_of(source: str, module: str) -> list[Import]:
    """All imports of a module, relative ones resolved; ``from a import b`` gives ``a.b``."""
    found: list[Import] = []
    package = module.split(".")[:-1]

    def visit(node: ast.AST, at_start: bool) -> None:
        if isinstance(node, ast.Import):
            found.extend(Import(alias.name, at_start, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = ".".join(package[: len(package) - node.level + 1]) if node.level else ""
            base = ".".join(part for part in (base, node.module) if part)
            found.extend(Import(f"{base}.{alias.name}", at_start, node.lineno) for alias in node.names)
        elif isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test):
            for child in node.body:
                visit(child, False)
            for child in node.orelse:
                visit(child, at_start)
            return
        lazy = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        for child in ast.iter_child_nodes(node):
            visit(child, at_start and not lazy)

    visit(ast.parse(source), True)
    return found


def layer_of(name: str) -> str | None:
    """Top-level module or package of ours that a dotted name belongs to; None for a name that is not ours."""
    parts = name.split(".")
    if parts[0] != PACKAGE:
        return None
    return parts[1] if len(parts) > 1 and parts[1] in RANK else "__init__"


def upward(importer: str, imported: str) -> bool:
    if importer == imported:
        return False
    return RANK[importer] <= RANK[imported] or (importer, imported) in APART


def starts_with(name: str, prefixes: tuple[str, ...]) -> bool:
    return any(name == prefix or name.startswith(prefix + ".") for prefix in prefixes)


def module_name(path: Path) -> str:
    parts = [PACKAGE, *path.relative_to(ROOT).with_suffix("").parts]
    return ".".join(parts)


MODULES = {module_name(path): path for path in sorted(ROOT.rglob("*.py"))}
IMPORTS = {name: imports_of(path.read_text(), name) for name, path in MODULES.items()}


def find_module(name: str) -> str | None:
    """The module of ours that importing ``name`` runs, if it is one."""
    return next((m for m in (name, f"{name}.__init__") if m in MODULES), None)


def loaded_at_start(module: str) -> dict[str, str]:
    """Outside packages that importing ``module`` loads, each with the module of ours that asks for it."""
    outside: dict[str, str] = {}
    seen, todo = {module}, [module]
    while todo:
        current = todo.pop()
        for item in IMPORTS[current]:
            if not item.at_start:
                continue
            if layer_of(item.name) is None:
                outside.setdefault(item.name.split(".")[0], current)
                continue
            parts = item.name.split(".")
            for end in range(1, len(parts) + 1):
                target = find_module(".".join(parts[:end]))
                if target is not None and target not in seen:
                    seen.add(target)
                    todo.append(target)
    return outside


@pytest.mark.parametrize("module", MODULES)
def test_every_module_belongs_to_a_layer(module):
    assert module.split(".")[1] in RANK


@pytest.mark.parametrize("module", MODULES)
def test_imports_go_downwards(module):
    own = module.split(".")[1]
    wrong = [
        f"{MODULES[module]}:{item.line} imports {item.name}"
        for item in IMPORTS[module]
        if (target := layer_of(item.name)) is not None and upward(own, target)
        if not starts_with(item.name, TITAN_FOR_ALL)
    ]
    assert wrong == []


def test_only_the_adapter_imports_torchtitan():
    importers = {
        m.split(".")[1]
        for m, items in IMPORTS.items()
        if any(starts_with(i.name, ("torchtitan",)) for i in items)
    }
    assert importers <= {"titan", "train", "trainer"}


def declared_requirements() -> dict[str, Requirement]:
    project = tomllib.loads((ROOT.parent / "pyproject.toml").read_text())["project"]
    lines = [*project["dependencies"], *project["optional-dependencies"]["transformers"]]
    return {each.name.replace("-", "_"): each for each in map(Requirement, lines)}


def test_every_imported_package_is_declared():
    """Each of them is imported under the name of its distribution."""
    imported = {item.name.partition(".")[0] for items in IMPORTS.values() for item in items}
    # Only the adapter of TorchTitan 0.4 and later imports grain, which those versions require. It has no wheel for 3.15.
    assert imported - {PACKAGE, *sys.stdlib_module_names} - declared_requirements().keys() == {"grain"}


@pytest.mark.parametrize("name", ["h11", "uvicorn"])
def test_packages_whose_private_state_the_hub_uses_are_capped_at_the_tested_version(name):
    (limit,) = (each.version for each in declared_requirements()[name].specifier if each.operator == "<")
    assert Version(limit).major == 0, "the limit admits minor versions that do not exist yet"
    assert Version(version(name)) < Version(limit)


@pytest.mark.parametrize(
    "folder, user", [("benchmarks", "tests"), ("harness", "tests"), ("harness", "benchmarks")]
)
def test_shared_code_does_not_import_its_users(folder, user):
    assert [p.name for p in (ROOT.parent / folder).rglob("*.py") if f"from {user}" in p.read_text()] == []


def test_only_the_tests_of_published_figures_import_the_benchmarks():
    importing = re.compile(r"^ *(from|import) benchmarks\b", re.M)
    others = [path for path in (ROOT.parent / "tests").rglob("*.py") if path.parent.name != "figures"]
    assert [path.name for path in others if importing.search(path.read_text())] == []


def test_simulated_code_takes_time_and_threads_from_the_runtime():
    simulated = tuple(f"{PACKAGE}.{name}" for name in ("exchange", "semi_sync", "hub.core", "hub.spool"))
    imports = [(m, i.name) for m in MODULES if starts_with(m, simulated) for i in IMPORTS[m]]
    imports = [each for each in imports if each[1] != "threading.Lock"]  # nothing waits while it holds one
    assert [each for each in imports if starts_with(each[1], ("time", "threading"))] == []


@pytest.mark.parametrize("package", PARTS)
def test_the_parts_of_a_package_import_downwards(package):
    rank = lambda name: PARTS[package].split().index(name.split(".")[2])
    inside = lambda name: name.startswith(f"{PACKAGE}.{package}.")
    edges = [(m, i.name) for m in filter(inside, MODULES) for i in IMPORTS[m] if inside(i.name)]
    assert [(importer, name) for importer, name in edges if rank(name) > rank(importer)] == []


def test_the_architecture_page_lists_the_layers_in_their_order():
    table = (
        (ROOT.parent / "docs" / "architecture.md").read_text().partition("## Layers")[2].partition("\n## ")[0]
    )
    rows = re.findall(r"^\| `(\w+)(?:/|\.py)` \|", table, re.MULTILINE)
    assert set(rows) == RANK.keys() - {"__init__", "__main__"}
    assert rows == sorted(rows, key=RANK.get, reverse=True)


def cycle_in(graph: dict[str, set[str]]) -> list[str]:
    """Return one cycle, in which each node points to the next, or an empty list."""
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1][::-1]
    return []


def test_modules_have_no_import_cycle():
    """Imports in functions and for type checkers count too."""
    graph = {}
    for module, items in IMPORTS.items():
        # `from package import submodule` depends on the submodule, not on the package.
        targets = {find_module(i.name) or find_module(i.name.rpartition(".")[0]) for i in items}
        graph[module] = targets - {None, module}
    assert cycle_in(graph) == []


@pytest.mark.parametrize("module", [m for m in MODULES if m.split(".")[1] == "outer"])
def test_outer_knows_neither_process_groups_nor_torchtitan(module):
    assert [i.name for i in IMPORTS[module] if starts_with(i.name, PURE_FORBIDDEN)] == []


@pytest.mark.parametrize(
    "module", [m for m in MODULES if m.split(".")[1] in FAST and not starts_with(m, (EXPORT, TORCHRUN))]
)
def test_configuration_and_commands_start_without_torch(module):
    assert {k: v for k, v in loaded_at_start(module).items() if k in SLOW_IMPORTS} == {}


def test_the_check_itself_sees_what_it_must():
    source = """
import torch.distributed as dist
from typing import TYPE_CHECKING
from . import sibling
if TYPE_CHECKING:
    import torchtitan
class A:
    import numpy
def f():
    from torchtitan_diloco.exchange import gloo
"""
    seen = {(i.name, i.at_start) for i in imports_of(source, "torchtitan_diloco.outer.state")}
    assert ("torch.distributed", True) in seen
    assert ("torchtitan_diloco.outer.sibling", True) in seen
    assert ("torchtitan", False) in seen
    assert ("numpy", True) in seen
    assert ("torchtitan_diloco.exchange.gloo", False) in seen
    assert cycle_in({"a": {"b"}, "b": {"c"}, "c": {"a"}}) and not cycle_in({"a": {"b", "c"}, "b": {"c"}})
    assert upward("outer", "exchange") and upward("outer", "config") and upward("train", "config_registry")
    assert upward("config", "data") and upward("hub", "exchange") and upward("semi_sync", "hub")
    assert not upward("exchange", "outer") and not upward("data", "config")
    assert starts_with("torchtitan.trainer", PURE_FORBIDDEN) and not starts_with(
        "torchtitan_diloco", PURE_FORBIDDEN
    )
