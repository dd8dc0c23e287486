"""A slot's record in a hub's journal, manifest and result log. Before 1.0, only its sentence told why the slot failed."""

import re
from collections.abc import Mapping
from typing import Any

_FAILURES = {
    "no island has made a step since it last applied the fragment": "idle",
    "no delta is finite": "no_finite_delta",
    "the outer step is not finite": "outer_step_not_finite",
}
_OUTLIER = re.compile(r"the delta of island (\d+) is an outlier: ([^;]*)")


def migrate_slot_record(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record with today's fields. One journal can hold the lines of several releases."""
    if "outliers" in stored:
        return stored
    reason = dict(stored).get("reason", "")
    return {**stored, "failure": _FAILURES.get(reason), "outliers": dict(_OUTLIER.findall(reason))}
