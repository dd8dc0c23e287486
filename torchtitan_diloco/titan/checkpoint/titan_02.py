"""Recognize a checkpoint of TorchTitan 0.2, and translate the names of its tensors to those of 0.3."""

import re
from collections.abc import Collection

from torchtitan_diloco.config.schema.shape import FAMILIES
from torchtitan_diloco.errors import Finding, UserError
from torchtitan_diloco.store.branch_point import SETTING

DATA_RESTARTS = Finding(
    "the data is read from its beginning, since the position of TorchTitan 0.2's loader cannot be restored",
    "use other data to avoid repeats",
)

_RENAMED = {
    r"^output\.": "lm_head.",
    r"\.attention\.(w[qkv])\.": r".attention.qkv_linear.\1.",
    r"\.moe\.experts\.(w[13])$": r".moe.routed_experts.inner_experts.\1_EFD",
    r"\.moe\.experts\.w2$": ".moe.routed_experts.inner_experts.w2_EDF",
    r"\.moe\.expert_bias$": ".moe.expert_bias_E",
}
_MARKS = {
    "deepseek_v3": ".attention.wkv_a.",
    "gpt_oss": ".attention.sinks",
    "qwen3": ".attention.q_norm.",
    "llama4": ".moe.",
}
"""Part of a tensor's name that Llama 3 and the later families in this table do not have."""


def is_titan_02(keys: Collection[str]) -> bool:
    """Return whether these are the keys of a TorchTitan 0.2 checkpoint. Later versions renamed the output layer."""
    return "output.weight" in keys and "lm_head.weight" not in keys


def current_name(name: str) -> str:
    for old, new in _RENAMED.items():
        name = re.sub(old, new, name)
    return name


def require_family(folder: str, stored: Collection[str], wanted: Collection[str]) -> None:
    """Raise UserError unless the ``stored`` tensors are Llama 3's or Qwen3's, and of the family of any ``wanted`` ones."""
    family = _family(stored)
    problem = f"{SETTING}: {folder} holds a {family} model of TorchTitan 0.2"
    if family not in FAMILIES:
        raise UserError(
            f"{problem}, and only {' and '.join(FAMILIES)} can be read; convert it with that version's convert_to_hf.py, "
            "and set checkpoint.initial_load_in_hf = true"
        )
    if wanted and _family(wanted) != family:
        raise UserError(f'{problem}; set model.name = "{family}"')


def _family(names: Collection[str]) -> str:
    return next((family for family, mark in _MARKS.items() if any(mark in name for name in names)), "llama3")
