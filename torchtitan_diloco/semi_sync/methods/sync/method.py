"""Method ``sync``: gradients are averaged over the islands in every inner step, the baseline of all other methods.

This is HSDP with islands as replicas, as in TorchTitan's ``experiments.torchft``: FSDP reduces within an island, and its
all-reduce hook across islands. Parameters and optimizer state are bitwise identical on all islands.

A step runs quorum -> forward, backward and averaging -> vote -> clipping and optimizer, and commits only on a unanimous vote.
An island that cannot determine the result (a member died during the vote) discards the step. The next quorum then has a new
id, which triggers a rendezvous (see ``quorum``) where lagging islands heal from the most advanced one.
"""

import hashlib
import json
import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch

from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.exchange.collectives import first_line
from torchtitan_diloco.island.replica import combine
from torchtitan_diloco.outer.samples.assignment import held_streams, share_of
from torchtitan_diloco.outer.slots import SlotClock
from torchtitan_diloco.semi_sync.base import Discarded, SemiSync, Setup, log_skipped_steps, register_semi_sync
from torchtitan_diloco.semi_sync.methods.sync.election import ProgressState
from torchtitan_diloco.semi_sync.methods.sync.quorum import Quorum
from torchtitan_diloco.util.runtime import time

logger = logging.getLogger(__name__)


@register_semi_sync("sync")
class GradientSync(SemiSync):
    """Per-step gradient averaging. In the trace, ``semi_sync.sync_every`` steps are one slot.

    It runs in the training thread of every rank, and all ranks make each call together. ``account`` advances only with
    a committed step or a heal, so it always describes the parameters that the next step starts from.
    """

    def __init__(self, setup: Setup) -> None:
        assert setup.replica is not None and setup.make_lockstep is not None
        self.setup = setup
        self.group = setup.group
        self.replica = setup.replica
        self.clock = SlotClock(setup.config.sync_every, setup.steps)
        self.account = ProgressState()  # the same on all ranks
        self.assembly: Quorum | None = None
        self.aligned = False  # the next step has its quorum; islands request each quorum once
        self.hooked = False  # FSDP averages the gradients, in the backward pass
        self.backwards = 0  # backward passes of the current step
        self.streams: list[str] = []  # of all members, in the order of the ballot
        self.elected: dict[str, int] = {}  # positions committed by the last vote
        self.stall_s = 0.0

    # ---- entering --------------------------------------------------------------------------------------------------

    def begin(self, progress: int) -> int:
        positions = self.setup.feed.positions() if self.setup.feed else {}
        origin = self._digest()
        self.account.begin(progress, self.clock.reached(progress), origin, positions)
        return progress

    def join(self, step: int) -> int:
        setup = self.setup
        finished = step >= setup.steps
        if finished and setup.config.num_islands == 1:
            return step
        assert step == self.account.step, "the account is that of the checkpoint which the trainer has loaded"
        if step == 0:
            self.account.origin = self._digest()
        # Each rank averages with the same rank of the other islands, so their shards must match.
        layouts = json.dumps(self.group.all_gather(self.replica.layout()))
        settings = {
            **setup.settings,
            "ranks": self.group.size,
            "ranks.shards": hashlib.sha256(layouts.encode()).hexdigest()[:16],
        }
        if setup.ledger is not None and setup.feed is not None:
            setup.ledger.begin(setup.feed.describe(), setup.feed.holds())
        assert setup.make_lockstep is not None
        try:
            link = setup.make_lockstep(self.group)
        except UserError as error:
            if not finished:
                raise
            logger.warning("this island has finished and stops waiting for the others: %s", error)
            return step
        self.hooked = self.replica.hook(link.average)
        self.assembly = Quorum(setup, link, self.replica, self.account, settings, self._settle)
        if finished:
            self.assembly.help_others_finish()
            return step
        self._align()
        self.aligned = True
        setup.trace.step = self.account.step
        setup.trace.event("join", slot=self.account.slot)
        return self.account.step

    def _digest(self) -> str:
        """Return the digest of the island's parameters. Collective."""
        return combine(self.group.all_gather(self.replica.digest()))

    def _align(self) -> None:
        """Wait for the quorum of the next step, and heal if this island is behind."""
        assert self.assembly is not None
        step = self.account.step
        self.assembly.align()
        log_skipped_steps(
            self.setup, step, self.account.step, "it loaded the state of an island that is ahead"
        )

    def _settle(self, healed: bool) -> None:
        """Assign the data and start recording samples, once the present islands hold the same state."""
        self.streams = sorted(held_streams(self.members.values()))
        self._assign()
        ledger = self.setup.ledger
        account = self.account
        if ledger is not None:
            if healed:
                ledger.drop(f"island {self.setup.island} took the state of another")
            ledger.head(account.lineage, account.step, account.tokens_total, account.positions)

    @property
    def members(self) -> Mapping[int, Mapping[str, str]]:
        return self.assembly.members if self.assembly else {}

    # ---- data ------------------------------------------------------------------------------------------------------

    def _share(self, island: int, holds: Mapping[str, str]) -> tuple[str, ...]:
        """Return an island's streams for this slot. All streams are divided among the present islands."""
        return share_of(island, holds, self.members, self.account.slot, self.members.keys()).streams

    def _assign(self) -> None:
        """Assign this island's streams, starting where the last step ended."""
        feed = self.setup.feed
        island = self.setup.island
        if feed is None:
            return
        share = self._share(island, feed.holds())
        if not share:
            raise UserError(f"data.shards: no shard is left for island {island} to read; raise data.shards")
        feed.assign({name: self.account.positions.get(name, 0) for name in share})

    # ---- inner steps -----------------------------------------------------------------------------------------------

    def inner_step(self, step: int, train: Callable[[int], None]) -> int:
        assert self.assembly is not None
        failures = 0
        while True:
            began = time.monotonic()
            try:
                if not self.aligned:
                    self._align()
            except Resumable as stopped:
                # No step is in progress, so the island can save and leave as it does at its walltime.
                if not self.setup.drain.is_set():
                    self.setup.drain.request(str(stopped))
                return self.account.step
            self.aligned = False
            self.stall_s += time.monotonic() - began
            if self.account.step >= self.setup.steps:  # by another island, while this one was disconnected
                return self.account.step
            self.backwards = 0
            try:
                train(self.account.step + 1)
                return self.account.step + 1
            except Discarded as reason:
                failures += 1
                if failures == self.setup.config.max_failed_slots:
                    raise UserError(
                        f"semi_sync.max_failed_slots = {failures}: step {self.account.step + 1} failed that many times in a "
                        f"row, the last time because {reason}; fix the cause and resume"
                    ) from None
                self.assembly.break_up(str(reason))
                self.replica.forget_routing()
                self._assign()  # rewinds the data, so that the step's samples are read again

    @torch.no_grad()
    def after_backward(self) -> None:
        assert self.assembly is not None
        self.backwards += 1
        if self.backwards < self.replica.backwards:
            return
        # With expert parallelism or gradient accumulation, one flat buffer is averaged after the last pass.
        if not self.hooked:
            self.replica.average_gradients(self.assembly.link.average)
        self.replica.average_routing(self.assembly.link.average)
        began = time.monotonic()
        self._elect()
        self.stall_s += time.monotonic() - began

    def _ballot(self) -> torch.Tensor:
        """Build the vote: [history key, its negative, stream positions], with -1 for streams that this island does not read.

        The maxima of the first two entries are opposite only if all islands have the same history.
        """
        key = int(self.account.identity[:14], 16)  # 56 bits fit into an int64
        read = self.setup.feed.positions() if self.setup.feed else {}
        return torch.tensor([key, -key, *(read.get(name, -1) for name in self.streams)], dtype=torch.int64)

    def _elect(self) -> None:
        """Vote on the step. Raises Discarded unless all islands have the averaged gradients and the same parameters."""
        assert self.assembly is not None
        link = self.assembly.link
        reason = ""
        if self.group.any(link.errored):
            reason = f"gradients could not be averaged ({self._first_cause()})"
        else:
            try:
                high, low, *positions = link.vote(self._ballot()).tolist()
            except RuntimeError as error:
                reason = first_line(error)
            else:
                self.elected = {n: p for n, p in zip(self.streams, positions, strict=True) if p >= 0}
                if high != -low:
                    reason = "the islands do not hold the same parameters"
        if reason:
            link.fail(reason)
        # Every rank gets here, because one rank's vote can fail while another's succeeds.
        if not link.commit():
            cause = self._first_cause()  # a collective, so even a rank with a reason of its own calls it
            raise Discarded(reason or f"the vote failed ({cause})")

    def _first_cause(self) -> str:
        """Return the error of the lowest rank that has one. Collective."""
        assert self.assembly is not None
        causes = enumerate(self.group.all_gather(self.assembly.link.cause))
        return next((f"rank {rank}: {cause}" for rank, cause in causes if cause), "no rank reported an error")

    def after_inner_step(self, step: int, tokens: int) -> int:
        assert self.assembly is not None
        has_trained = step > self.account.step  # ``inner_step`` may have stopped, or healed to the last step
        if has_trained:
            self._account_for(step, tokens)
            if step >= self.setup.steps:
                self._serve_final_state()
        return step

    def _account_for(self, step: int, tokens: int) -> None:
        account = self.account
        ledger = self.setup.ledger
        parent = account.lineage
        before = dict(account.positions)
        account.made(step, self.members.keys(), tokens, self.elected)
        if ledger is not None:
            read = {name: (before.get(name, 0), end) for name, end in self.elected.items()}
            advanced = {name: (start, end) for name, (start, end) in read.items() if start < end}
            consumed = {
                island: {name: advanced[name] for name in self._share(island, holds) if name in advanced}
                for island, holds in self.members.items()
            }
            ledger.commit(
                slot=step - 1,
                parent=parent,
                lineage=account.lineage,
                tokens_total=account.tokens_total,
                consumed=consumed,
                skipped={},
                members=self.members,
            )
        if account.slot < self.clock.reached(step):
            self._close_slot()

    def _close_slot(self) -> None:
        """Summarize the steps since the last slot. All islands do so after the same step."""
        assert self.assembly is not None
        began = time.monotonic()
        account = self.account
        cost = self.assembly.link.cost
        # The digest enters the next vote, so islands that have drifted apart on different hardware are healed.
        digest = self._digest()
        ranks = self.group.all_gather((cost.sent, cost.seconds))
        sent = sum(sent for sent, _ in ranks)
        exchange_s = max(seconds for _, seconds in ranks)
        self.setup.trace.event(
            "round",
            round=account.slot,
            fragment=0,
            version=account.step,
            method=self.setup.config.method,
            participants=list(account.weights()),
            weights=list(account.weights().values()),
            tokens=account.tokens,
            total_tokens=account.tokens_total,
            bytes_sent=sent,
            bytes_received=sent,
            exchange_s=exchange_s,
            stall_s=self.stall_s + exchange_s + time.monotonic() - began,
            committed=True,
            digest=digest,
        )
        cost.sent = 0
        cost.seconds = 0.0
        self.stall_s = 0.0
        account.close_slot(self.clock.reached(account.step), digest)
        self._assign()

    # ---- end, and checkpoints --------------------------------------------------------------------------------------

    def _serve_final_state(self) -> None:
        """Stay available to serve the final state to islands that missed the result of the last vote."""
        assert self.assembly is not None
        try:
            self.assembly.align()
        except Resumable:  # asked to stop: this island is done
            return

    def leave(self, reason: str) -> None:
        if self.assembly is None:
            return
        if reason == "done":
            self.assembly.linger()
        self.assembly.link.close()
        self.assembly = None
        self.setup.trace.event("leave", reason=reason)

    def state(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
        return (self.account.to_json(), {}) if self.group.is_gateway else ({}, {})

    def restore(self, description: dict[str, Any], tensors: dict[str, torch.Tensor]) -> None:
        if "origin" not in description:
            raise ValueError("it belongs to another semi_sync.method")
        self.account.take(ProgressState.from_json(description))
