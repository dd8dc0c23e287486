"""Method ``none``: plain TorchTitan, one island, nothing exchanged."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

import torch

from torchtitan_diloco.data.auditing.ledger import ranges
from torchtitan_diloco.semi_sync.base import SemiSync, Setup, register_semi_sync
from torchtitan_diloco.semi_sync.data.budget import schedule_step, tokens_before
from torchtitan_diloco.semi_sync.data.token_account import REPORT_STEPS


@register_semi_sync("none")
class NoSync(SemiSync):
    """Train without exchanging anything, but record consumed samples if there is a ledger.

    There are no slots: a sample is consumed when its inner step ends, and checkpoints form the lineage. The lineage is
    derived from the stream positions, which identify all earlier samples, so checkpoints need no extra state.

    Every trained token counts towards a token budget. Checkpoints then hold the count, since the batch size may change.

    It runs on the training thread of every rank, and only the gateway has the ledger.
    """

    def __init__(self, setup: Setup) -> None:
        self._island = setup.island
        self._feed = setup.feed
        self._ledger = setup.ledger
        self._group = setup.group
        self._step = 0
        self._tokens = 0
        self._settled: dict[str, int] = {}  # positions at the last checkpoint
        self._setup = setup
        self._spent = 0  # of the budget

    def begin(self, progress: int) -> int:
        self._step = progress
        self._spent = self.inherited_tokens or tokens_before(
            progress, self._setup.steps, self._setup.tokens or 0
        )
        return progress

    def join(self, step: int) -> int:
        self._step = step
        self._spent = self._spent or step * self._setup.step_tokens
        self._report_budget()
        if self._feed is None:
            return step
        if self._ledger is not None:
            self._ledger.begin({**self._feed.describe(), "slots": False}, self._feed.holds())
        if step > 0 and not self._feed.placed:
            # The loader's positions were not restored. Continue after all that the ledger lists, to read nothing twice.
            ever = self._group.broadcast(self._ledger.reached() if self._ledger else {})
            self._feed.assign({name: ever.get(name, 0) for name in self._feed.positions()})
        if self._ledger is not None:
            self._settled = self._feed.positions()
            self._ledger.head(_lineage(self._settled), step + 1, self._tokens, self._settled)
        return step

    def after_inner_step(self, step: int, tokens: int) -> int:
        self._step = step
        self._tokens += tokens
        self._spent += tokens
        if step % REPORT_STEPS == 0 or step == self.last_step():
            self._report_budget()
        if self._ledger is not None and self._feed is not None:
            self._ledger.read(ranges(self._settled, self._feed.positions()))
        return step

    def _report_budget(self) -> None:
        if self._setup.tokens:
            self._setup.trace.event("budget", tokens=self._setup.tokens, merged=self._spent)

    def schedule_step(self, step: int) -> int:
        setup = self._setup
        return schedule_step(setup.steps, self._spent, setup.tokens) if setup.tokens else step

    def last_step(self) -> int | None:
        if not self._setup.tokens:
            return None
        tokens_left = max(0, self._setup.tokens - self._spent)
        steps_left = -(-tokens_left // self._setup.step_tokens)  # rounded up
        return self._step + steps_left

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        if self._ledger is not None and self._feed is not None:
            positions = self._feed.positions()
            if positions != self._settled:
                self._ledger.commit(
                    slot=self._step,
                    parent=_lineage(self._settled),
                    lineage=_lineage(positions),
                    tokens_total=self._tokens,
                    consumed={self._island: ranges(self._settled, positions)},
                    skipped={},
                    members={self._island: self._feed.holds()},
                )
                self._settled = positions
        counts = self._setup.tokens and self._group.is_gateway
        description = {"step": self._step, "tokens": self._spent} if counts else {}
        return description, {}

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        if "tokens" in description:
            self._step = int(description["step"])
            self._spent = int(description["tokens"])

    def leave(self, reason: str) -> None:
        pass


def _lineage(positions: Mapping[str, int]) -> str:
    read = {name: position for name, position in sorted(positions.items()) if position}
    return hashlib.sha256(json.dumps(read).encode()).hexdigest() if read else ""
