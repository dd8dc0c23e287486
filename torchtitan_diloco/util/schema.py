"""Check JSON data against type annotations, with msgspec."""

import re
import reprlib
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

LARGEST = 1 << 53  # all JSON parsers agree on smaller numbers

Natural = Annotated[int, msgspec.Meta(ge=0, lt=LARGEST)]


def convert(data: Any, schema: Any, str_keys: bool = False) -> Any:
    """Convert JSON data to ``schema``, ignoring unknown fields. Raises ValueError, which names the field and its value.

    With ``str_keys``, object keys are parsed where the schema has integer keys.
    """
    try:
        return msgspec.convert(data, schema, str_keys=str_keys)
    except msgspec.ValidationError as error:
        field = re.search(r"`\$\.([\w.]+)`$", str(error))
        if field and isinstance(data, Mapping) and field[1] in data:
            raise ValueError(f"{field[1]} is {reprlib.repr(data[field[1]])}: {error}") from None
        raise ValueError(str(error)) from None
