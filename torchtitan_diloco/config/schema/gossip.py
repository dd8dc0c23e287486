"""The [semi_sync.gossip] section."""

from dataclasses import dataclass
from typing import Literal


@dataclass(kw_only=True, slots=True)
class GossipConfig:
    """[semi_sync.gossip]: Factored Gossip DiLoCo"""

    mix1: Literal["global", "pair", "none"] = "global"
    """Islands that average their parameters, overlapped with the inner steps."""
    mix2: Literal["global", "pair", "none", "adaptive"] = "pair"
    """Islands that average their deltas, blocking; "adaptive" = pairs, while the JS distance exceeds `js_threshold`."""
    mix2_subset: Literal["all", "auto"] | list[str] = "all"
    """Blocks in Mix2: "all", "auto" (ranked by JS distance), or patterns such as ["tok_embeddings", "layers.[01]"]."""
    mix2_fraction: float = 0.43
    """Largest share of the parameters that "auto" selects."""
    js_probe_every: int = 10
    """Rounds between measurements of the Jensen-Shannon (JS) distance between the islands; 0 = off."""
    js_threshold: float = 0.1
    """JS distance above which "adaptive" runs Mix2."""
    wait_s: float = 3600.0
    """Seconds to wait for a live partner to reach a mix before continuing without it."""

    @property
    def guided(self) -> bool:
        """Whether Mix2 depends on the JS distance."""
        return self.mix2 == "adaptive" or self.mix2_subset == "auto"
