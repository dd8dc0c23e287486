"""Make tiny models that keep every option of a config.json, so that their outputs can be compared in a moment."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from torchtitan_diloco.config import hf_fields
from torchtitan_diloco.titan.hf.building import Fields, causal_lm, loaded_config

WINDOW = 8
VOCABULARY = 128


def completed(fields: Fields) -> Fields:
    """Return the fields with the defaults and in the spelling of the installed ``transformers``."""
    return loaded_config(fields).to_dict()


def shrunk(*configs: Fields) -> list[Fields]:
    """Shrink `completed` configs of the same sizes alike, so that they still differ wherever they did.

    One layer of each kind stays, and the last. Heads keep their size, on which RoPE depends.
    """
    count = configs[0]["num_hidden_layers"]
    lists = [values for fields in configs for values in hf_fields.per_layer(fields).values()]
    first_of_kind = {repr([values[i] for values in lists]): i for i in reversed(range(count))}
    layers = sorted({*first_of_kind.values(), count - 1})
    windows = _short_windows(configs)
    narrow = [_narrowed(fields, windows) for fields in configs]
    try:
        return [completed(hf_fields.with_layers(fields, layers)) for fields in narrow]
    except Exception:  # noqa: BLE001  (a family may have other fields that count or name its layers)
        return narrow


def _short_windows(configs: Sequence[Fields]) -> dict[int, int]:
    """Give each attention window another short one. A window that covers the whole context has no effect, and stays."""
    context = configs[0]["max_position_embeddings"]
    windows = {fields.get("sliding_window") or context for fields in configs}
    return {window: WINDOW + rank for rank, window in enumerate(sorted(windows)) if window < context}


def _narrowed(fields: Fields, windows: dict[int, int]) -> Fields:
    shape = hf_fields.shape(fields)
    replaced = {
        "hidden_size": 2 * shape.head_dim,
        "num_attention_heads": 2,
        "num_key_value_heads": 2 if shape.n_kv_heads == shape.n_heads else 1,
        "intermediate_size": 32,
        "vocab_size": VOCABULARY,
        **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 0),
    }
    if (window := fields.get("sliding_window")) in windows:
        replaced["sliding_window"] = windows[window]
    return fields | {name: value for name, value in replaced.items() if fields.get(name) is not None}


def random_model(fields: Fields) -> Any:
    """Return ``transformers``' own model, with weights that are large enough to show a soft cap, and any bias."""
    model = causal_lm(fields, "eager").eval()
    for parameter in model.parameters():
        parameter.add_(torch.randn_like(parameter), alpha=0.2)
    return model


@contextmanager
def seeded() -> Iterator[None]:
    """Draw the same numbers each time, without gradients, and leave the run's generator as it was."""
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(0)
        yield
