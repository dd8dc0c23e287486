"""Measure how far the islands have drifted apart, and choose when and where Mix2 runs.

Shape suffixes: M models, T positions, V vocabulary, K draws per model, S = M * K draws.
"""

import logging
import math
from dataclasses import dataclass

import numpy as np
import torch

from torchtitan_diloco.config.schema.semi_sync import GossipConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.exchange.gossip.session import Session, tensor_of
from torchtitan_diloco.outer.digest import is_finite
from torchtitan_diloco.outer.fragments import Fragment
from torchtitan_diloco.outer.gossip import matching, select
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.semi_sync.methods.gossip.gateway import Gateway
from torchtitan_diloco.semi_sync.methods.gossip.state import PROBE, RANKING, Blocks, GossipState, Mix2Plan

logger = logging.getLogger(__name__)

L2_SAMPLES = 1 << 15  # parameters from which the L2 distance is estimated
DIGITS = 6  # decisions use rounded distances, since logarithms differ between CPUs

DRAWS = 16  # tokens that each model draws per position


@dataclass(frozen=True, slots=True)
class Distance:
    """Distances between ``islands``. ``l2`` is the root mean square distance of their parameters from the mean."""

    islands: list[int]
    js: float
    js_error: float
    l2: float | None


def initial_plan(config: GossipConfig, blocks: dict[str, Fragment]) -> Mix2Plan:
    """Raises UserError if a pattern matches no block, or no block fits ``mix2_fraction``."""
    if config.mix2_subset == "auto":
        shares = _shares(blocks)
        if names := select(shares, shares, config.mix2_fraction):
            return Mix2Plan(round=-1, enabled=True, blocks=names)
        raise UserError(
            "semi_sync.gossip.mix2_fraction: every block of this model is larger than this share of the parameters; "
            "raise it"
        )
    patterns = ["*"] if config.mix2_subset == "all" else config.mix2_subset
    try:
        return Mix2Plan(round=-1, enabled=True, blocks=matching(list(blocks), patterns))
    except ValueError as error:
        raise UserError(f"semi_sync.gossip.mix2_subset: {error}") from None


class Guidance:
    """Probes the islands' models and updates the ``Mix2Plan``.

    Call the methods in the training thread of all ranks, after a round's inner steps, because a probe is a forward
    pass. They leave the parameters as they found them.
    """

    def __init__(self, setup: Setup, state: GossipState, gateway: Gateway) -> None:
        self._setup = setup
        self._config = setup.config.gossip
        self._state = state
        self._gateway = gateway
        if self._config.js_probe_every and setup.probe is None:
            raise UserError("semi_sync.gossip.js_probe_every: this trainer has no probe; set it to 0")

    def probe(self, deltas: Blocks) -> Distance | None:
        """If a probe is due, report the distances and switch an adaptive Mix2 on or off."""
        config = self._config
        state = self._state
        if not config.js_probe_every or state.round % config.js_probe_every:
            return None
        found = self._measure(PROBE, deltas)
        if found is not None:
            self._setup.trace.event(
                "consensus", round=state.round, js=found.js, js_error=found.js_error, l2=found.l2, cosine=None
            )
            self._setup.log_metrics({"consensus/js": found.js, "consensus/l2": found.l2})
            if config.mix2 == "adaptive":
                have_drifted = found.js > config.js_threshold
                state.plan = Mix2Plan(state.round, enabled=have_drifted, blocks=state.plan.blocks)
        return found

    def ranks_blocks(self, distance: Distance | None) -> bool:
        """Whether this round ranks the blocks, for which Mix2 must cover all of them."""
        return distance is not None and self._config.mix2_subset == "auto" and self._state.plan.enabled

    def rank_blocks(self, before: Distance, mixed_deltas: Blocks) -> None:
        """Apply the mixed delta of one block at a time, and select those that lower the JS distance most."""
        state = self._state
        parameters = self._setup.parameters
        gains = {}
        for name, block in state.blocks.items():
            local = parameters.snapshot(block)
            parameters.scatter(block, None if local is None else state.anchor[name] - mixed_deltas[name])
            after = self._measure(RANKING + block.index, {})
            parameters.scatter(block, local)
            if after is None or after.islands != before.islands:
                return  # distances among different islands are not comparable, so the plan stays
            gains[name] = round(before.js - after.js, DIGITS)
        shares = _shares(state.blocks)
        selected = select(gains, shares, self._config.mix2_fraction)
        state.plan = Mix2Plan(state.round, enabled=True, blocks=selected)
        if self._setup.group.is_gateway:
            rows = [f"{'block':<24} {'share':>6} {'JS gain':>10}  Mix2"]
            for name in sorted(gains, key=lambda name: -gains[name] / shares[name]):
                chosen = "yes" if name in state.plan.blocks else "no"
                rows.append(f"{name:<24} {shares[name]:>6.1%} {gains[name]:>10.6f}  {chosen}")
            logger.info("round %d, JS distance %.4f:\n%s", state.round, before.js, "\n".join(rows))

    def _measure(self, stage: int, deltas: Blocks) -> Distance | None:
        assert self._setup.probe is not None
        logits_TV = self._setup.probe()

        def compare() -> Distance | None:
            with self._gateway.mixer.session(stage) as session:
                session.greet()
                probs_TV = logits_TV.to("cpu", torch.float32).softmax(-1)
                return _compare(session, probs_TV, _sample(self._state.anchor, deltas))

        return self._gateway.run(compare, "the JS probe")


def _compare(session: Session, probs_TV: torch.Tensor, sample: torch.Tensor | None) -> Distance | None:
    """Estimate the distances, or return None unless this island and another have finite distributions.

    No logits are sent. Each island draws a few tokens per position, and all exchange their probabilities of those tokens.
    """
    if not is_finite(probs_TV):
        return None
    positions, vocabulary = probs_TV.shape
    drawn = session.all_gather("tokens", draw_tokens(probs_TV, session.island).numpy().tobytes())
    tokens_TS = torch.cat([tensor_of(data, np.int32).view(positions, -1) for data in drawn.values()], 1)
    mine_TS = probs_TV.gather(1, tokens_TS.long().clamp(0, vocabulary - 1))
    probs = session.all_gather("probs", mine_TS.numpy().tobytes())
    l2 = None
    if sample is not None:
        messages = session.all_gather("l2", sample.numpy().tobytes())
        samples = torch.stack([tensor_of(one) for one in messages.values()])
        l2 = samples.double().var(0, correction=0).sum().sqrt().item()
    if len(probs) < 2 or probs.keys() != drawn.keys():
        return None
    js, error = js_distance(torch.stack([tensor_of(data).view(positions, -1) for data in probs.values()]))
    return Distance(list(probs), round(js, DIGITS), error, l2)


def draw_tokens(probs_TV: torch.Tensor, seed: int) -> torch.Tensor:
    """Return int32 token ids of shape (T, K), one from each of K equally likely strata."""
    offsets_TK = torch.rand(len(probs_TV), DRAWS, generator=torch.Generator().manual_seed(seed))
    cumulative_TV = probs_TV.cumsum(-1)
    quantiles_TK = (torch.arange(DRAWS) + offsets_TK) / DRAWS * cumulative_TV[:, -1:]
    return torch.searchsorted(cumulative_TV, quantiles_TK, out_int32=True)


def js_distance(probs_MTS: torch.Tensor) -> tuple[float, float]:
    """Return the Jensen-Shannon distance and its standard error, given every model's probabilities of all drawn tokens.

    With q the mean of the distributions p_m and r_m = p_m / q, the divergence H(q) - mean_m H(p_m) equals the expectation
    of mean_m r_m log r_m over tokens drawn from q. Equally many draws from each p_m are a stratified sample of q. The
    estimate of the divergence is therefore unbiased, and its terms lie in [0, log M] whatever the size of the vocabulary.
    """
    probs_MTS = probs_MTS.double().clamp_min(1e-300)
    ratios_MTS = probs_MTS / probs_MTS.mean(0)
    terms_TS = torch.xlogy(ratios_MTS, ratios_MTS).mean(0)
    distance = math.sqrt(max(0.0, terms_TS.mean().item()))
    error = math.sqrt(terms_TS.var(-1).mean().item() / terms_TS.numel())
    return distance, error / (2 * distance) if distance else 0.0


def _sample(anchor: Blocks, deltas: Blocks) -> torch.Tensor | None:
    """Return a fixed subset of the local parameters, scaled so that distances estimate those of the whole model."""
    parts = []
    for name, delta in deltas.items():
        count = min(len(delta), L2_SAMPLES // len(deltas))
        # A large prime stride visits distinct elements and is unrelated to the row length.
        at = torch.arange(count) * 2_654_435_761 % len(delta)
        parts.append((anchor[name][at] - delta[at]) * math.sqrt(len(delta) / count))
    return torch.cat(parts) if parts else None


def _shares(blocks: dict[str, Fragment]) -> dict[str, float]:
    total = sum(block.numel for block in blocks.values())
    return {name: block.numel / total for name, block in blocks.items()}
