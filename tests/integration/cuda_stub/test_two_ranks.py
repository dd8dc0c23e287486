"""An island of two ranks compiles, syncs, saves and resumes on the device `cuda`, on both paths."""

import signal
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest

from harness.real_run import LocalRun, local_run
from tests.cuda_stub import build
from tests.helpers import fork_server
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.util.versions import TITAN_03

# The run never reaches its last step, so nothing depends on how fast it is stopped.
FILE = """
job = {{dump_folder = "outputs", name = "trial"}}
data = {{held_out = 0, sources = [{{path = "{corpus}"}}]}}
training = {{steps = 100000, local_batch_size = 1, global_batch_size = 4, seq_len = 64}}
activation_checkpoint.mode = "none"
optimizer.name = "Muon"
compile.enable = true
metrics.log_freq = 1
checkpoint = {{interval = 4, async_mode = "async_with_pinned_mem"}}
semi_sync = {{num_islands = 1, sync_every = 4, fragments = 2, overlap = 1}}
[model]
name = "llama3"
flavor = "debugmodel"
n_layers = 1
dim = 32
n_heads = 2
n_kv_heads = 1
head_dim = 16
ffn_dim = 64
hf_assets_path = "bundled:bpe2048"
"""
PATHS = {
    "diloco": ("--semi_sync.method=diloco", "--transport.kind=gloo"),
    "decoupled": ("--semi_sync.method=decoupled", "--transport.kind=hub"),
}
LIKE_14B = (
    *("--model.name=qwen3", "--activation_checkpoint.mode=selective", "--loss.z_loss=1e-4"),
    *("--data.held_out=0.02", "--validation.freq=4", "--validation.sequences=2"),
)
"""These settings take much longer to compile."""


@pytest.fixture(scope="module")
def two_gpus(stub_gpus):
    environment = stub_gpus(devices=2)
    fork_server.add_server(environment)
    return environment


def train_and_stop(folder: Path, arguments: Sequence[str], job: int) -> LocalRun:
    """Stop the island's ``job`` after two sync intervals, and once it has committed a slot."""

    def has_trained() -> bool:
        kinds = Counter(event["event"] for events in run.incarnations(0)[job:] for event in events)
        return kinds["inner"] > 8 and kinds["round"] > 0

    arguments = ("--ranks=2", "--max-restarts=0", *arguments)
    with local_run(folder, folder / "run.toml", *arguments, path=build.build()) as run:
        run.until(has_trained, within_s=HANG_S)
        run.signal(signal.SIGINT)
        assert run.end() == 75, run.output + run.errors
    return run


def nccl_calls(folder: Path) -> dict[str, dict[str, list[str]]]:
    """Return the calls by channel and rank; see csrc/nccl.c."""
    calls = defaultdict(dict)
    for file in folder.iterdir():
        calls[file.stem][file.suffix[1:]] = file.read_text().splitlines()
    return calls


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("settings", [pytest.param((), id="plain"), pytest.param(LIKE_14B, id="like_14b")])
def test_two_ranks_train_save_and_resume(path, settings, two_gpus, corpus, tmp_path, monkeypatch):
    calls = tmp_path / "calls"
    calls.mkdir()
    for name, value in (two_gpus | {"CUDA_STUB_CALLS": str(calls)}).items():
        monkeypatch.setenv(name, value)
    (tmp_path / "run.toml").write_text(FILE.format(corpus=corpus))
    train_and_stop(tmp_path, PATHS[path] + settings, job=0)
    run = train_and_stop(tmp_path, PATHS[path] + settings, job=1)

    assert "NVIDIA A100 (stub)" in run.logs()
    first, second = run.incarnations(0)
    for events in (first, second):
        kinds = Counter(event["event"] for event in events)
        assert kinds["checkpoint"] >= 2 and bool(kinds["validation"]) == (settings == LIKE_14B)
    stopped = max(event["step"] for event in first if event["event"] == "inner")
    assert f"Loading the checkpoint from outputs/trial/island-0/checkpoint/step-{stopped}." in run.logs()
    assert [event["step"] for event in run.events(0, "inner")] == list(range(1, run.step(0) + 1))
    assert not run.events(0, "error", "skip")

    channels = nccl_calls(calls)
    for channel, by_rank in channels.items():
        assert by_rank["0"] == by_rank["1"], f"NCCL would hang on {channel}"
    used = {call.split()[0] for by_rank in channels.values() for call in by_rank["0"]}
    assert used >= {"all_gather", "reduce_scatter", "all_reduce", "transfer"}  # Muon makes the transfers
    # The cases share the cache of kernels, so only the log shows that this one has compiled its blocks.
    assert not TITAN_03 or "Compiling each TransformerBlock" in run.logs()
    for kernel in ("flex_attention_backward", "silu_backward"):
        assert any(Path(two_gpus["TRITON_CACHE_DIR"]).rglob(f"*{kernel}*.cubin"))
