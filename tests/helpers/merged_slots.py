"""Digests of a few slots at a hub, from inputs that are the same on every machine. Release 0.3.0 can run this module too."""

from dataclasses import replace

import numpy as np
import torch
import xxhash

from torchtitan_diloco.config.schema.semi_sync import CodecConfig, MergeConfig, OptimizerStateConfig
from torchtitan_diloco.hub.core.slot import MergeJob
from torchtitan_diloco.net.outer_factory import build_merger
from torchtitan_diloco.outer.fragments import TensorSpec, whole_model
from torchtitan_diloco.outer.kernels.jit import warm_up
from torchtitan_diloco.outer.merge.weighted_mean import Contribution
from torchtitan_diloco.outer.optim.sgd import OuterSGD
from torchtitan_diloco.outer.state import OuterState

# Several tiles of any codec with a partial block, stacked experts, and a short vector.
SHAPES = {"a": (1101, 1001), "experts": (3, 64, 128), "norm": (7,)}
FRAGMENTS = whole_model([TensorSpec(name, shape, torch.float32) for name, shape in SHAPES.items()])

CODECS = {
    "int4": CodecConfig(wire="int4"),
    "int4 with feedback": CodecConfig(wire="int4", error_feedback=True, rounding="stochastic"),
    "int4 in short blocks": CodecConfig(wire="int4", block=10, result="int8"),
    "int8": CodecConfig(wire="int8"),
    "fp4 with feedback": CodecConfig(wire="fp4_e3m0", error_feedback=True),
    "fp32": CodecConfig(),
    "topk_2bit": CodecConfig(wire="topk_2bit", error_feedback=True),
}


def values_of(seed):
    return torch.from_numpy(
        np.random.default_rng(seed).random(FRAGMENTS[0].numel, np.float32) - np.float32(0.5)
    )


def merger_of(codec, rule="mean", **options):
    """The rule "by tensor" is the mean, encoded tensor by tensor."""
    merge = MergeConfig(
        method="mean" if rule == "by tensor" else rule, consensus=options.pop("consensus", False)
    )
    moments = OptimizerStateConfig(exp_avg=1000) if rule == "by tensor" else OptimizerStateConfig()
    merger = build_merger(codec, merge, moments, FRAGMENTS, "run", -1, 3, **options)
    warm_up()
    return merger


def digests_of(codec):
    """Return the digests of the mean, the mean by tensor, and RDA on the path whose bits are the same on every CPU.

    RDA merges experts as whole tensors unless the block divides them, and the norms then come from the BLAS library.
    """
    dividing = replace(codec, block=16) if codec.block else codec
    mergers = merger_of(codec), merger_of(codec, "by tensor"), merger_of(dividing, "rda")
    return [digest_of_slots(merger) for merger in mergers]


def contributions_of(merger, deltas, steps=(1, 2, 4)):
    plan, found = merger.make_plans()[0], []
    for island, (delta, count) in enumerate(zip(deltas, steps, strict=True)):
        plan.encode(delta, payload := torch.empty(plan.nbytes, dtype=torch.uint8), seed=island)
        found.append(Contribution(island, count, count, payload))
    return found


def digest_of_slots(merger):
    """Hash the merged deltas, anchors and momentum of two slots."""
    state, hashed = OuterState.found(FRAGMENTS, OuterSGD(0.4, 0.9, True), [values_of(9)]), xxhash.xxh3_64()
    for slot in range(2):
        deltas = [values_of(3 * slot + island) * (island + 1) for island in range(3)]
        job = MergeJob(slot, 0, contributions_of(merger, deltas), merger, state.outer_step(0, slot))
        job.run()
        merger.settle(0, slot, committed=True)
        state.commit(slot, 0, job.advance, [0, 1, 2], 7, {}, {})
        hashed.update(f"{job.advance.digest} {job.advance.merged}".encode())
        hashed.update(job.advance.momentum.numpy())
    return hashed.hexdigest()


if __name__ == "__main__":
    for name, codec in CODECS.items():
        print(repr(name), digests_of(codec))
