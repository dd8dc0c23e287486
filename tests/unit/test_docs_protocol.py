"""docs/protocol.md names the routes, errors and header fields that the code has."""

import ast
import dataclasses
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

from torchtitan_diloco.hub.http.routes import STATUS
from torchtitan_diloco.outer.quorum import Header

REPO = Path(__file__).parents[2]
PAGE = (REPO / "docs/protocol.md").read_text(encoding="utf-8")
SPEED_TEST = REPO / "torchtitan_diloco/hub/speed.py"
"""Its server only talks to itself."""


def is_constant(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) or (isinstance(node, ast.Name) and node.id.isupper())


def declarations(source: str) -> Iterator[tuple[str, ast.expr]]:
    """Yield the method and the path of each `Route`, `add_route` and row of a route table."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Tuple(
                elts=[ast.Constant("GET" | "PUT" | "POST" | "DELETE" as method), path, ast.Attribute(), *_]
            ):
                yield method, path
            case ast.Call(func=ast.Attribute(attr="add_route"), args=[ast.Constant(method), path, *_]):
                yield method, path
            case ast.Call(func=ast.Name("Route"), args=[path, *_]) if is_constant(path):
                given = [ast.literal_eval(each.value) for each in node.keywords if each.arg == "methods"]
                for method in given[0] if given else ["GET"]:
                    yield method, path


def served_routes() -> Iterator[str]:
    for file in REPO.glob("torchtitan_diloco/**/*.py"):
        source = file.read_text(encoding="utf-8")
        if "starlette" not in source or file == SPEED_TEST:
            continue
        module = importlib.import_module(".".join(file.relative_to(REPO).with_suffix("").parts))
        for method, node in declarations(source):
            path = getattr(module, node.id) if isinstance(node, ast.Name) else ast.literal_eval(node)
            yield f"{method} {path.replace(':int', '')}"


def test_the_page_names_every_route_and_no_other() -> None:
    assert set(re.findall(r"`([A-Z]+ /[^`]*)`", PAGE)) == set(served_routes())


def test_the_page_gives_the_status_of_every_error() -> None:
    assert [kind for kind, status in STATUS.items() if f"| `{kind}` | {status} |" not in PAGE] == []


def test_the_page_names_every_field_of_a_slot_header() -> None:
    section = PAGE.partition("## The slot header")[2].partition("\n## ")[0]
    assert set(re.findall(r"`(\w+)`", section)) == {field.name for field in dataclasses.fields(Header)}


def test_the_page_names_every_query_parameter_that_the_hub_requires() -> None:
    files = [REPO / "torchtitan_diloco" / name for name in ("hub/http/routes.py", "net/http/body.py")]
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    required = set(re.findall(r'query\(request, "(\w+)"\)', source))
    section = PAGE.partition("### Routes")[2].partition("\n### ")[0]
    assert required
    assert required <= set(re.findall(r"`(\w+)`", section))
