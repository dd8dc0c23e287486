"""Compare the planner's GPU memory with PyTorch's memory tracker, on fake tensors and a fake process group.

    python -m benchmarks.gpu_memory

The real trainer takes a step without torch.compile. The CPU's flash attention stands in for FlexAttention.
"""

import argparse
import multiprocessing
import os
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch._subclasses.fake_tensor import FakeTensorMode, unset_fake_temporarily
from torch.distributed._tools.mem_tracker import MemTracker

from harness.absent_ranks import gather_fsdp_boxes
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.island import muon
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.api import Trainer, local_batch_size
from torchtitan_diloco.train import end
from torchtitan_diloco.util.versions import TITAN_03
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
        "--parallelism.tensor_parallel_degree=4"
        + (" --parallelism.spmd_backend=partial_dtensor" if TITAN_03 else ""),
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
    attention = F.scaled_dot_product_attention
    F.scaled_dot_product_attention = lambda *qkv, attn_mask, **options: attention(
        *qkv, is_causal=True, **options
    )
    if TITAN_03:
        from torchtitan.distributed.activation_checkpoint import SelectiveAC

        saved = SelectiveAC.get_save_ops
        flash = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default
        SelectiveAC.get_save_ops = lambda self: {*saved(self), flash}
    else:
        from torch_remat import _api, _view

        cpu.adapt.kernels.DocumentMasks = one_document_per_row
        _api._make_placeholder_tensor = placeholder
        _api._is_placeholder = _view._is_placeholder = lambda x: hasattr(
            x.untyped_storage(), "is_placeholder"
        )


def placeholder(metadata: Any, message: str, *, requires_grad: bool = False) -> torch.Tensor:
    """Stand for an output that the recomputation skips. torch_remat's null storage does not fit a fake tensor."""
    tensor = torch.empty((), dtype=metadata.dtype).expand(metadata.shape).detach()
    tensor.untyped_storage().is_placeholder = True
    return tensor.requires_grad_(requires_grad)


def one_document_per_row(positions: torch.Tensor, length: int) -> Any:
    """Return masks of the right sizes that take no memory. Fake positions do not show where documents begin."""
    mask = torch.ones(1, dtype=torch.bool).expand(length, length)
    return SimpleNamespace(masks=[mask] * (len(positions) // length))


def zero_batch(trainer: Trainer) -> dict[str, Any]:
    """Return the arguments of one pass."""
    tokens = torch.zeros(local_batch_size(trainer), trainer.config.training.seq_len, dtype=torch.int64)
    inputs = {"input": tokens, "positions": tokens}
    if TITAN_03:
        return {"input_dict": inputs, "labels": tokens, "global_valid_tokens": torch.tensor(1)}
    from torchtitan_diloco.titan.engine import as_microbatch

    trainer.engine.flops_estimator = lambda batch: 0  # it reads the positions, which have no values
    trainer.device = torch.device("cpu")  # fake tensors tell it from "cpu:0"
    microbatch = as_microbatch((inputs, tokens))
    return {
        "microbatch_groups": [[microbatch]],
        "global_loss_token_counts": microbatch.loss_token_counts,
        "global_routing_token_counts": microbatch.routing_token_counts,
    }


def tracked_peak(config: Any) -> int:
    fake, to_empty = FakeTensorMode(allow_non_fake_inputs=True), torch.nn.Module.to_empty

    def allocate(model: Any, **options: Any) -> Any:
        fake.__enter__()
        model.init_weights = lambda **_: None
        return to_empty(model, **options)

    with (
        mock.patch.object(torch.nn.Module, "to_empty", allocate),
        mock.patch.object(type(config.dataloader), "build"),
    ):
        trainer = Trainer(config)
    batch = zero_batch(trainer)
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
        trainer.forward_backward_step(**batch)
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
    end(0)  # at a normal exit, Triton's bindings report leaks
