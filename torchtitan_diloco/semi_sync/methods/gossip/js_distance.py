"""Estimate the Jensen-Shannon distance between M models without exchanging their logits.

With q the mean of the distributions p_m and r_m = p_m / q, the divergence H(q) - mean_m H(p_m) equals the expectation of
mean_m r_m log r_m over tokens drawn from q. Equally many draws from each p_m are a stratified sample of q. The estimate of
the divergence is therefore unbiased, and its terms lie in [0, log M] whatever the size of the vocabulary.

Shape suffixes: M models, T positions, V vocabulary, K draws per model, S = M * K draws.
"""

import math

import torch

DRAWS = 16
"""Tokens that each model draws per position."""


def draw_tokens(probs_TV: torch.Tensor, seed: int) -> torch.Tensor:
    """Return int32 token ids of shape (T, K), one from each of K equally likely strata."""
    offsets_TK = torch.rand(len(probs_TV), DRAWS, generator=torch.Generator().manual_seed(seed))
    cumulative_TV = probs_TV.cumsum(-1)
    quantiles_TK = (torch.arange(DRAWS) + offsets_TK) / DRAWS * cumulative_TV[:, -1:]
    return torch.searchsorted(cumulative_TV, quantiles_TK, out_int32=True)


def js_distance(probs_MTS: torch.Tensor) -> tuple[float, float]:
    """Return the distance and its standard error, given every model's probabilities of all drawn tokens."""
    probs_MTS = probs_MTS.double().clamp_min(1e-300)
    ratios_MTS = probs_MTS / probs_MTS.mean(0)
    terms_TS = torch.xlogy(ratios_MTS, ratios_MTS).mean(0)
    distance = math.sqrt(max(0.0, terms_TS.mean().item()))
    error = math.sqrt(terms_TS.var(-1).mean().item() / terms_TS.numel())
    return distance, error / (2 * distance) if distance else 0.0
