"""Inspect the classes that a user has derived from TorchTitan's, and add an island's behaviour to them.

Our class and the user's both derive from one of TorchTitan's. A class that derives from both, ours first, reaches the
user's methods wherever ours call ``super()``. This module works on every version of TorchTitan.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from dataclasses import fields, make_dataclass
from functools import cache
from types import FunctionType
from typing import Any

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.versions import TITAN_03

_STOCK = ("torchtitan", "torchtitan_recipes", "torchtitan_diloco")

HYPERPARAMETERS = ("lr", "beta1", "beta2", "eps", "weight_decay")
"""The keys of [optimizer] that are arguments of the optimizer."""


def class_of(config: Any) -> type:
    """Return the class that a config, or a config class, builds. For a plain dataclass, that is its own class."""
    kind = config if isinstance(config, type) else type(config)
    return getattr(kind, "_owner", None) or kind


def own_classes(kind: type) -> list[type]:
    """Return the user's classes among ``kind`` and its bases. TorchTitan's experiments count as a user's."""
    stock = [
        each
        for each in kind.__mro__
        if each.__module__.partition(".")[0] in _STOCK
        and not each.__module__.startswith("torchtitan.experiments.")
    ]
    # A class that `extended` has made is ours, although it derives from the user's.
    bases = {base for each in stock if "_extends" not in vars(each) for base in each.__mro__}
    return [each for each in kind.__mro__ if each not in {*stock, *bases} and each.__module__ != "builtins"]


def stock_base(kind: type) -> type:
    """Return the nearest of TorchTitan's classes among ``kind`` and its bases."""
    return next(each for each in kind.__mro__ if each.__module__.startswith("torchtitan."))


def is_own(config: Any) -> bool:
    """Return whether a config builds a class of the user's."""
    return bool(own_classes(class_of(config)))


def overridden(kind: type) -> set[str]:
    """Return the names of TorchTitan's methods that the user's classes among the bases of ``kind`` define again."""
    own = own_classes(kind)
    stock = {name for each in kind.__mro__ if each not in own for name in vars(each)}
    methods = (FunctionType, staticmethod, classmethod, property)
    return {name for each in own for name, value in vars(each).items() if isinstance(value, methods)} & stock


def replaces(kind: type, method: str) -> bool:
    """Return whether the user's ``method`` never calls the one that it overrides. Unknown source code passes."""
    for each in own_classes(kind):
        if method in vars(each) and (nodes := list(_nodes(vars(each)[method]))):
            owners = (
                ast.unparse(n.value) for n in nodes if isinstance(n, ast.Attribute) and n.attr == method
            )
            bases = {base.__name__ for base in each.__mro__}
            if not any(owner.startswith("super(") or owner.rpartition(".")[2] in bases for owner in owners):
                return True
    return False


def used_attributes(kind: type) -> set[str]:
    """Return the attributes of any object that the user's classes among the bases of ``kind`` mention."""
    return {n.attr for each in own_classes(kind) for n in _nodes(each) if isinstance(n, ast.Attribute)}


def hyperparameter_values(name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the [optimizer] values among an optimizer's arguments. A user's optimizer need not have Adam's."""
    values = options | dict(zip(("beta1", "beta2"), options.get("betas") or (), strict=False))
    numbers = {key: values[key] for key in HYPERPARAMETERS if isinstance(values.get(key), int | float)}
    return {f"optimizer.{key}": value for key, value in {"name": name, **numbers}.items()}


def validator_values(validator: Any) -> dict[str, Any]:
    """Return the value that keeps a default from sampling the data of a validator that reads its own."""
    has_own_data = validator and is_own(validator) and reads_own_data(validator)
    return {"validation.sequences": 0} if has_own_data else {}


def reads_own_data(config: Any) -> bool:
    """Return whether the user's validator does not use TorchTitan's pass, whose batches an island could supply."""
    if TITAN_03:
        from torchtitan.components.validate import Validator
    else:
        from torchtitan.components.validator import Validator

    kind = class_of(config)
    return not issubclass(kind, Validator) or replaces(kind, "validate")


def extended(ours: type, theirs: type) -> Any:
    """Return a config class that has the fields of both, and builds a class with our behaviour on top of theirs.

    The same pair always gives the same class.

    Raises:
        UserError: The classes have different bases in TorchTitan, or both use one name for a purpose of their own.
    """
    return _extended(ours, theirs)


@cache
def beneath(ours: type, theirs: type) -> Any:
    """Like `extended`, but their calls of ``super()`` reach our methods. Our config class must add no fields."""
    config = _config_class(ours, theirs)
    owners = (class_of(theirs), class_of(ours))
    type(owners[0].__name__, owners, {"Config": config, "__module__": __name__, "_extends": owners})
    return config


@cache
def _extended(ours: type, theirs: type) -> type:
    if issubclass(ours, theirs):
        return ours
    if issubclass(theirs, ours):
        return theirs
    for mine, other in ((class_of(ours), class_of(theirs)), (ours, theirs)):
        _require_compatible(mine, other)
    config = _config_class(ours, theirs)
    if hasattr(ours, "_owner"):
        owners = (class_of(ours), class_of(theirs))
        bases = [one for one in owners if not any(one in other.__mro__[1:] for other in owners)]
        namespace = {"Config": config, "__module__": __name__, "_extends": owners}
        # TorchTitan's ``Configurable`` makes the new class the owner of its config.
        type(class_of(theirs).__name__, tuple(dict.fromkeys(bases)), namespace)
    return config


def _config_class(ours: type, theirs: type) -> type:
    """Derive from ``theirs``, and copy what ours adds. Python cannot derive from two classes that both add slots."""
    added = [each for each in reversed(ours.__mro__) if not issubclass(theirs, each)]
    names = {name for each in added for name in vars(each).get("__annotations__", ())}
    namespace: dict[str, Any] = {
        name: value
        for each in added
        for name, value in vars(each).items()
        if isinstance(value, FunctionType | property) and not name.startswith("__")
    }
    checks = [each.__post_init__ for each in (ours, theirs) if hasattr(each, "__post_init__")]
    namespace |= {"__post_init__": _in_turn(checks), "__module__": __name__, "_extends": (ours, theirs)}
    own_fields = [(each.name, each.type, copy(each)) for each in fields(ours) if each.name in names]
    has_slots = hasattr(ours, "_owner")  # ``Configurable`` requires them
    made = make_dataclass(
        theirs.__name__, own_fields, bases=(theirs,), namespace=namespace, kw_only=True, slots=has_slots
    )
    made.__qualname__ = theirs.__qualname__
    return made


def _in_turn(methods: list[Callable[[Any], None]]) -> Callable[[Any], None]:
    def call(self: Any) -> None:
        for method in dict.fromkeys(methods):
            method(self)

    return call


def _require_compatible(ours: type, theirs: type) -> None:
    parent = stock_base(ours)
    if not issubclass(theirs, parent):
        raise UserError(
            f"job.base: islands need TorchTitan's {parent.__qualname__}; derive {theirs.__qualname__} from it"
        )
    shared = {name for each in ours.__mro__ if issubclass(theirs, each) for name in _defined(each)}
    added = {name for each in ours.__mro__ if not issubclass(theirs, each) for name in _defined(each)}
    taken = {name for each in own_classes(theirs) for name in _defined(each)}
    if names := sorted((added - shared) & taken):
        raise UserError(
            f"job.base: {theirs.__qualname__} defines {', '.join(names)}, which the island's "
            f"{ours.__qualname__} uses for a purpose of its own; rename yours"
        )


@cache
def _defined(kind: type) -> set[str]:
    """Return the methods, fields and attributes that the body of one class defines."""
    stored = (n for n in _nodes(kind) if isinstance(n, ast.Attribute) and isinstance(n.ctx, ast.Store))
    names = {n.attr for n in stored if ast.unparse(n.value) == "self"}
    names |= {*vars(kind), *vars(kind).get("__annotations__", ())}
    return {name for name in names if not name.startswith("__")}


def _nodes(code: Any) -> Iterator[ast.AST]:
    """Yield the syntax nodes of a function, or of a class's methods, as far as their source code is available."""
    for each in vars(code).values() if isinstance(code, type) else [code]:
        if isinstance(each, FunctionType):
            with suppress(OSError, SyntaxError):  # no source file, or a fragment that does not parse alone
                yield from ast.walk(ast.parse(textwrap.dedent(inspect.getsource(each))))
