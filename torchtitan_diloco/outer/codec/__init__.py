"""Wire codecs, which encode a flat float32 delta as bytes that every island decodes identically.

``make_codec("int8").prepare(numel)`` returns a plan that encodes and decodes without allocating; ``ErrorFeedback`` adds the
residual. Each codec's module documents its layout. Buffers do not identify their codec; islands agree on it beforehand.
"""

from torchtitan_diloco.outer.codec.blocks import noise_seed
from torchtitan_diloco.outer.codec.codec import Codec, Plan
from torchtitan_diloco.outer.codec.feedback import ErrorFeedback
from torchtitan_diloco.outer.codec.registry import make_codec, registered
from torchtitan_diloco.outer.codec.sliced import SlicedPlan

__all__ = [
    "Codec",
    "ErrorFeedback",
    "Plan",
    "SlicedPlan",
    "make_codec",
    "noise_seed",
    "registered",
]
