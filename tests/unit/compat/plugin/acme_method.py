"""Third-party methods: a subclass of DiLoCo, and one built on the abstract base."""

from typing import Any

import torch

from torchtitan_diloco.semi_sync.base import SemiSync, Setup, register_semi_sync
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo


@register_semi_sync("acme")
class Counting(DiLoCo):
    def after_inner_step(self, step: int, tokens: int) -> int:
        self.setup.trace.event("acme", tokens=tokens, slot=self.next_slot)
        return super().after_inner_step(step, tokens)


@register_semi_sync("acme_minimal")
class Minimal(SemiSync):
    def __init__(self, setup: Setup) -> None:
        self.trace, self.tokens = setup.trace, 0

    def join(self, step: int) -> int:
        self.trace.event("acme_join")
        return step

    def after_inner_step(self, step: int, tokens: int) -> int:
        self.tokens += tokens
        return step

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        return {"tokens": self.tokens}, {}

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        self.tokens = description["tokens"]

    def leave(self, reason: str) -> None:
        self.trace.event(f"acme_leave_after_{self.tokens}_tokens")
