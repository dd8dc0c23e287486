"""Encode a conversation as transformers' ``apply_chat_template`` does, and find the assistant's tokens in it."""

import operator
import re
from collections.abc import Sequence
from datetime import datetime
from itertools import compress, takewhile
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from torchtitan_diloco.data.preparing.tokenizer_files import GENERATION_MARK
from torchtitan_diloco.errors import UserError

SETTING = "model.hf_assets_path"

Conversation = dict[str, Any]
"""The variables of a template: "messages", and possibly "tools", "documents" and those of "chat_template_kwargs"."""

LOSS_FIELDS = ("weight", "loss", "loss_mask", "step_loss_mask", "loss_scale", "train", "training", "masked")
"""The fields by which other trainers say whether a message is learned. "masked" says that it is not."""

_GENERATION_TAG = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_CONTENT_END = "\ufdd0content\ufdd1"
_ADD_TAGS = "put {% generation %} and {% endgeneration %} around the assistant's part of the chat template"
NO_EOS = f"{SETTING}: chat data needs an eos_token; add one to tokenizer_config.json"
_EXAMPLE = {"messages": [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "He."}]}


class Rendered(NamedTuple):
    """A conversation's text, and the ranges of characters that the assistant generates."""

    text: str
    spans: list[tuple[int, int]]


class Encoded(NamedTuple):
    """A conversation's ids [T], and whether each of them is a target of the loss [T]."""

    ids: npt.NDArray[np.int64]
    mask: npt.NDArray[np.bool_]

    def labels(self, ignored: int) -> npt.NDArray[np.int64]:
        """Return the label of each token but the last."""
        return np.where(self.mask[1:], self.ids[1:], ignored)


class ChatTemplate:
    """The chat template of a ``titan.loaders.tokenizer.Tokenizer``. Raises UserError if it has none that is usable."""

    def __init__(self, tokenizer: Any) -> None:
        if "default" not in tokenizer.templates:
            raise UserError(
                f"{SETTING}: the tokenizer has no usable chat template; add chat_template.jinja there"
            )
        if tokenizer.end_id is None:
            raise UserError(NO_EOS)
        if tokenizer.tokenizer.encode_special_tokens:
            raise UserError(
                f"{SETTING}: split_special_tokens would turn the chat template's special tokens into text; remove it "
                "from tokenizer_config.json"
            )
        self._tokenizer, self._eos = tokenizer, tokenizer.id_to_token(tokenizer.end_id)
        tokens = [token for token in (self._eos, *tokenizer.added_tokens().values()) if token.strip()]
        self._special = re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))))

    def render(self, conversation: Conversation) -> Rendered:
        """Raises ValueError if the template rejects the conversation, or does not show what the assistant generates."""
        # Llama 3.2's template writes the date, and the renderings that are compared below may span midnight.
        conversation = conversation | {"strftime_now": datetime.now().strftime}
        text = self._render(conversation)
        if _GENERATION_TAG.search(self._tokenizer.templates[self._name(conversation)]):
            text, marks = _without(GENERATION_MARK, text)
            spans = list(zip(marks[::2], marks[1::2], strict=True))
        else:
            text, spans = self._find_turns(conversation, text)
        learned = [is_learned(each) for each in conversation["messages"] if each["role"] == "assistant"]
        if all(learned):
            return Rendered(text, spans)
        if len(spans) != len(learned):
            raise ValueError(
                f"excludes an answer from the loss, but the chat template has {len(spans)} generation blocks for "
                f"{len(learned)} answers; give each answer one block"
            )
        return Rendered(text, list(compress(spans, learned)))

    def encode(self, conversations: Sequence[Rendered]) -> list[Encoded]:
        """Tokenize on all cores. A token counts as the assistant's if any of its characters does."""
        backend, texts = self._tokenizer.tokenizer, [one.text for one in conversations]
        if len(texts) == 1:
            encodings = [backend.encode(texts[0], add_special_tokens=False)]
        else:
            encodings = backend.encode_batch(texts, add_special_tokens=False)
        encoded = []
        for one, encoding in zip(conversations, encodings, strict=True):
            starts, stops = np.array(encoding.offsets, dtype=np.int64).reshape(-1, 2).T
            mask = np.zeros(len(starts), dtype=bool)
            for start, stop in one.spans:
                mask |= (stops > start) & (starts < stop)
            encoded.append(Encoded(np.array(encoding.ids, dtype=np.int64), mask))
        return encoded

    def end_of_turn(self, rendered: Rendered | None = None) -> int | None:
        """Return the special token that ends the last answer, by default of an example. Raises ValueError."""
        text, spans = rendered or self.render(_EXAMPLE)
        answer = text[slice(*spans[-1])].rstrip() if spans else ""
        tokens = self._special.findall(answer)
        return self._tokenizer.token_to_id(tokens[-1]) if tokens and answer.endswith(tokens[-1]) else None

    def _name(self, conversation: Conversation) -> str:
        return (
            "tool_use" if "tools" in conversation and "tool_use" in self._tokenizer.templates else "default"
        )

    def _render(self, conversation: Conversation, **changes: Any) -> str:
        defaults = {"tools": None, "documents": None, "add_generation_prompt": False}
        variables = self._tokenizer.special_tokens | defaults | conversation | changes
        try:
            return str(self._tokenizer.render(self._name(conversation), **variables))
        except Exception as error:  # a template can raise anything
            raise ValueError(
                f"the chat template of {SETTING} fails with {type(error).__name__}: {error}"
            ) from error

    def _find_turns(self, conversation: Conversation, text: str) -> Rendered:
        """Without generation tags, an answer reaches from the generation prompt to the token that ends its turn.

        Rendering the conversation only up to an answer would not show its end, because templates such as Qwen3's write
        the last answer differently. So a second rendering has a mark at the end of each answer's content.
        """
        messages = conversation["messages"]
        turns = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
        if any(messages[i].get("tool_calls") for i in turns):
            raise ValueError(f"has tool calls; {_ADD_TAGS}")
        marked = [_marked(message) if message["role"] == "assistant" else message for message in messages]
        same, ends = _without(_CONTENT_END, self._render(conversation, messages=marked))
        if same != text or len(ends) != len(turns):
            raise ValueError(f"the chat template rewrites or omits an answer; {_ADD_TAGS}")
        starts = [self._start(conversation, turn, text) for turn in turns]
        if last := self._special.search(text, ends[-1]):
            closing = text[ends[-1] : last.end()]
        else:  # the model could not learn to stop
            closing = text[ends[-1] :].rstrip("\n")
            text = text[: max(starts[-1], ends[-1] + len(closing))] + self._eos
        stops = []
        for end in ends[:-1]:
            following = self._special.search(text, end) if last else None
            if following and not text[end : following.start()].strip():
                stops.append(following.end())
            else:
                stops.append(end + len(closing) * text.startswith(closing, end))
        return Rendered(text, list(zip(starts, [*stops, last.end() if last else len(text)], strict=True)))

    def _start(self, conversation: Conversation, turn: int, text: str) -> int:
        """Return where the prompt for a turn ends in the whole text."""
        history = conversation["messages"][:turn]
        prompt = self._render(conversation, messages=history, add_generation_prompt=True)
        if text.startswith(prompt):
            return len(prompt)
        # The generation prompt of a reasoning model opens a block that earlier answers lack.
        shared = sum(takewhile(bool, map(operator.eq, prompt, text)))  # the length of their common prefix
        before = self._render(conversation, messages=history)
        if shared <= len(before) or not text.startswith(before):
            raise ValueError(
                f"the chat template renders the messages before message {turn + 1} differently once that message is "
                f"added; {_ADD_TAGS}"
            )
        return shared


def is_learned(message: dict[str, Any]) -> bool:
    """Return whether the loss covers a message. Raises ValueError if its `LOSS_FIELDS` ask for something impossible."""
    role = message["role"]
    wishes = {}
    for name in LOSS_FIELDS:
        if (value := message.get(name)) is None:
            continue
        if value not in (0, 1):
            raise ValueError(
                f'has a message whose "{name}" is not 0 or 1, but all learned tokens count equally'
            )
        wishes[name] = bool(value) != (name == "masked")
    if role != "assistant":
        # A weight of 1 is the neutral value, which some datasets give to every message.
        if asked := [name for name, wish in wishes.items() if wish and name != "weight"]:
            raise ValueError(f'asks to learn a {role} message by "{asked[0]}", but only answers are learned')
        return False
    if len(set(wishes.values())) > 1:
        raise ValueError(f"has an answer whose fields {', '.join(wishes)} contradict each other; keep one")
    return all(wishes.values())


def _marked(message: dict[str, Any]) -> dict[str, Any]:
    """Insert the mark before trailing white space, which a template may trim."""
    content = message["content"].rstrip()
    return message | {"content": content + _CONTENT_END + message["content"][len(content) :]}


def _without(mark: str, text: str) -> tuple[str, list[int]]:
    """Remove a mark from a text, and return where it was."""
    pieces = text.split(mark)
    return "".join(pieces), np.cumsum([len(piece) for piece in pieces[:-1]], dtype=int).tolist()
