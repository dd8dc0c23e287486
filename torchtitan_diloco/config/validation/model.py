"""Check the model and the inner optimizer without importing TorchTitan."""

import json
from collections.abc import Iterator
from pathlib import Path

from torchtitan_diloco.config.own_tokenizer import own_tokenizer
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.shape import Shape
from torchtitan_diloco.config.tokenizer import tokenizer_folder
from torchtitan_diloco.errors import Finding, UserError


def broken_muon(config: RunConfig) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (keys, message) for each setting that Muon, or an optimizer of job.base, does not support."""
    if (name := config.optimizer.name) in ("Adam", "AdamW"):
        return
    sync, moments = config.semi_sync, "has no Adam moments"
    conflicts = {
        "semi_sync.merge.method": (sync.merge.method == "fisher", moments),
        "semi_sync.merge.rules": (any(group.method == "fisher" for group in sync.merge.rules), moments),
        **{f"semi_sync.optimizer_state.{name}": (True, moments) for name in sync.optimizer_state.periods},
        "optimizer.implementation": (config.optimizer.implementation == "fused_opt_states_bf16", moments),
    }
    for key, (conflict, why) in conflicts.items():
        if conflict:
            yield (
                (key, "optimizer.name"),
                f'conflicts with optimizer.name = "{name}", which {why}; change it or use "AdamW"',
            )


def shape_problems(config: RunConfig, shape: Shape) -> Iterator[Finding]:
    """Yield a message for each of an island's settings that does not fit the model."""
    needed = _tokenizer_size(config.model.hf_assets_path)
    if needed > shape.vocab_size and not (_only_token_files(config) or own_tokenizer(config)):
        yield (
            Finding(
                f"model.vocab_size: the model's vocabulary has {shape.vocab_size} entries, but the tokenizer "
                f"{config.model.hf_assets_path} has {needed}",
                "set it to at least as many",
            )
        )
    if 0 < shape.max_seq_len < config.training.seq_len:
        yield Finding(
            "training.seq_len: exceeds the model's context length", f"set it to at most {shape.max_seq_len}"
        )
    if shape.tie_embeddings and config.parallelism.pipeline_parallel_degree > 1:
        yield Finding(
            "parallelism.pipeline_parallel_degree: must be 1 for a model with tied embeddings", "set it to 1"
        )
    if (heads := shape.n_kv_heads or shape.n_heads) % config.parallelism.tensor_parallel_degree:
        yield Finding(
            f"parallelism.tensor_parallel_degree: must divide the model's {heads} key/value heads",
            "choose a divisor",
        )


def _only_token_files(config: RunConfig) -> bool:
    """Token files need only the ids that occur in them, which the island checks at startup."""
    from torchtitan_diloco.data.tokens.listing import only_token_files

    return only_token_files(config)


def _tokenizer_size(path: str) -> int:
    """Return the number of token ids, or 0 if this machine has no readable tokenizer.json."""
    try:
        document = json.loads(Path(tokenizer_folder(path), "tokenizer.json").read_bytes())
        added = (token["id"] + 1 for token in document.get("added_tokens", ()))
        return max([len(document["model"]["vocab"]), *added])
    except (UserError, OSError, ValueError, LookupError, TypeError, AttributeError):
        return 0
