"""Measure the hub of the 14B recipe on smaller models: CPU time by thread, wall time and memory, beside release 0.3.0.

    python -m benchmarks.hub_recipe                               # 8 minutes, 12 GB of memory and 20 GB of disk
    python -m benchmarks.hub_recipe --sizes 1.3B --without-release --merge-pairs 0    # 4 minutes and twice the space

`syncer` runs with train_configs/14b_decoupled.toml: int4, 20 fragments, TLS, tokens, the result log and timed saves. Only
these differ: the model's shape, a write backlog that is scaled with the model, the default size of the result log, the
costlier RDA for the layers, and no adaptive step, data leases or token budget, which cost nothing per parameter.
Three scripted islands share the hub's cores. In each slot
they upload a delta, wait for the merge and download the result, so the wall time includes the islands' own TLS.

Two rounds warm up. The default of eight measured rounds includes one save of the outer state, which the result log asks for
every 7.5 rounds. The limit is one copy of the anchor and the momentum plus AES-GCM of the payloads, on one thread.
"""

import argparse
import json
import math
import shlex
import statistics
import sys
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
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from benchmarks.paired import machine, order_of_turns, require_counts
from harness.hub_islands import together
from harness.measured_hub import MeasuredHub
from harness.releases import REPO, extract
from harness.scripted_islands import ScriptedIsland
from harness.settings import recipe_tables
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.outer import MergeConfig, MergeGroup, OuterConfig
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.consistency import comparable, must_agree
from torchtitan_diloco.hub.setup.folder import HubFolder
from torchtitan_diloco.hub.speed import time_merge
from torchtitan_diloco.net.hub_messages import RunSpec
from torchtitan_diloco.outer.fragments import TensorSpec
from torchtitan_diloco.outer.kernels.jit import warm_up
from torchtitan_diloco.planning.link import Link
from torchtitan_diloco.planning.model_size import known_shape, parameter_count, tensor_shapes
from torchtitan_diloco.planning.scenario import build_scenario
from torchtitan_diloco.planning.timing import predict
from torchtitan_diloco.semi_sync.partition import partition

RECIPE = REPO / "train_configs" / "14b_decoupled.toml"
RELEASE = "20a7717"
RDA = MergeConfig(method="rda", rules=[MergeGroup(match="tok_embeddings|lm_head", method="mean")])
SIZES = {"140M": (512, 15_360), "580M": (1024, 30_720), "1.3B": (1536, 46_080)}
"""Name -> width and vocabulary. The depth and the proportions are the recipe's."""
MATRIX = (5120, 17408)
"""The largest matrix of the recipe's layers."""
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
    outer = OuterConfig(lr=0.4)  # release 0.3.0 lacks the adaptive step
    return replace(config, semi_sync=replace(config.semi_sync, merge=RDA, outer=outer))


def spec_of(config: RunConfig) -> RunSpec:
    shape = known_shape(config)
    assert shape is not None
    specs = [TensorSpec(name, size, torch.float32) for name, size in tensor_shapes(shape)]
    shared = [key for key in keys() if must_agree(key) and key not in ("data.assignment", "training.tokens")]
    settings = comparable({key: get(config, key) for key in shared})
    return RunSpec.of(config.job.name, settings, partition(config.semi_sync, specs), False)


def measure_hub(source: Path, config: RunConfig, rounds: int) -> dict[str, Any]:
    """Run the hub of the package in ``source``. Times are in nanoseconds per parameter and round."""
    spec = spec_of(config)
    parameters, whole = sum(spec.sizes), load_config(RECIPE).config
    backlog_mb = round(whole.syncer.write_backlog_mb * parameters / parameter_count(whole))
    with tempfile.TemporaryDirectory() as name:
        folder = HubFolder(Path(name))
        folder.create(spec.run_id, ["localhost"], 29520, spec.islands, days=30)
        flags = ["--syncer.bind=127.0.0.1:0", f"--syncer.write_backlog_mb={max(1, backlog_mb)}"]
        table = recipe_tables(RECIPE)["hub"]  # the islands send the other settings
        del table["result_log_size"]  # the default forces a save within the measured rounds
        Path(name, RECIPE.name).write_text(
            tomli_w.dumps({"syncer": table})
        )  # the name that release 0.3.0 knows
        hub = MeasuredHub(source, Path(name), [RECIPE.name, *flags])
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


def limit_ns(config: RunConfig) -> float:
    """Time a copy of the anchor and the momentum, and the encryption of as many bytes as the hub sends and receives."""
    spec = spec_of(config)
    old, new = torch.ones(2, 2 * max(spec.sizes)).unbind()
    encryptor = Cipher(algorithms.AES(bytes(32)), modes.GCM(bytes(12))).encryptor()
    record, out = bytes(1 << 18), bytearray(1 << 19)
    nbytes = 2 * spec.islands * sum(plan.nbytes for plan in spec.merger().make_plans())
    began = time.process_time()
    for size in spec.sizes:
        new[: 2 * size].copy_(old[: 2 * size])
    for _ in range(nbytes // len(record)):
        encryptor.update_into(record, out)
    return (time.process_time() - began) * 1e9 / sum(spec.sizes)


def planned_ns(config: RunConfig) -> float:
    """Return the CPU time that `plan` predicts for the hub."""
    scenario = build_scenario(config, [Link(math.inf, 0.0)], step_s=[0.01])
    return predict(scenario).hub_core_s * 1e9 / scenario.parameters


def merge_ns(config: RunConfig, pairs: int) -> dict[str, Any]:
    """Time a slot's merge and outer step in this process, on one thread and on two, in turns."""
    sync, times = config.semi_sync, ([], [])  # type: ignore[var-annotated]
    for turn in order_of_turns(pairs):
        for side in turn:
            torch.set_num_threads(side + 1)
            times[side].append(1e9 * time_merge(sync, sync.merge.method, MATRIX, 1).wall_s)
    torch.set_num_threads(1)
    ratios = [one / two for one, two in zip(*times, strict=True)]
    medians = {"one_thread": statistics.median(times[0]), "two_threads": statistics.median(times[1])}
    return medians | {"speed_up": statistics.median(ratios), "range": [min(ratios), max(ratios)]}


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--sizes", nargs="+", default=["140M", "580M"], choices=SIZES)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument(
        "--merge-pairs", type=int, default=4, help="of one thread against two; 0 leaves that out"
    )
    parser.add_argument("--without-release", action="store_true")
    parser.add_argument("--out", type=Path, help="write the figures to this JSON file")
    args = parser.parse_args(argv)
    require_counts(parser, args, "rounds")
    torch.set_num_threads(1)
    results: dict[str, Any] = {
        "command": shlex.join(["python", "-m", "benchmarks.hub_recipe", *argv]),
        "machine": machine(),
        "sizes": {},
    }
    with tempfile.TemporaryDirectory() as release:
        sources = {"current": REPO}
        if not args.without_release:
            extract(RELEASE, "torchtitan_diloco", Path(release))
            sources[RELEASE] = Path(release)
        for size in args.sizes:
            config = scaled_recipe(size)
            spec_of(config).merger()
            warm_up()
            results["sizes"][size] = {
                "parameters": parameter_count(config),
                "planned_ns": planned_ns(config),
                "limit_ns": limit_ns(config),
                **{name: measure_hub(source, config, args.rounds) for name, source in sources.items()},
            }
    if args.merge_pairs > 0:
        results["merge_ns"] = merge_ns(scaled_recipe("140M"), args.merge_pairs)
    text = json.dumps(json.loads(json.dumps(results), parse_float=lambda x: round(float(x), 3)), indent=1)
    print(text)
    if args.out:
        args.out.write_text(text + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
