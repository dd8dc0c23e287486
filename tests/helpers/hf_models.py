"""Tiny random models of the architectures that TorchTitan's backend for transformers builds."""

import shutil
from pathlib import Path

import torch
import transformers

from torchtitan_diloco import assets
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.reading.held_out import HeldOutSet, batches

WINDOW = 8
SIZES = {
    "vocab_size": 2048,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "max_position_embeddings": 64,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
MIXED = {"sliding_window": WINDOW, "layer_types": ["sliding_attention", "full_attention"]}
FAMILIES = {
    "gemma3_text": MIXED | {"head_dim": 16, "query_pre_attn_scalar": 8},
    "olmo2": {},
    "mistral": {"sliding_window": WINDOW, "head_dim": 16},
    "qwen2": MIXED | {"use_sliding_window": True, "tie_word_embeddings": True},
    "smollm3": MIXED | {"use_sliding_window": True, "no_rope_layers": [1, 0], "attention_bias": True},
}
"""OLMo 2 has no window."""
FILE = """
model = {hf_config = "model", hf_assets_path = "model"}
training = {local_batch_size = 2, seq_len = 48, steps = 4, max_norm = 1e9}
optimizer.lr = 3e-3
lr_scheduler = {warmup_steps = 1, total_steps = 40}
metrics.log_freq = 1
checkpoint = {initial_load_path = "model", initial_load_in_hf = true}
data = {held_out = 0.05, shards = 2, sources = [{path = "corpus", prepare_from = "text.txt"}]}
validation.sequences = 8
debug.seed = 0
"""


def save_model(folder, family, **fields):
    """Save a model whose biases and norms are random too, with the bundled tokenizer, and return the model."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES | FAMILIES.get(family, {}) | fields)
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager")
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter), alpha=0.1)
    transformers.logging.disable_progress_bar()
    model.save_pretrained(folder)
    shutil.copytree(assets.resolve("bundled:bpe2048"), folder, dirs_exist_ok=True)
    return model


def write_run(family, rest='semi_sync.method = "none"', **fields):
    """Write the model, a text and run.toml to the working directory, and return the model."""
    lines = (f"And the king had {i} sons in the land{', and more' * (i % 9)}." for i in range(900))
    Path("text.txt").write_text("\n\n".join(lines))
    Path("run.toml").write_text(FILE + rest)
    return save_model("model", family, **fields)


def summed_loss(model, inputs, positions, labels):
    """Return the cross-entropy of packed sequences, by giving transformers one document at a time."""
    total = 0
    for row, places, targets in zip(inputs, positions, labels, strict=True):
        starts = [i for i in (places == 0).nonzero().flatten().tolist() if i]
        for tokens, wanted in zip(row.tensor_split(starts), targets.tensor_split(starts), strict=True):
            total = total + torch.nn.functional.cross_entropy(
                model(tokens[None]).logits[0], wanted, reduction="sum"
            )
    return total


def held_out_batch():
    """Return the inputs, the positions and the labels that run.toml validates on."""
    config = load_config("run.toml").config
    data = HeldOutSet.of(config)
    parts = data.sample(data.open(Path("model"), config.training.seq_len), None)
    (batch,) = batches(list(parts.values()), config.validation.sequences)
    return [*map(torch.from_numpy, batch)]


@torch.no_grad()
def held_out_loss(export):
    """Return the loss that transformers has with an export, on the sequences that run.toml validates on."""
    model = transformers.AutoModelForCausalLM.from_pretrained(export, attn_implementation="eager")
    inputs, positions, labels = held_out_batch()
    return float(summed_loss(model, inputs, positions, labels)) / labels.numel()
