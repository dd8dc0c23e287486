"""The file that `init --text` of 0.6.0 wrote, which a notebook's `api.init` must recognize to resume its run."""

from collections.abc import Mapping
from typing import Any


def text_of_0_6(written: Mapping[str, Any], recipe: Mapping[str, Any]) -> str | None:
    """Return the text for which that release wrote these tables from the ``recipe``, or None if it did not."""
    description = recipe["job"]["description"].replace("the bundled text", "your text")
    if written["job"]["description"] != description:
        return None
    (source,) = written["data"]["sources"]
    return str(source["prepare_from"]) if source["path"].endswith("-bpe2048-128") else None
