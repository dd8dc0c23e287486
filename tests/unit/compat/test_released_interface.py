"""Commands, settings, routes, events and Python names of every release still exist. Additions are allowed.

A failure means that users' programs would break: change the package, not the files in released/.
"""

import ast
import importlib
import inspect
import sys
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

from tests.helpers.event_schema import COMMON, KINDS, OPTIONAL
from tests.unit.compat.interface import (
    RELEASES,
    REQUIRED,
    flags,
    parameters,
    public_names,
    recorded,
    routes,
    settings,
)
from torchtitan_diloco.config.schema import RunConfig
from torchtitan_diloco.outer.names import is_known
from torchtitan_diloco.sites.load import site_names
from torchtitan_diloco.sites.schema import Site
from torchtitan_diloco.train import import_trainer

API = {release: recorded(release, "api") for release in RELEASES}
each_release = pytest.mark.parametrize("release", RELEASES)


@pytest.mark.parametrize("release, command", [(r, c) for r in RELEASES for c in recorded(r, "commands")])
def test_flags_and_their_defaults_remain(release: str, command: str) -> None:
    current = flags(command)
    for subcommand, old in recorded(release, "commands")[command].items():
        new = current[subcommand]
        assert old.keys() <= new.keys()
        for flag, default in new.items():
            assert old[flag] in (default, REQUIRED) if flag in old else default != REQUIRED, flag


@each_release
@pytest.mark.parametrize("name, table", [("run_settings", RunConfig), ("site_settings", Site)])
def test_toml_keys_keep_their_defaults_and_accepted_values(release: str, name: str, table: type) -> None:
    old, new = recorded(release, name), settings(table)
    for key, (default, accepted) in old.items():
        assert default in (new[key][0], REQUIRED), key
        assert set(accepted) <= set(new[key][1]), key


@each_release
def test_site_profiles_remain(release: str) -> None:
    assert set(recorded(release, "names")["sites"]) <= set(site_names())


@each_release
def test_shipped_methods_transports_and_codecs_keep_their_names(release: str) -> None:
    for setting, names in recorded(release, "names")["choices"].items():
        assert [name for name in names if not is_known(setting, name)] == []


@each_release
def test_routes_remain(release: str, tmp_path: Path) -> None:
    current = routes(tmp_path)
    for server, old in recorded(release, "routes").items():
        assert set(old) <= set(current[server]), server


@each_release
def test_the_event_schema_keeps_its_fields(release: str) -> None:
    """Other tests hold real runs to this schema."""
    for kind, fields in recorded(release, "events").items():
        assert set(fields) <= {*COMMON, *KINDS[kind], *OPTIONAL.get(kind, ())}, kind


@pytest.mark.parametrize(
    "release, package", sorted({(r, name.rpartition(".")[0] or name) for r in API for name in API[r]})
)
def test_python_names_remain(release: str, package: str) -> None:
    import_trainer()
    api = API[release]
    modules = [name for name in api if (name.rpartition(".")[0] or name) == package]
    found = [line for name in modules for line in breaks(name, importlib.import_module(name), api[name])]
    assert not found, "\n".join(found)


def test_the_names_of_the_adapter_for_torchtitan_04_remain() -> None:
    """Its modules need TorchTitan 0.4, so their source is read instead."""
    for file, names in recorded("20a7717", "titan_04_names").items():
        assert set(names) <= set(public_names(ast.parse((Path(__file__).parents[3] / file).read_text()))), (
            file
        )


@pytest.mark.parametrize(
    "new, compatible",
    [
        ("a b= * c", True), ("a= b= d= * e= c", True), ("a b= c=", True), ("a b * c", False), ("x b= * c", False),
        ("a d= b= * c", False), ("a * b= c", False), ("a b=", False), ("a b= * c d", False),
    ],
)  # fmt: skip
def test_only_signatures_that_accept_all_old_calls_pass(new: str, compatible: bool) -> None:
    assert accepts("a b= * c", new) == compatible


def breaks(path: str, owner: Any, members: dict[str, Any]) -> Iterator[str]:
    """Compare a module or class with its record, whose format scripts/record_release.py describes."""
    for name, old in members.items():
        if name == "(abstract)":
            if added := set(getattr(owner, "__abstractmethods__", ())) - set(old):
                yield f"{path} has new abstract methods: {sorted(added)}"
        elif name == "(values)":
            # Modules with aliases also list what they import. The standard library is not part of the interface.
            values = set(old.split()) - (sys.stdlib_module_names if inspect.ismodule(owner) else set())
            yield from (
                f"{path}.{value} is gone" for value in sorted(values) if not has_attribute(owner, value)
            )
        elif (member := owner if name == "()" else getattr(owner, name, None)) is None:
            yield f"{path}.{name} is gone"
        elif isinstance(old, dict):
            yield from breaks(f"{path}.{name}", member, old)
        elif (new := parameters(member)) is None or not accepts(old, new):
            yield f"{path}.{name} took ({old}) and now takes ({new})"


def has_attribute(owner: Any, name: str) -> bool:
    """Instance attributes count if the class annotates them or one of its methods names them."""
    return hasattr(owner, name) or any(
        name in inspect.get_annotations(base)
        or any(
            name in inspect.unwrap(f).__code__.co_names for f in vars(base).values() if inspect.isfunction(f)
        )
        for base in getattr(owner, "__mro__", ())
    )


def accepts(old: str, new: str) -> bool:
    """Whether every call that fits the old parameters fits the new ones."""
    names = lambda text: text.replace("=", "").split()
    positional = lambda text: list(takewhile(str.isidentifier, names(text)))
    required = lambda text: set(filter(str.isidentifier, text.split()))
    return (
        positional(new)[: len(positional(old))] == positional(old)
        and set(names(old)) - {"*"} <= set(names(new))
        and required(new) <= required(old)
    )
