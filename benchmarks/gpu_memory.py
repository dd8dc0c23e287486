"""Compare the planner's GPU memory with PyTorch's memory tracker, on fake tensors and a fake process group.

    python -m benchmarks.gpu_memory

The real trainer takes a step without torch.compile. The CPU's flash attention stands in for FlexAttention.
"""

import argparse
import multiprocessing
import os
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch._subclasses.fake_tensor import FakeTensorMode, unset_fake_temporarily
from torch.distributed._tools.mem_tracker import MemTracker
from torchtitan.distributed.activation_checkpoint import SelectiveAC

from harness.absent_ranks import gather_fsdp_boxes
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.island import muon
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import Trainer
from torchtitan_diloco.workflows.plan.model_size import parameter_count
from torchtitan_diloco.workflows.plan.resources import tensor_memory

RECIPES = Path(__file__).parents[1] / "train_configs"
SETTINGS = (
    "--island.id=0 --model.hf_assets_path=bundled:bpe2048 --data.sources=[] --stages=[] "
    "--metrics.enable_tensorboard=false "
    "--compile.enable=false --training.mixed_precision_param=bfloat16 "
    "--data.assignment=shards --data.held_out=0 --validation.enable=false --training.global_batch_size=-1"
)
CASES = {
    "14b": ("14b_decoupled", 64, ""),
    "8b": ("llama3_8b", 32, ""),
    "8b-full": ("llama3_8b", 8, "--activation_checkpoint.mode=full --training.local_batch_size=4"),
    "8b-none": ("llama3_8b", 64, "--activation_checkpoint.mode=none --training.seq_len=2048"),
    "8b-tp": (
        "llama3_8b",
        32,
        "--parallelism.tensor_parallel_degree=4 --parallelism.spmd_backend=partial_dtensor",
    ),
    "1b-tied": ("llama3_8b", 4, "--model.flavor=1B"),
}
"""Recipe, ranks and further settings."""


class Tracker(MemTracker):
    """Skips the statistics by module, which refuse the chunked loss's repeated calls of the output layer."""

    def _pre_fw_hook(self, *_: Any) -> None:
        pass

    _post_fw_hook = _pre_bw_hook = _post_bw_hook = _pre_fw_hook


def use_gpu_like_kernels() -> None:
    """Like FlexAttention, keep no mask for the backward pass, and be saved by selective checkpointing."""
    attention, saved = F.scaled_dot_product_attention, SelectiveAC.get_save_ops
    F.scaled_dot_product_attention = lambda *qkv, attn_mask, **options: attention(
        *qkv, is_causal=True, **options
    )
    SelectiveAC.get_save_ops = lambda self: {
        *saved(self),
        torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default,
    }


def tracked_peak(config: Any) -> int:
    fake, to_empty = FakeTensorMode(allow_non_fake_inputs=True), torch.nn.Module.to_empty

    def allocate(model: Any, **options: Any) -> Any:
        fake.__enter__()
        model.init_weights = lambda **_: None
        return to_empty(model, **options)

    config.dataloader = mock.MagicMock()
    with mock.patch.object(torch.nn.Module, "to_empty", allocate):
        trainer = Trainer(config)
    tokens = torch.zeros(config.training.local_batch_size, config.training.seq_len, dtype=torch.int64)
    tracker = Tracker()
    for parameter in trainer.model_parts[0].parameters():
        parameter.grad = torch.zeros_like(parameter)  # CUDA graphs and accumulation keep the gradients
    with (
        mock.patch.object(dist, "all_gather_object", gather_fsdp_boxes),
        mock.patch.object(muon, "_plan", unset_fake_temporarily()(muon._plan)),  # reads the mesh's values
    ):
        trainer.optimizers.step()
    state = trainer.checkpointer.states["model"].state_dict()
    tracker.track_external(*trainer.model_parts, *trainer.optimizers, *state.values())
    with tracker:
        batch = {"input": tokens, "positions": tokens}
        trainer.forward_backward_step(input_dict=batch, labels=tokens, global_valid_tokens=torch.tensor(1))
        trainer.optimizers.step()
    return sum(
        peak["Total"] for device, peak in tracker.get_tracker_snapshot("peak").items() if device.type == "cpu"
    )


def compare(case: str) -> tuple[float, float]:
    """Return the estimated and the tracked bytes. Needs a process of its own."""
    recipe, world, settings = CASES[case]
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(world), CUDA_VISIBLE_DEVICES="")
    dist.init_process_group("fake", rank=0, world_size=world)
    use_gpu_like_kernels()
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch("torchtitan_diloco.titan.checkpoint.manager.Ranks"),
    ):
        words = [
            *f"{SETTINGS} {settings} --checkpoint.async_mode=disabled".split(),
            f"--job.dump_folder={folder}",
        ]
        resolved = load_config(RECIPES / f"{recipe}.toml", words)
        estimate = sum(tensor_memory(resolved.config, parameter_count(resolved.config), world).values())
        config = trainer_config(resolved)
        cpu.adapt_config(config, resolved.written)
        return estimate, tracked_peak(config)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    cases = parser.parse_args().cases
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        for case, (estimate, tracked) in zip(cases, pool.imap(compare, cases), strict=True):
            print(
                f"{case:<8} plan {estimate / 1e9:5.1f} GB  tracker {tracked / 1e9:5.1f} GB  ratio {estimate / tracked:.2f}"
            )
