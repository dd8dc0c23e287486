"""What the docs of the latest release show still exists: commands, keys, routes, events and supported Python names.

A failure means that users' programs would break. Change the package, or list the break here and in the changelog. Never
change the files in released/.
"""

import importlib
import inspect
from collections.abc import Iterator
from itertools import takewhile
from typing import Any

import pytest

from tests.helpers.event_schema import COMMON, KINDS, OPTIONAL
from tests.unit.compat.interface import (
    RELEASES,
    REQUIRED,
    flags,
    hub_routes,
    parameters,
    recorded,
    settings,
)
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.outer.registry import is_known
from torchtitan_diloco.slurm.sites.profiles import Site, site_names
from torchtitan_diloco.train import import_trainer
from torchtitan_diloco.util.versions import TITAN_03

RELEASE = RELEASES[-1]
API = recorded(RELEASE, "api")
UNDOCUMENTED = {
    "anew",
    "early_download",
    "guarded",
    "inherit_tokens",
    "is_other_run",
    "lacking",
    "new_member",
    "pieces_of",
    "take_over",
    "taken",
    "was_queued",
}
"""Members and arguments of supported classes that the docs never showed, and that may go or move."""


@pytest.mark.parametrize("command", sorted(recorded(RELEASE, "commands")))
def test_flags_and_their_defaults_remain(command: str) -> None:
    current = flags(command)
    for subcommand, old in recorded(RELEASE, "commands")[command].items():
        new = current[subcommand]
        assert old.keys() <= new.keys()
        for flag, default in new.items():
            assert old[flag] in (default, REQUIRED) if flag in old else default != REQUIRED, flag


@pytest.mark.parametrize("name, table", [("run_settings", RunConfig), ("site_settings", Site)])
def test_toml_keys_keep_their_accepted_values(name: str, table: type) -> None:
    """A default may change, because a run stores those that it began with."""
    current = settings(table)
    for key, (default, accepted) in recorded(RELEASE, name).items():
        new_default, new_accepted = current[key]
        assert new_default != REQUIRED or default == REQUIRED, key
        assert set(accepted) <= set(new_accepted), key


def test_site_profiles_remain() -> None:
    assert set(recorded(RELEASE, "names")["sites"]) <= set(site_names())


def test_shipped_methods_transports_and_codecs_keep_their_names() -> None:
    for setting, names in recorded(RELEASE, "names")["choices"].items():
        assert [name for name in names if not is_known(setting, name)] == []


def test_the_hubs_routes_remain() -> None:
    """Users' monitors and plug-in links call them."""
    assert set(recorded(RELEASE, "routes")["hub"]) <= set(hub_routes())


def test_the_event_schema_keeps_its_fields() -> None:
    """Other tests hold real runs to this schema."""
    for kind, fields in recorded(RELEASE, "events").items():
        assert set(fields) <= {*COMMON, *KINDS[kind], *OPTIONAL.get(kind, ())}, kind


@pytest.mark.parametrize("module", API)
def test_supported_python_names_remain(module: str) -> None:
    import_trainer()
    found = list(breaks(module, importlib.import_module(module), API[module]))
    if not TITAN_03:  # the record has the fields that this class inherits from TorchTitan 0.3
        found = [each for each in found if not each.startswith(f"{module}.DiLoCoTrainer.Config.() took")]
    assert not found, "\n".join(found)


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
            values = set(old.split()) - UNDOCUMENTED
            yield from (
                f"{path}.{value} is gone" for value in sorted(values) if not has_attribute(owner, value)
            )
        elif name in UNDOCUMENTED:
            continue
        elif (member := owner if name == "()" else getattr(owner, name, None)) is None:
            yield f"{path}.{name} is gone"
        elif isinstance(old, dict):
            yield from breaks(f"{path}.{name}", member, old)
        elif (new := parameters(member)) is None or not accepts(documented(old), documented(new)):
            yield f"{path}.{name} took ({old}) and now takes ({new})"


def documented(signature: str) -> str:
    return " ".join(word for word in signature.split() if word.removesuffix("=") not in UNDOCUMENTED)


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
