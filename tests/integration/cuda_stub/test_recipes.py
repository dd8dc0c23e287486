"""Each GPU recipe compiles and steps as rank 0 of its real island, within the memory that `plan` estimates.

``pytest -s`` prints the figures of benchmarks/figures.md.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.real_run import REPO
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.util.versions import TITAN_03
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.resources import GPU_RUNTIME, gpu_memory, tensor_memory
from torchtitan_diloco.workflows.plan.scenario import build_scenario

RECIPES = REPO / "train_configs"
WITHOUT_INPUTS = (
    *("--model.hf_assets_path=bundled:bpe2048", "--data.sources=[]", "--data.assignment=shards"),
    *("--stages=[]", "--data.held_out=0", "--validation.enable=false", "--metrics.enable_tensorboard=false"),
)
PASSES = 2
"""Per step. The second adds to the gradients of the first, and any further ones would only take time."""
GEMMA_3_1B = {
    "vocab_size": 262144,
    "hidden_size": 1152,
    "intermediate_size": 6912,
    "num_hidden_layers": 26,
    "num_attention_heads": 4,
    "num_key_value_heads": 1,
    "head_dim": 256,
    "sliding_window": 512,
}
GEMMA_FILE = """
model.hf_config = "gemma"
training = {local_batch_size = 2, seq_len = 4096}
semi_sync.method = "diloco"
"""


def islands():
    """Yield each island that a recipe describes on its own, of the recipes that compile."""
    for file in sorted(RECIPES.glob("*.toml")):
        config = load_config(file).config
        if config.compile.enable:
            for island in [table.id for table in config.islands] or [0]:
                yield pytest.param(file, island, id=f"{file.stem}-{island}")


@pytest.fixture
def check_memory(stub_gpus, tmp_path):
    def check(file: Path, island: int, *settings: str) -> None:
        scenario = build_scenario(
            load_config(file, [*WITHOUT_INPUTS, *settings]).with_model().config, [parse_link("2Gbit,25ms")]
        )
        job = scenario.islands[island].job
        ranks = job.nodes * job.ranks
        tensors = sum(tensor_memory(job.config, scenario.parameters, ranks).values())
        # PyTorch gets no more than `plan` allows it, so a fragmented allocator runs out of memory.
        allowed = sum(gpu_memory(job.config, scenario.parameters, ranks).values()) - GPU_RUNTIME
        is_hopper = "H100" in job.site.gpu or "GH200" in job.site.gpu
        environment = stub_gpus(devices=1, memory=allowed, capability=90 if is_hopper else 80)
        batch = PASSES * ranks * job.config.training.local_batch_size
        command = [
            *(sys.executable, "-m", "tests.cuda_stub.first_rank", str(ranks), str(file)),
            *(
                f"--island.id={island}",
                f"--training.global_batch_size={batch}",
                f"--job.dump_folder={tmp_path}",
            ),
            *WITHOUT_INPUTS,
            *settings,
        ]
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-6000:]
        peaks = json.loads((tmp_path / "peaks.json").read_text())
        print(
            f"\n{file.stem}, island {island}, {ranks} ranks: tensors {peaks['tensors'] / 1e9:.1f} GB of {tensors / 1e9:.1f}, "
            f"reserved {peaks['reserved'] / 1e9:.1f} GB of {allowed / 1e9:.1f}"
        )
        assert 0.5 * tensors < peaks["tensors"] < tensors
        assert peaks["compiled_graphs"] or not job.config.compile.enable

    return check


@pytest.mark.parametrize("file, island", list(islands()))
def test_a_recipe_stays_within_the_planned_memory(file, island, check_memory):
    check_memory(file, island)


def test_a_model_of_transformers_stays_within_the_planned_memory(check_memory, tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    transformers.AutoConfig.for_model("gemma3_text", **GEMMA_3_1B).save_pretrained("gemma")
    file = tmp_path / "gemma3_1b.toml"
    file.write_text(GEMMA_FILE)
    check_memory(file, 0, f"--compile.enable={str(TITAN_03).lower()}")  # TorchTitan 0.5 cannot compile it
