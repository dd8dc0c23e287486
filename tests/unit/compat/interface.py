"""Describes the interface of the importable package as JSON, for scripts/record_release.py and for the tests."""

import argparse
import ast
import dataclasses
import inspect
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import tyro
from starlette.routing import Route

from tests.helpers.tiers import slow
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.fields import Kind, kinds
from torchtitan_diloco.hub.core.coordinator import Hub
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.http.routes import Service
from torchtitan_diloco.hub.reports import Reports
from torchtitan_diloco.net.inbox import Inbox

RELEASED = Path(__file__).parent / "released"
RELEASES = (
    "3be8548",
    "0724af7",
    "20a7717",
    "9c3d9bf2",
    "a70d58ec",
    "cb09e22f",
    "9ec6c6a7",
    "cf978b87",
    "b2b770fb",
    "fa2fd69c",
    "ab081427",
)
"""The commits of releases 0.1.0, 0.2.0 and so on. Each has a folder in ``RELEASED``."""
REQUIRED = "<required>"


def newest_is_quick(releases: tuple[str, ...]) -> list[Any]:
    """Return the releases as parameters. All but the newest are in the full tier, so that CI does not grow with each."""
    return [*slow(*releases[:-1]), releases[-1]]


def is_before_1_0(release: str) -> bool:
    """Return whether a release has stored its runs with the defaults of edition 1, because their files name none."""
    return RELEASES.index(release) < RELEASES.index("fa2fd69c")


def recorded(release: str, name: str) -> Any:
    return json.loads((RELEASED / release / f"{name}.json").read_text())


def plain(value: Any) -> Any:
    """Return the value as it reads back from JSON."""
    return json.loads(json.dumps(value, default=str))


def definitions(scope: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the names that a module or class body binds, other than by import."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name, node
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, node
        elif isinstance(node, ast.Assign | ast.AnnAssign | ast.Tuple | ast.If | ast.Try | ast.With):
            yield from definitions(node)


def parameters(function: Any) -> str | None:
    """Return "a b= * c **": "=" marks a default, and names after "*" or "*args" are keyword-only."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return None
    words: list[str] = []
    for p in signature.parameters.values():
        if p.kind is p.KEYWORD_ONLY and not {"*", "*args"} & set(words):
            words.append("*")
        name = p.name + "=" * (p.default is not p.empty)
        words.append({p.VAR_POSITIONAL: "*args", p.VAR_KEYWORD: "**"}.get(p.kind, name))
    return " ".join(words)


def settings(table: type, prefix: str = "") -> dict[str, Any]:
    """Return dotted TOML key -> [default, accepted types and choices]."""
    found = {}
    defaults = {field.name: _default(field) for field in dataclasses.fields(table)}
    for name, kind in kinds(table).items():
        if nested := (kind.item or kind).table:
            found |= settings(nested, f"{prefix}{name}{'[]' if kind.item else ''}.")
        else:
            found[prefix + name] = [defaults[name], _accepted(kind)]
    return plain(found)


def _accepted(kind: Kind) -> list[str]:
    forms = [f"[{form}]" for form in _accepted(kind.item)] if kind.item else [*kind.choices]
    forms += [kind.base] * (kind.base not in ("list", "choice"))
    return [*forms, *["none"] * kind.optional]


def _default(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return REQUIRED if field.default is dataclasses.MISSING else field.default


def _spellings(field: dataclasses.Field[Any]) -> list[str]:
    """Return the flags of a field, with "" for a positional argument."""
    marks = getattr(field.type, "__metadata__", ())
    name = next((mark.name for mark in marks if getattr(mark, "name", None)), field.name)
    usual = "" if tyro.conf.Positional in marks else f"--{name.replace('_', '-')}"
    others = [mark.spelling for mark in marks if hasattr(mark, "spelling")]
    return [usual, *(other if other.startswith("-") else "" for other in others)]


def _argparse_flags(parser: argparse.ArgumentParser) -> dict[str, Any]:
    found = {}
    for action in parser._actions:
        for flag in action.option_strings or [str(sum(map(str.isdigit, found)))]:
            found[flag] = REQUIRED if action.required else action.default
    return plain(found)


def flags(command: str) -> dict[str, dict[str, Any]]:
    """Return subcommand ("" for none) -> flag, or index of a positional argument -> default."""
    with (
        mock.patch.object(tyro, "cli", side_effect=SystemExit) as parse,
        mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help,
    ):
        try:
            assert dispatch([command, "--help"]) == 0
            return {}  # it parses its arguments itself
        except SystemExit:
            if not parse.called:  # the standalone programs
                return {"": _argparse_flags(print_help.call_args.args[0])}
            options = parse.call_args.args[0]
    found: dict[str, dict[str, Any]] = {}
    for choice in get_args(options) or [options]:
        table, *marks = get_args(choice) or [choice]
        name = marks[0].name if marks else "" if choice is options else table.__name__.lower()
        own = found[name] = {}
        for field in dataclasses.fields(table):
            spellings, default = _spellings(field), _default(field)
            for flag in spellings:
                # Where there are several spellings, no single one is required.
                is_optional = len(spellings) > 1 and default == REQUIRED
                own[flag or str(sum(map(str.isdigit, own)))] = None if is_optional else default
    return plain(found)


def hub_routes() -> list[str]:
    """Return them as "METHOD /path"."""
    relay = Inbox(60)
    with mock.patch.object(Route, "__init__", autospec=True, side_effect=Route.__init__) as made:
        service = Service(Hub(Timeouts()), "run", print, Access(), relay)
        Reports(service, "run", "run", None, (), relay).serve()
    built = [call.args[0] for call in made.call_args_list]
    return sorted(f"{method} {route.path}" for route in built for method in route.methods - {"HEAD"})
