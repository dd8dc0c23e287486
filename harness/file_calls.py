"""Count with strace how often a real island asks the file system about its token files."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from statistics import median

import numpy as np

from harness.real_run import offline
from torchtitan_diloco.data.tokens.megatron import HEADER, MAGIC

FILES = 100
_SETTINGS = """
model = { name = "llama3", hf_assets_path = "bundled:bpe2048", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64 }
training = { local_batch_size = 1, seq_len = 16, steps = 1 }
lr_scheduler.warmup_steps = 0
semi_sync.method = "none"
data.sources = [{ path = "web" }]
"""


def _write_megatron(prefix: Path, seed: int) -> None:
    ids = np.append(np.random.default_rng(seed).integers(3, 2000, 599), 1).astype("<u2")
    ids.tofile(f"{prefix}.bin")
    arrays = np.array([len(ids)], "<i4"), np.array([0], "<i8"), np.array([0, 1], "<i8")
    Path(f"{prefix}.idx").write_bytes(HEADER.pack(MAGIC, 1, 8, 1, 2) + b"".join(map(bytes, arrays)))


def stats_per_token_file(folder: Path, ranks: int) -> float:
    """Train one step on verified Megatron files, and return the median of the calls that name a file or its index."""
    (folder / "web").mkdir(parents=True)
    for number in range(FILES):
        _write_megatron(folder / "web" / f"shard{number}", number)
    (folder / "run.toml").write_text(_SETTINGS)
    verify = [sys.executable, "-m", "torchtitan_diloco", "data", "verify", "web"]
    train = [
        *("strace", "-f", "--seccomp-bpf", "-e", "trace=%%stat,access,faccessat,faccessat2", "-o", "calls"),
        *(
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--nproc_per_node",
            str(ranks),
            "--rdzv-backend",
            "c10d",
        ),
        *("--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"),
        *("-m", "torchtitan_diloco.train", "--job.config_file", "run.toml"),
    ]
    environment = offline() | {"XDG_CACHE_HOME": str(folder / "cache")}
    for command in (verify, train):
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(done.stdout + done.stderr)
    calls = Counter(re.findall(r'/shard(\d+)\.\w+"', (folder / "calls").read_text()))
    return median(calls[str(number)] for number in range(FILES))
