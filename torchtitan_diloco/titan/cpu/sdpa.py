"""Attention under a boolean mask. Shapes: B batch, L sequence, N heads, H head size."""

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch.nn.attention.flex_attention import create_mask
from torch.overrides import TorchFunctionMode

OutTransform = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


class _PlainIndexing(TorchFunctionMode):
    """Index with tensors directly. ``create_mask`` would use a differentiable function, which is much slower."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.Tensor.__getitem__:
            indices = args[1] if isinstance(args[1], tuple) else (args[1],)
            if indices and all(isinstance(index, torch.Tensor) for index in indices):
                return torch.ops.aten.index(args[0], list(indices))
        return func(*args, **(kwargs or {}))


def create_boolean_mask(
    mask_mod: Callable[..., torch.Tensor],
    B: int | None,
    H: int | None,
    Q_LEN: int,
    KV_LEN: int,
    device: torch.device | str | None = None,
    **block_options: Any,
) -> torch.Tensor:
    """Stand-in for TorchTitan's ``create_attention_mask``: the same ``mask_mod`` written out in full.

    ``block_options`` (block size, separate full blocks) only shape a sparse ``BlockMask`` and do not apply.

    Returns:
        Boolean mask of shape (B or 1, H or 1, Q_LEN, KV_LEN), True where a query may see a key; one byte an element.
    """

    def visible(b: torch.Tensor, h: torch.Tensor, q: torch.Tensor, kv: torch.Tensor) -> torch.Tensor:
        with _PlainIndexing():
            return mask_mod(b, h, q, kv)

    return create_mask(visible, B, H, Q_LEN, KV_LEN, device=device or "cpu")


def masked_attention(
    q_BLNH: torch.Tensor,
    k_BLNH: torch.Tensor,
    v_BLNH: torch.Tensor,
    mask: torch.Tensor,
    scale: float | None,
    enable_gqa: bool,
    out_transform: OutTransform | None,
) -> torch.Tensor:
    """Return the output (B, L, N, H of v). ``out_transform`` also gets the log-sum-exp of the scores (B, L, N)."""
    q_BNLH, k_BNLH, v_BNLH = (x.transpose(1, 2) for x in (q_BLNH, k_BLNH, v_BLNH))
    if out_transform is not None:
        out_BNLH, lse_BNL = dense_attention_with_lse(q_BNLH, k_BNLH, v_BNLH, mask, scale)
        return out_transform(out_BNLH.transpose(1, 2), lse_BNL.transpose(1, 2))
    out_BNLH = F.scaled_dot_product_attention(
        q_BNLH, k_BNLH, v_BNLH, attn_mask=mask, scale=scale, enable_gqa=enable_gqa
    )
    return out_BNLH.transpose(1, 2)


def dense_attention_with_lse(
    q_BNLH: torch.Tensor,
    k_BNLH: torch.Tensor,
    v_BNLH: torch.Tensor,
    mask_BNLL: torch.Tensor,
    scale: float | None = None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Softmax attention written out, in fp32 or wider, because SDPA on the CPU gives no log-sum-exp.

    Returns:
        Output (B, N, L, H of v) in the type of the queries and the natural log-sum-exp of the scores (B, N, L).
    """
    compute = torch.promote_types(q_BNLH.dtype, torch.float32)
    q, k, v = (x.to(compute) for x in (q_BNLH, k_BNLH, v_BNLH))
    heads_per_kv = q.shape[1] // k.shape[1]
    k, v = (x.repeat_interleave(heads_per_kv, dim=1) for x in (k, v))
    scores = q @ k.transpose(-2, -1) * (q.shape[-1] ** -0.5 if scale is None else scale)
    scores = scores.masked_fill(~mask_BNLL, float("-inf"))
    lse = scores.logsumexp(dim=-1)
    out = (scores - lse.unsqueeze(-1)).exp() @ v
    return out.to(q_BNLH.dtype), lse
