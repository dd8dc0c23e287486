"""How releases before 0.4.0 encoded and selected conversations. Their runs keep both."""

from collections.abc import Callable, Sequence
from typing import Any

from torchtitan_diloco.errors import UserError

EARLIER = "torchtitan"
"""Their value of ``training.chat_encoding``."""
EARLIER_NOTICE = (
    f'this run has training.chat_encoding = "{EARLIER}", as before 0.4.0, which adds a BOS token and gives the chat '
    "template no special tokens. A new run gets the tokens of apply_chat_template"
)
_CHECKED_ROWS = 1000


def encode_as_torchtitan(messages: Sequence[dict[str, Any]], tokenizer: Any) -> tuple[list[int], int]:
    """Return the ids of a question and its answer, and the length of the prompt in them. Raises UserError.

    ``tokenizer`` is TorchTitan's own, and has an EOS token.
    """
    try:
        text = tokenizer.apply_chat_template(messages).rstrip("\n")
        prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True)
    except Exception as error:  # a template can raise anything
        raise UserError(
            f"model.hf_assets_path: the tokenizer has no usable chat template ({error}); add chat_template.jinja there"
        ) from error
    ids, asked = (tokenizer.encode(each, add_bos=True, add_eos=False) for each in (text, prompt))
    if ids[-1:] != [tokenizer.eos_id]:
        ids.append(tokenizer.eos_id)
    return ids, len(asked)


def checked_lengths(rows: int, length_of: Callable[[int], int]) -> dict[int, int]:
    """Return the length of each row that they checked. Only those are skipped, which decides the order of the others."""
    return {row: length_of(row) for row in range(0, rows, max(1, rows // _CHECKED_ROWS))}
