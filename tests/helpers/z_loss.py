"""A NumPy reference of cross-entropy with z-loss, and a tiny island that trains with z-loss."""

from pathlib import Path
from typing import Any

import numpy as np
from torchtitan.components.loss import ChunkedLossWrapper

from tests.helpers import checkpointed_island, islands
from torchtitan_diloco.titan.model.loss import with_z_loss


def reference(logits: np.ndarray, labels: np.ndarray, weight: float) -> tuple[float, float, np.ndarray]:
    """Return the summed cross-entropy, the summed z-loss, and the gradient of their weighted sum."""
    entropy, penalty, gradient = 0.0, 0.0, np.zeros(logits.shape)
    for token, label in np.ndenumerate(labels):
        if label >= 0:
            row = logits[token].astype(np.float64)
            log_z = np.logaddexp.reduce(row)
            entropy += log_z - row[label]
            penalty += log_z**2
            gradient[token] = np.exp(row - log_z) * (1 + 2 * weight * log_z)
            gradient[token][label] -= 1
    return entropy, penalty, gradient


def trained(*, folder: str, weight: float, chunked: bool, options: dict[str, Any]) -> list[float]:
    """A case of ``tests.helpers.forked_ranks``: the losses and gradient norms of two steps."""
    config = checkpointed_island.config_of(Path(folder), 2, "none", enable=False, **{"batch": 2, **options})
    config.loss = with_z_loss(
        ChunkedLossWrapper.Config(loss_fn=config.loss) if chunked else config.loss, weight
    )
    return [value for step in islands.run_to_the_end(config)["logged"] for value in step]
