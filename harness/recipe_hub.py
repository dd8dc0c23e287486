"""Run the hub of the 14B recipe on a smaller model, and measure its CPU time by thread, its wall time and its memory.

The hub has train_configs/14b_decoupled.toml: int4, 20 fragments, TLS, tokens, the result log and timed saves. Only
these differ: the model's shape, a write backlog that is scaled with the model, the default size of the result log, the
costlier RDA for the layers, and no adaptive step, data leases or token budget, which cost nothing per parameter.

Three scripted islands share the hub's cores. In each slot they upload a delta, wait for the merge and download the result,
so the wall time includes the islands' own TLS.
"""

import statistics
import tempfile
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w
import torch

from harness.hub_islands import together
from harness.measured_hub import MeasuredHub
from harness.releases import REPO
from harness.scripted_islands import ScriptedIsland
from harness.settings import recipe_tables
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import MergeConfig, MergeGroup, OuterConfig
from torchtitan_diloco.config.validation.consistency import comparable, must_agree
from torchtitan_diloco.hub.setup.folder import HubFolder
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer.fragments import TensorSpec
from torchtitan_diloco.outer.kernels.jit import warm_up
from torchtitan_diloco.semi_sync.partition import partition
from torchtitan_diloco.workflows.plan.model_size import known_shape, parameter_count, tensor_shapes

RECIPE = REPO / "train_configs" / "14b_decoupled.toml"
RDA = MergeConfig(method="rda", rules=[MergeGroup(match="tok_embeddings|lm_head", method="mean")])
SIZES = {"140M": (512, 15_360), "580M": (1024, 30_720), "1.3B": (1536, 46_080)}
"""Name -> width and vocabulary. The depth and the proportions are the recipe's."""
WARM_UP = 2
HEARTBEAT_S = 0.25
STATE_BYTES = 8


def scaled_recipe(size: str) -> RunConfig:
    dim, vocabulary = SIZES[size]
    shape = {
        "dim": dim,
        "head_dim": 64,
        "n_heads": dim // 64,
        "n_kv_heads": -(-dim // 256),
        "ffn_dim": dim * 13 // 4,
    }
    flags = [f"--model.{key}={value}" for key, value in (shape | {"vocab_size": vocabulary}).items()]
    config = load_config(RECIPE, flags).with_model().config
    outer = OuterConfig(lr=0.4)
    return replace(config, semi_sync=replace(config.semi_sync, merge=RDA, outer=outer))


def spec_of(config: RunConfig) -> RunSpec:
    shape = known_shape(config)
    assert shape is not None
    specs = [TensorSpec(name, size, torch.float32) for name, size in tensor_shapes(shape)]
    shared = [key for key in keys() if must_agree(key) and key not in ("data.assignment", "training.tokens")]
    settings = comparable({key: get(config, key) for key in shared})
    return RunSpec.of(config.job.name, settings, partition(config.semi_sync, specs), False)


def measure_hub(config: RunConfig, rounds: int) -> dict[str, Any]:
    """Measure ``rounds`` after a warm-up. Times are in nanoseconds per parameter and round."""
    spec = spec_of(config)
    spec.merger()
    warm_up()  # compiles the kernels before anything is timed
    parameters, whole = sum(spec.sizes), load_config(RECIPE).config
    backlog_mb = round(whole.hub.write_backlog_mb * parameters / parameter_count(whole))
    with tempfile.TemporaryDirectory() as name:
        folder = HubFolder(Path(name))
        folder.create(spec.run_id, ["localhost"], 29520, spec.islands, days=30)
        flags = ["--hub.bind=127.0.0.1:0", f"--hub.write_backlog_mb={max(1, backlog_mb)}"]
        table = recipe_tables(RECIPE)["hub"]  # the islands send the other settings
        del table["result_log_size"]  # the default forces a save within the measured rounds
        Path(name, RECIPE.name).write_text(tomli_w.dumps({"hub": table}))
        hub = MeasuredHub(Path(name), [RECIPE.name, *flags])
        try:
            idle = hub.peak_bytes()
            islands = [ScriptedIsland(i, spec, hub.url, folder.site(i)) for i in range(spec.islands)]
            values = torch.randn(max(spec.sizes), generator=torch.Generator().manual_seed(0))
            together([partial(island.join, [values[:n] for n in spec.sizes]) for island in islands], 600)
            _run_slots(islands, WARM_UP * len(spec.sizes))
            before, began = hub.cpu_s(), time.perf_counter()
            heartbeats = _run_slots(islands, rounds * len(spec.sizes))
            wall_s, used = time.perf_counter() - began, hub.cpu_s() - before
            for island in islands:
                island.close()
            per_value = 1e9 / parameters / rounds
            return {
                "cpu_ns": used.total() * per_value,
                "threads_ns": {thread: seconds * per_value for thread, seconds in used.most_common()},
                "wall_ns": wall_s * per_value,
                "memory": (hub.peak_bytes() - idle) / (STATE_BYTES * parameters),
                "heartbeat_ms": [1e3 * statistics.median(heartbeats), 1e3 * max(heartbeats)],
            }
        finally:
            hub.close()


def _run_slots(islands: Sequence[ScriptedIsland], slots: int) -> list[float]:
    """Run slots one after the other, and return the round-trip times of the heartbeats that were sent meanwhile."""
    done, seconds = threading.Event(), []

    def send_heartbeats() -> None:
        while True:
            began = time.perf_counter()
            islands[0].heartbeat()
            seconds.append(time.perf_counter() - began)
            if done.wait(HEARTBEAT_S):
                return

    sender = threading.Thread(target=send_heartbeats, daemon=True)
    sender.start()
    try:
        for _ in range(slots):
            together([island.upload for island in islands], 600)
            together([island.download for island in islands], 600)
    finally:
        done.set()
        sender.join()
    return seconds
