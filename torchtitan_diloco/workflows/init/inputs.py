"""What the user gives to `init`."""

from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_diloco.config.schema.diloco import InputFormat

OF_CLUSTERS = ("wan", "nodes", "accounts", "host", "tokens", "step_s", "hf_config", "shares", "queued")
"""The inputs that need ``sites``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Inputs:
    """The options of `init` describe the fields."""

    text: str | None = None
    text_key: str = "text"
    format: InputFormat | None = None
    tokenizer: str | None = None
    model: str | None = None
    hf_config: str | None = None
    sites: Sequence[str] = ()
    wan: Sequence[str] = ()
    nodes: Sequence[int] = ()
    accounts: Sequence[str] = ()
    host: str | None = None
    tokens: str | None = None
    step_s: Sequence[float] = ()
    shares: bool = False
    queued: Sequence[float] = ()
