"""Check the tables of plug-in options, once the settings that name the plug-ins are known."""

from collections.abc import Iterator, Sequence
from dataclasses import MISSING, fields
from typing import Any

from torchtitan_diloco.config.parsing.layers import Layer, Where, place
from torchtitan_diloco.config.parsing.suggestions import unknown_item_key, unknown_key
from torchtitan_diloco.config.parsing.values import WrongValue, check_value, parse_text
from torchtitan_diloco.config.schema.fields import Kind, kinds, required
from torchtitan_diloco.config.traits import transport_options
from torchtitan_diloco.config.validation.errors import Problems
from torchtitan_diloco.outer.optim.registry import outer_optimizer
from torchtitan_diloco.outer.plugin_options import build_options, options_in
from torchtitan_diloco.outer.registry import OUTER

Problem = tuple[Where | None, str, str]
"""A location, a key and a message."""


class Text(str):
    """An option from the command line, whose type is not known yet."""


def declared_options(setting: str, name: str) -> type | None:
    """Import a plug-in and return its dataclass of options, if any. Raises ValueError if the plug-in is unusable."""
    options = outer_optimizer(name).options if setting == OUTER else transport_options(name)
    try:
        if options and any((kind.item or kind).table for kind in kinds(options).values()):
            raise TypeError("a field is a dataclass")
    except (TypeError, ValueError, NameError) as error:
        raise ValueError(
            f'the plug-in "{name}" has an option of an unsupported type ({error}); use bool, int, float, str, '
            "Literal, a list of one of these, or one of these | None"
        ) from error
    return options


def default_options(table: str, options: type | None) -> dict[str, Any]:
    """Return the defaults by dotted key. They are compared too, since two versions of a plug-in may differ in them."""
    if options is None:
        return {}
    return {
        f"{table}.{field.name}": field.default
        if field.default_factory is MISSING
        else field.default_factory()
        for field in fields(options)
        if field.name not in required(options)
    }


def convert_options(table: str, options: type | None, owner: str, layer: Layer) -> Iterator[Problem]:
    """Give a layer's options their types, and remove the invalid ones. ``owner`` names the plug-in in messages."""
    known: dict[str, Kind] = kinds(options) if options else {}
    for name, value in options_in(layer.values, table).items():
        key = f"{table}.{name}"
        try:
            if options is None or not known:
                raise WrongValue(f"{owner} has no options; remove it")
            if name not in known:
                raise WrongValue(unknown_item_key(name, table, options))
            is_text = isinstance(value, Text)
            layer.values[key] = (
                parse_text(known[name], str(value)) if is_text else check_value(known[name], value)
            )
        except WrongValue as error:
            del layer.values[key]
            layer.bad.add(key)
            yield layer.where.get(key), key, str(error)


def suggest_options(table: str, options: type, layers: Sequence[Layer], problems: Problems) -> None:
    """Add the options to the suggestions for unknown keys beside their table, which were reported before the import."""
    section = table.rpartition(".")[0]
    for key in {key for layer in layers for key in layer.bad if key.rpartition(".")[0] == section}:
        problems.reword(key, unknown_key(key), unknown_key(key, kinds(options)))


def broken_options(table: str, options: type, owner: str, layers: Sequence[Layer]) -> Iterator[Problem]:
    """Yield the missing options of one island, or else the error of the dataclass's ``__post_init__``."""
    values = {name: value for layer in layers for name, value in options_in(layer.values, table).items()}
    if any(key.startswith(table) for layer in layers for key in layer.bad):
        return
    missing = [name for name in required(options) if name not in values]
    for name in missing:
        yield None, f"{table}.{name}", f"is missing; {owner} needs it"
    try:
        if not missing:
            build_options(options, values)
    except (ValueError, AssertionError) as error:
        message = str(error) or f"{owner} refuses these values"
        names = sorted(values, key=lambda name: name not in message)  # it usually names the option
        places = (place(f"{table}.{name}", layers) for name in names)
        yield next(filter(None, places), None), table, message
