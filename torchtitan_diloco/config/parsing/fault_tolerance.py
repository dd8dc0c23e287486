"""TorchTitan v0.2's [fault_tolerance] table, semi-synchronous training with TorchFT, as our own settings."""

from typing import Any

from torchtitan_diloco.config.parsing.reader import Reader
from torchtitan_diloco.config.parsing.suggestions import nearest_choice
from torchtitan_diloco.config.parsing.titan_02 import FAULT_TOLERANCE_MOVED, FAULT_TOLERANCE_RETIRED
from torchtitan_diloco.config.parsing.values import describe

SECTION = "fault_tolerance"
_DEFAULT_SYNC_STEPS = 5
"""TorchTitan v0.2's default for ``sync_steps``."""


def read_fault_tolerance(reader: Reader, written: Any) -> None:
    """Translate the table into the reader's layer. Call after reading the other sections."""
    here = (*reader.root, SECTION)
    if not isinstance(written, dict):
        reader.problem(here, f"must be a table, written [{SECTION}], got {describe(written)}")
        return
    enable = written.get("enable")
    if not isinstance(enable, bool):
        what = "is missing" if enable is None else f"must be true or false, got {describe(enable)}"
        reader.problem(
            (*here, "enable"),
            f"{what}; true converts the table to [semi_sync], and false ignores it",
        )
    known = [f"{SECTION}.enable", *FAULT_TOLERANCE_MOVED, *FAULT_TOLERANCE_RETIRED]
    for name, value in written.items():
        key, path = f"{SECTION}.{name}", (*here, name)
        if key not in known:
            near = nearest_choice(key, known)
            reader.problem(path, f"unknown key; did you mean {near}?" if near else "unknown key")
        elif key in FAULT_TOLERANCE_MOVED and enable:
            reader.moved(path, value, FAULT_TOLERANCE_MOVED[key])
        elif key in FAULT_TOLERANCE_RETIRED and enable:
            harmless, remedy = FAULT_TOLERANCE_RETIRED[key]
            if type(value) is type(harmless) and value == harmless:
                reader.note(path, "has no effect: it matches the current behaviour", "remove it")
            else:
                reader.problem(path, remedy)
    if enable is False:
        reader.note(here, 'is switched off (enable = false): semi_sync.method = "none" unless it is written')
        if "semi_sync.method" not in reader.layer.values:
            reader.layer.put("semi_sync.method", "none", reader.at((*here, "enable")))
    elif enable:
        _complete(reader, written)


def _complete(reader: Reader, written: dict[str, Any]) -> None:
    """Apply v0.2's defaults to an enabled table."""
    here = (*reader.root, SECTION)
    if "semi_sync_method" not in written and "semi_sync.method" not in reader.layer.values:
        reader.layer.put("semi_sync.method", "sync", reader.at(here))
        reader.note(
            here, 'has no semi_sync_method: semi_sync.method = "sync", which averages gradients in every step'
        )
    if "sync_steps" not in written and "semi_sync.sync_every" not in reader.layer.values:
        reader.layer.put("semi_sync.sync_every", _DEFAULT_SYNC_STEPS, reader.at(here))
        reader.note(here, f"leaves sync_steps to its default: semi_sync.sync_every = {_DEFAULT_SYNC_STEPS}")
    total = reader.layer.values.get("training.global_batch_size", -1)
    islands = reader.layer.values.get("semi_sync.num_islands", 1)
    if total > 0 and islands > 1 and total % islands == 0:
        key = ("training", "global_batch_size")
        reader.layer.put("training.global_batch_size", total // islands, reader.at((*reader.root, *key)))
        reader.note(
            (*reader.root, *key),
            f"({total}) counted all islands with [{SECTION}]; it is read as {total // islands} per island",
            "write that value when you move to [semi_sync]",
        )
