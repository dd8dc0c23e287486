"""Save the state of an outer loop in a checkpoint, and restore it."""

from collections.abc import Mapping
from typing import Any

import torch

from torchtitan_diloco.island.resume_rules import LoopLayout
from torchtitan_diloco.outer import buffers
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.fragments import averaged_names, fingerprint
from torchtitan_diloco.outer.history.rollback import generation_of, rollbacks_of
from torchtitan_diloco.semi_sync.entry.gateway import EntryGateway
from torchtitan_diloco.semi_sync.guard.lr_scales import LrScales
from torchtitan_diloco.semi_sync.loop_state import LoopState
from torchtitan_diloco.semi_sync.pending import PendingSync, SyncState
from torchtitan_diloco.semi_sync.session import Session
from torchtitan_diloco.store.migrations.run_tokens import run_tokens_of


def describe_loop(loop: LoopState, session: Session) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Return the loop's description and flat tensors for a checkpoint. Gateway only, and not a collective.

    The description has the outer state under "outer", and what only this island knows under "own". TorchTitan's part of the
    checkpoint has the weights, the inner optimizer and the data loader. A background thread calls this to store a fork.
    """
    sent, snapshots = loop.snapshots.state(loop.flights, loop.token_account.joins)
    own = {
        "steps": loop.counters.steps,
        "tokens": loop.counters.tokens,
        "layout": fingerprint(loop.fragments),
        **({buffers.MARK: True} if averaged_names(loop.fragments) else {}),
        "sync_every": _sync_intervals(loop),
        "founders": loop.data.founders,
        # An open slot needs no entry: its progress is still in the weights and the counters.
        "landed": [(f.slot, f.fragment, f.apply_at) for f in loop.flights if f.has_landed],
        **sent,
        "recipients": session.recipients,
        "account": loop.token_account.state(),
        **({"run_tokens": loop.run_tokens.state()} if loop.budget else {}),
        "guard": session.guard.state() | loop.loss_guard.state(),
        **loop.rewarm.state(),
        **loop.lr_scales.state(),
        **loop.data.state(),
    }
    tensors = session.state.tensors() | session.wire.residuals() | snapshots
    return {"outer": session.state.describe(), "own": own}, tensors


def restore_loop(
    loop: LoopState,
    gateway: EntryGateway | None,
    description: dict[str, Any],
    tensors: dict[str, torch.Tensor],
) -> None:
    """Load the result of ``describe_loop`` on every rank, without a collective. Raises ValueError if it does not fit."""
    own = description["own"]
    outer = description["outer"]
    LoopLayout(
        fragments=len(loop.fragments),
        fingerprint=fingerprint(loop.fragments),
        intervals=_sync_intervals(loop),
        is_leased=loop.data.is_leased,
        has_budget=loop.budget is not None,
    ).require_fit(description)
    rule = buffers.AVERAGE if averaged_names(loop.fragments) else buffers.OUTER_STEP
    if (stored := buffers.rule_of(description)) and stored != rule:
        raise ValueError(f'its run has {buffers.SETTING} = "{stored}"; set that, or start a branch')
    _restore_own(loop, own, outer, tensors)
    if gateway:
        placeholders = [torch.empty(0, dtype=torch.float32) for _ in loop.fragments]
        gateway.session.restore(gateway.initial_state(placeholders), description, tensors)
    # Slots that were open at the save are sent again.
    loop.next_slot = int(outer["slot"])
    loop.rollbacks = rollbacks_of(outer)
    agreed = agreed_in(outer)
    loop.live_config.restore(agreed)
    loop.live_config.generation = generation_of(outer)
    if loop.budget:
        loop.run_tokens.restore(run_tokens_of(description, loop.clock.amended(agreed).due))
    loop.follow_run(agreed)


def _restore_own(
    loop: LoopState, own: Mapping[str, Any], outer: Mapping[str, Any], tensors: Mapping[str, torch.Tensor]
) -> None:
    loop.counters.restore(own["steps"], own["tokens"])
    loop.flights = [
        PendingSync(slot, index, apply_at, state=SyncState.LANDED)
        for slot, index, apply_at in own.get("landed", ())
    ]
    loop.snapshots.restore(own, tensors, loop.flights)
    loop.data.restore(own)
    loop.loss_guard.restore(own.get("guard") or {})
    loop.rewarm.restore(own)
    loop.lr_scales = LrScales.restored(own)
    held = list(loop.counters.tokens)
    for flight in loop.flights:  # the account has their deltas as merged
        held[flight.fragment] -= flight.sent.tokens if flight.sent else 0
    loop.token_account.restore(own.get("account"), held, generation_of(outer))
    # Older checkpoints lack "founders"; with permanent shards, it equals the number of members with unknown shards.
    unknown = list(outer["members"].values()).count(None)
    loop.data.compare_founders(own.get("founders", unknown))


def _sync_intervals(loop: LoopState) -> tuple[int, int]:
    """Return the island's sync interval and the run's."""
    return loop.setup.sync_every or loop.clock.sync_every, loop.clock.sync_every
