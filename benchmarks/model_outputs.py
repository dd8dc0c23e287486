"""Measure how far rounding and changes of the code move the outputs that islands compare when they join.

For each model, `measure` gives the reference: the losses of 128 tokens in float32, and the tolerance. Each arm then scores
the same tokens with a hook on some modules, and the table gives its distance from the reference as a multiple of the
tolerance. An island is refused above 1.

- "other kernels" computes in bfloat16, and rounds the output of every linear layer and norm a second time, at random.
  That stands for another vendor's kernels, which no machine without GPUs can run. Only the worst of three seeds counts.
- "float8" also rounds the inputs of the layers' linear maps to float8 (E4M3), with one scale for each tensor.
- The other arms change the function, in float32.
"""

import itertools
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from torchtitan_diloco.config.schema.run import ModelConfig, RunConfig, TrainingConfig
from torchtitan_diloco.outer.spec import loss_distance, loss_tolerance
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.model.outputs import measure, score

DEEP = {"n_layers": 40, "dim": 512, "n_heads": 8, "n_kv_heads": 2, "ffn_dim": 1536, "vocab_size": 2048}
MODELS = {
    "Llama 3, 6 layers": ModelConfig(name="llama3", flavor="debugmodel"),
    "Llama 3, 40 layers": ModelConfig(name="llama3", flavor="debugmodel", **DEEP),
    "Qwen3, tied, 8 layers": ModelConfig(name="qwen3", flavor="debugmodel"),
    "Qwen3 MoE, 8 layers": ModelConfig(name="qwen3", flavor="debugmodel_moe"),
    "DeepSeek V3, 6 layers": ModelConfig(name="deepseek_v3", flavor="debugmodel"),
}
Change = Callable[[nn.Module, torch.Tensor], torch.Tensor]


def rounded_again(seed: int) -> Change:
    generator = torch.Generator().manual_seed(seed)

    def change(module: nn.Module, output: torch.Tensor) -> torch.Tensor:
        if not isinstance(module, nn.Linear | nn.RMSNorm):
            return output
        error = (torch.rand(output.shape, generator=generator) - 0.5) * torch.finfo(torch.bfloat16).eps
        return (output.float() * (1 + error)).to(output.dtype)

    return change


def in_float8(module: nn.Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
    if not isinstance(module, nn.Linear):
        return inputs
    scale = torch.finfo(torch.float8_e4m3fn).max / inputs[0].float().abs().max()
    rounded = (inputs[0].float() * scale).to(torch.float8_e4m3fn)
    return ((rounded.float() / scale).to(inputs[0].dtype),)


def scaled(kind: str, factor: float, only: int | None = None) -> Change:
    """Scale the outputs of the modules whose class ends with ``kind``, or only those of one call."""
    calls = itertools.count()

    def change(module: nn.Module, output: torch.Tensor) -> torch.Tensor:
        is_chosen = type(module).__name__.endswith(kind) and only in (None, next(calls))
        return output * factor if is_chosen else output

    return change


def losses(run: RunConfig, precision: str, change: Change, *, float8: bool = False) -> list[float]:
    run = replace(run, training=replace(run.training, mixed_precision_param=precision))
    with ExitStack() as hooks, torch.no_grad():
        hooks.enter_context(register_module_forward_hook(lambda module, _, output: change(module, output)))
        if float8:
            hooks.enter_context(register_module_forward_pre_hook(in_float8))
        return score(run, torch.device("cpu")).losses


def row(model: ModelConfig) -> dict[str, float]:
    """Return the tolerance in nats, and each arm's distance as a multiple of it."""
    run = RunConfig(model=model, training=TrainingConfig(seq_len=128))
    reference = measure(run)
    assert reference is not None
    limit = loss_tolerance(reference, reference)
    arms = {
        "other kernels": [losses(run, "bfloat16", rounded_again(seed)) for seed in range(3)],
        "float8": [losses(run, "bfloat16", rounded_again(0), float8=True)],
        "embeddings x 2": [losses(run, "float32", scaled("Embedding", 2))],
        "all norms x 1.1": [losses(run, "float32", scaled("RMSNorm", 1.1))],
        "one norm x 1.1": [losses(run, "float32", scaled("RMSNorm", 1.1, only=1))],
    }
    worst = {
        arm: max(loss_distance(reference["losses"], each) for each in passes) for arm, passes in arms.items()
    }
    return {"tolerance": limit} | {arm: value / limit for arm, value in worst.items()}


def main() -> None:
    cpu.install()
    for name, model in MODELS.items():
        print(f"{name}:", ", ".join(f"{arm} {value:.3g}" for arm, value in row(model).items()), flush=True)


if __name__ == "__main__":
    main()
