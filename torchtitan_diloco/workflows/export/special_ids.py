"""Choose the BOS, EOS and padding ids of an export. A config's own may belong to another tokenizer."""

from collections.abc import Iterator, Sequence
from typing import Any

from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer
from torchtitan_diloco.data.preparing.tokenizer_files import declared_tokens
from torchtitan_diloco.workflows.export.tokenizer import SETTING, backend_of


def special_ids(
    trained: CorpusTokenizer, configs: Sequence[dict[str, Any]], vocab_size: int, end_of_turn: int | None
) -> dict[str, Any]:
    """Return the three fields for both configs. None must be written too, or the family's default would apply.

    An id in the original ``configs`` remains only if it is a special token of the tokenizer, such as a chat's end of
    turn.
    """
    tokenizer = backend_of(trained)
    named, _ = declared_tokens(trained.folder, SETTING)
    added = [i for i, token in tokenizer.get_added_tokens_decoder().items() if token.special]
    candidates = [*added, *map(tokenizer.token_to_id, named.values())]
    special = {i for i in candidates if i is not None and i < vocab_size}

    def declared(name: str) -> Iterator[int]:
        for config in configs:
            value = config.get(f"{name}_token_id")
            values = value if isinstance(value, list) else [value]
            yield from (i for i in values if isinstance(i, int) and i in special)

    bos = next(declared("bos"), None) if trained.bos_id is None else trained.bos_id
    # As padding, a BOS would be masked out of a prompt that is given without an attention mask.
    is_usable = lambda i: i in special and (i != trained.bos_id or i == trained.eos_id)
    own_padding = [tokenizer.token_to_id(named["pad_token"])] if "pad_token" in named else []
    # Further training with transformers would freeze the embedding of a config's padding id.
    other_padding = [i for i in declared("pad") if i != trained.eos_id]
    padding = next(filter(is_usable, [*own_padding, *other_padding]), None)
    ends = [trained.eos_id] if end_of_turn is None else [trained.eos_id, end_of_turn]
    stops = list(dict.fromkeys([*filter(is_usable, declared("eos")), *ends]))
    return {
        "bos_token_id": bos,
        "eos_token_id": stops if len(stops) > 1 else stops[0],
        "pad_token_id": padding,
    }
