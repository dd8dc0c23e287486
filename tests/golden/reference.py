"""The outer loop of ``diloco`` in NumPy. It imports nothing of the package, whose runs must equal it bit for bit.

DiLoCo (arXiv 2311.08105) trains a copy of the model on each island, and takes an outer step on the mean of their outer
gradients, or deltas. Streaming DiLoCo (arXiv 2501.18512) does so for one fragment of the model per slot, sends four bits
per value, and keeps training until the result arrives. With ``DEFAULTS``, a slot computes:

    delta_i  = anchor - sent_i                      delta_of     sent_i is island i's fragment at the send
    w_i      = sqrt(tokens_i) / sum                 shares       over the steps that island i has really trained
    delta    = sum of w_i int4(delta_i)             merge        a hub then sends int4(delta)
    lr, mu   from the largest w_i and the fade      adapt
    v'       = mu v + delta                         outer_step   SGD with Nesterov momentum
    anchor'  = anchor - lr (mu v' + delta)
    local_i' = anchor' + (local_i - sent_i)         rebase       ``overlap`` steps after the slot was due

No gradient trains a buffer, such as a running statistic. Those that a run has ``averaged`` skip the codec and the outer step:

    anchor'  = sum of w_i sent_i                    average
    local_i' is rebased, but stays between anchor' and local_i

``schedule`` and ``keep_pace`` say when that happens, and ``replay`` runs it. Inner training is an input, and so is all that
depends on a clock. The codecs are in ``codec_reference``, and the encoding of a merged delta is in ``slices_reference``.

Scalars are computed in float64, and rounded to the anchor's dtype before they meet a tensor. Every product and sum of
tensors is rounded on its own, in the order written here. IEEE 754 then fixes each bit, whatever the CPU.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Any

import numpy as np

from tests.golden.codec_reference import Wire, noise_seed, received, rounded_to_bf16
from tests.golden.format_reference import Tensors, digest_of, flatten, link, place
from tests.golden.slices_reference import Owned, Slot, encoded_again


@dataclass(frozen=True, kw_only=True)
class Outer:
    """The settings of a run. The defaults are local SGD, whose new anchor is the mean of the islands' parameters."""

    lr: float = 1.0
    momentum: float = 0.0
    nesterov: bool = False
    schedule: str = "constant"
    least: float = 0.25  # the share of the lr at which its schedule ends
    adaptive: bool = False
    fade_ratio: float = 0.2
    weight: str = "tokens"
    wire: Wire = field(default_factory=lambda: Wire("fp32"))
    feedback: bool = False
    fragments: int = 1
    overlap: int = 0
    alpha: float = 0.0
    rebase: bool = False
    averaged: Collection[str] = ()  # the names of the averaged buffers
    run: str = ""  # its id, which seeds stochastic rounding
    islands: int = 1  # the number of initial members
    slots: int = 0  # of the whole run
    budget: int = 0  # training.tokens
    hub: bool = False
    amendments: Sequence[Mapping[str, Any]] = ()  # as JSON; they enter only the lineage


DEFAULTS = Outer(
    lr=0.8,
    momentum=0.5,
    nesterov=True,
    adaptive=True,
    fade_ratio=0.5,
    weight="sqrt",
    wire=Wire("int4"),
    rebase=True,
)


# ---- when an island sends and applies --------------------------------------------------------------------------------


@dataclass(frozen=True)
class Turn:
    """The steps after which an island sends a slot and applies its result. ``final``: the fragment has no later slot."""

    slot: int
    fragment: int
    sent: int
    applied: int
    final: bool = False


def schedule(sync_every: int, steps: int, outer: Outer) -> list[Turn]:
    """Let the fragments take turns, evenly spread over ``sync_every`` steps. At the last step, each is due once more."""
    turns: list[Turn] = []
    slot = 0
    while (due := math.ceil((slot + 1) * sync_every / outer.fragments)) < steps:
        turns.append(Turn(slot, slot % outer.fragments, due, min(due + outer.overlap, steps)))
        slot += 1
    for final in range(slot, slot + outer.fragments):
        turns.append(Turn(final, final % outer.fragments, steps, steps, final=True))
    return turns


def keep_pace(turn: Turn, trained: Sequence[int], sent: int) -> Turn:
    """Return the turn of an island that has ``trained`` only these step numbers, and has ``sent`` the slot after one.

    The run counts the steps of the fastest island. A slower island skips numbers, and sends early if its next step would
    keep the others waiting. It still applies the result on time, which is before it trains any later step.
    """
    applied = max(step for step in trained if step <= max(sent, turn.applied))
    return replace(turn, sent=sent, applied=applied)


def next_delta_begins(turn: Turn, outer: Outer) -> int:
    """Return the step after which the island's work counts towards the fragment's next delta, if this slot commits."""
    return turn.sent if outer.rebase else turn.applied


# ---- what a slot computes --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Send:
    """An island's fragment at a send, with the inner steps and the tokens that its delta holds."""

    parameters: Tensors
    steps: int
    tokens: int
    fragment: int = 0
    coarse: frozenset[str] = frozenset()  # the tensors that the island trains in bfloat16


def delta_of(anchor: np.ndarray, send: Send) -> np.ndarray:
    """Return the outer gradient. A tensor in bfloat16 has started from the rounded anchor, so it is measured from there."""
    start = anchor.copy()
    offset = 0
    for name in sorted(send.parameters, key=place):
        here = slice(offset, offset + send.parameters[name].size)
        if place(name)[0] in send.coarse:
            start[here] = rounded_to_bf16(start[here])
        offset = here.stop
    return start - flatten(send.parameters)


def buffers_in(send: Send, outer: Outer) -> list[slice]:
    """Return the places of the averaged buffers in the flat fragment."""
    places = []
    offset = 0
    for name in sorted(send.parameters, key=place):
        here = slice(offset, offset + send.parameters[name].size)
        if place(name)[0] in outer.averaged:
            places.append(here)
        offset = here.stop
    return places


def shares(counts: Iterable[tuple[int, int]], weight: str) -> tuple[float, ...]:
    """Return the islands' merge weights, given their (steps, tokens). The sum that normalizes them is rounded once."""
    weigh = {
        "sqrt": lambda steps, tokens: math.sqrt(tokens),  # with the adaptive outer step
        "tokens": lambda steps, tokens: tokens * tokens / steps,  # Decoupled DiLoCo, arXiv 2604.21428
        "steps": lambda steps, tokens: float(steps),
        "equal": lambda steps, tokens: 1.0,
    }[weight]
    raw = [weigh(steps, tokens) for steps, tokens in counts]
    total = float(sum(map(Fraction, raw)))
    return tuple(value / total for value in raw)


def merge(
    deltas: Sequence[np.ndarray],
    seeds: Sequence[int],
    weights: Sequence[float],
    wire: Wire,
    buffers: Sequence[slice] = (),
) -> np.ndarray:
    """Return the weighted mean of the deltas, added up in the order of the island ids."""
    parts = [received(d, wire, seed, w, buffers) for d, seed, w in zip(deltas, seeds, weights, strict=True)]
    return sum(parts[1:], start=parts[0])


def share_done(outer: Outer, slot: int, merged_tokens: int) -> float:
    """Return the share of the run before a slot: of the token budget that its fragment has merged, or else of the slots."""
    if outer.budget:
        return min(1.0, merged_tokens / outer.budget)
    return slot / max(1, outer.slots - 1)


def scheduled_lr(outer: Outer, done: float) -> float:
    """Return the outer learning rate. Its factor has nine decimals, because libraries differ in a sine's last bit."""
    if outer.schedule == "constant":
        return outer.lr
    left = 1 - done
    if outer.schedule == "cosine":
        left = math.sin(math.pi / 2 * left) ** 2
    return outer.lr * round(outer.least + (1 - outer.least) * left, 9)


def adapt(outer: Outer, lr: float, weights: Sequence[float], done: float) -> tuple[float, float]:
    """Return a slot's (lr, mu) under the adaptive outer step.

    A mean is no longer than its longest delta, so a fixed step gains no progress from added islands. Over time, momentum
    applies a delta 1 / (1 - mu) times. This mu makes that n times what a lone island gets, which turns the mean into a sum.
    Beyond two islands the lr falls, so that the total grows only with sqrt(n). At the run's end, mu has faded to 0.
    """
    fade = min(1.0, (1 - done) / outer.fade_ratio)  # 1, then linearly to 0
    n = 1 + (1 / max(weights) - 1) * fade  # the effective number of islands
    mu = 1 - (1 - outer.momentum * fade) / n
    return lr * min(1.0, math.sqrt(2 / n)), mu


def outer_step(
    anchor: np.ndarray, momentum: np.ndarray | None, delta: np.ndarray, lr: float, mu: float, nesterov: bool
) -> tuple[np.ndarray, np.ndarray | None]:
    """Return the new (anchor, momentum) of SGD with the merged delta as its gradient (DiLoCo, Algorithm 1)."""
    number = anchor.dtype.type
    update = delta
    if momentum is not None:
        momentum = number(mu) * momentum + delta
        update = number(mu) * momentum + delta if nesterov else momentum
    return anchor - number(lr) * update, momentum


def average(anchor: np.ndarray, mean: np.ndarray) -> np.ndarray:
    """Return a buffer's new anchor, which is the islands' mean. A constant must not drift with that mean's rounding."""
    return np.where(np.abs(mean - anchor) <= np.abs(anchor) * anchor.dtype.type(2**-18), anchor, mean)


# ---- what an island does with the result -----------------------------------------------------------------------------


def mix(local: np.ndarray, anchor: np.ndarray, alpha: float) -> np.ndarray:
    """Return Streaming DiLoCo's mix of the local and the global parameters. At alpha 0, it discards the overlap's steps."""
    number = anchor.dtype.type
    return number(alpha) * local + number(1 - alpha) * anchor if alpha else anchor


def rebase(local: np.ndarray, sent: np.ndarray, anchor: np.ndarray, alpha: float) -> np.ndarray:
    """Move the progress since the send onto the result, so that the fragment's next delta carries it."""
    return mix(sent, anchor, alpha) + (local - sent)


def apply(
    turn: Turn, local: np.ndarray, sent: np.ndarray, anchor: np.ndarray, outer: Outer, name: str = ""
) -> np.ndarray:
    """Return the island's tensor ``name`` after a result. A final one is not rebased, since no delta would follow it."""
    if turn.final or not outer.rebase:
        return mix(local, anchor, outer.alpha)
    rebased = rebase(local, sent, anchor, outer.alpha)
    if name in outer.averaged:
        base = mix(sent, anchor, outer.alpha)
        return np.clip(rebased, np.minimum(local, base), np.maximum(local, base))
    return rebased


# ---- a whole run -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Result:
    """The state of a fragment after a slot. The defaults are those before its first slot."""

    anchor: np.ndarray
    momentum: np.ndarray | None  # None if the outer optimizer keeps none
    slot: int = -1
    fragment: int = -1
    version: int = 0
    digest: str = ""
    lineage: str = ""
    participants: tuple[int, ...] = ()
    weights: tuple[float, ...] = ()
    tokens: int = 0  # of this slot
    merged_tokens: int = 0  # of all the fragment's slots
    residuals: Mapping[int, np.ndarray] = field(default_factory=dict)  # of error feedback, by island
    owned: Owned = field(default_factory=dict)  # the same for the merged delta, by slice


def sync(old: Result, slot: int, sends: Mapping[int, Send], outer: Outer) -> Result:
    """Compute a committed slot from what each island has sent: subtract, encode, merge, step and record."""
    fragment = slot % outer.fragments
    members = sorted(sends)
    islands = [i for i in members if sends[i].steps > 0]  # the others only receive the result
    seeds = [noise_seed(outer.run, slot, fragment, i) for i in islands]

    deltas = [delta_of(old.anchor, sends[i]) for i in islands]
    buffers = buffers_in(sends[islands[0]], outer)
    for delta, i in zip(deltas, islands, strict=True):
        for here in buffers:  # they travel as values
            delta[here] = flatten(sends[i].parameters)[here]
    residuals = dict(old.residuals)
    if outer.feedback:  # add what the codec lost last time, and keep what it loses now
        for k, i in enumerate(islands):
            deltas[k] = deltas[k] + residuals.get(i, 0)
            residuals[i] = deltas[k] - received(deltas[k], outer.wire, seeds[k], buffers=buffers)

    weights = shares([(sends[i].steps, sends[i].tokens) for i in islands], outer.weight)
    delta = merge(deltas, seeds, weights, outer.wire, buffers)
    owned = old.owned
    where = Slot(outer.run, slot, fragment, outer.fragments, outer.islands, members, outer.hub)
    if where.has_owners:  # a hub, or each of more than four islands, encodes what it has merged
        delta, owned = encoded_again(outer.wire, delta, where, owned, outer.feedback, buffers)

    done = share_done(outer, slot, old.merged_tokens)
    lr = scheduled_lr(outer, done)
    mu = outer.momentum
    if outer.adaptive:
        lr, mu = adapt(outer, lr, weights, done)
    anchor, momentum = outer_step(old.anchor, old.momentum, delta, lr, mu, outer.nesterov)
    for here in buffers:
        anchor[here] = average(old.anchor[here], delta[here])
        if momentum is not None:
            momentum[here] = 0

    digest = digest_of(anchor)
    tokens = sum(sends[i].tokens for i in islands)
    adopted = [each for each in outer.amendments if each["slot"] == slot + outer.fragments]
    return Result(
        anchor=anchor,
        momentum=momentum,
        slot=slot,
        fragment=fragment,
        version=old.version + 1,
        digest=digest,
        lineage=link(old.lineage, [slot, fragment, digest, islands, members], adopted),
        participants=tuple(islands),
        weights=weights,
        tokens=tokens,
        merged_tokens=old.merged_tokens + tokens,
        residuals=residuals,
        owned=owned,
    )


def without_residuals(result: Result, islands: Collection[int]) -> Result:
    """Drop the error feedback of islands that have healed, which means that they took the result from another."""
    residuals = {i: np.zeros_like(kept) if i in islands else kept for i, kept in result.residuals.items()}
    owned = {part: (owner, kept) for part, (owner, kept) in result.owned.items() if owner not in islands}
    return replace(result, residuals=residuals, owned=owned)


def replay(
    anchors: Sequence[np.ndarray],
    slots: Iterable[tuple[int, Mapping[int, Send]]],
    outer: Outer,
    healed: Collection[tuple[int, int]] = (),
) -> list[Result]:
    """Run the committed ``slots`` from each fragment's initial anchor. ``healed`` has pairs of (island, slot)."""
    has_momentum = outer.momentum > 0 or outer.adaptive
    states = [Result(anchor=a, momentum=np.zeros_like(a) if has_momentum else None) for a in anchors]
    results = []
    for slot, sends in slots:
        result = sync(states[slot % outer.fragments], slot, sends, outer)
        result = without_residuals(result, [island for island, at in healed if at == slot])
        states[result.fragment] = result
        results.append(result)
    return results
