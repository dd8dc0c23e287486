"""Read single-turn conversations from a JSON Lines file, for TorchTitan's chat loader."""

import codecs
import json
import logging
from array import array
from dataclasses import dataclass
from typing import Any

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.schema.run import TrainingConfig, ValidationConfig
from torchtitan_diloco.config.schema.titan_names import CHAT
from torchtitan_diloco.errors import Absent, UserError

logger = logging.getLogger(__name__)

Messages = list[dict[str, Any]]

_PAIRS = (("question", "answer"), ("prompt", "completion"))
_SAMPLE = 1000
"""About this many conversations are tokenized at startup."""


@dataclass(frozen=True, slots=True)
class ChatFile:
    """A file of conversations, and the setting that names it."""

    path: str
    setting: str

    def offsets(self) -> "array[int]":
        """Check every line and return the byte offset of each conversation. Raises UserError."""
        found, offset = array("Q"), 0
        try:
            with open(resolve(self.path), "rb") as file:
                for number, line in enumerate(file, 1):
                    if line.removeprefix(codecs.BOM_UTF8).strip():
                        try:
                            _messages(line)
                        except ValueError as error:
                            raise UserError(f"{self.setting}: {self.path}, line {number}: {error}") from None
                        found.append(offset)
                    offset += len(line)
        except OSError as error:
            raise Absent(
                f"{self.setting}: cannot read {self.path} ({error.strerror}); give a JSON Lines file"
            ) from None
        if not found:
            raise UserError(f"{self.setting}: {self.path} is empty; write one conversation per line")
        return found


def chat_file(section: TrainingConfig | ValidationConfig) -> ChatFile | None:
    """Return the file that a section selects: by dataset = "chat", or as a .jsonl path for a base's own loader."""
    path = section.dataset_path or ""
    if section.dataset.lower() != CHAT and (section.dataset or not path.lower().endswith(".jsonl")):
        return None
    return ChatFile(
        path, f"{'training' if isinstance(section, TrainingConfig) else 'validation'}.dataset_path"
    )


class Conversations:
    """Random access to a file's conversations. Only their offsets stay in memory."""

    def __init__(self, file: ChatFile, tokenizer: Any, seq_len: int) -> None:
        """Raises UserError for a malformed line, an unusable chat template, or if no conversation fits."""
        self._path, self._offsets = resolve(file.path), file.offsets()
        sample = range(0, len(self), max(1, len(self) // _SAMPLE))
        lengths = {row: _length(self[row], tokenizer) for row in sample}
        long = [row for row in sample if lengths[row] > seq_len]
        if len(long) == len(sample):
            raise UserError(
                f"training.seq_len: the conversations in {file.path} need {min(lengths.values())} to "
                f"{max(lengths.values())} tokens, so none fits in {seq_len}; raise it"
            )
        if long:
            logger.warning(
                "%s: %d of %d checked conversations exceed training.seq_len = %d; such conversations are skipped",
                file.setting,
                len(long),
                len(sample),
                seq_len,
            )
        # A rank that got only these from a small file would never fill a batch.
        for row in reversed(long):
            del self._offsets[row]

    def __len__(self) -> int:
        return len(self._offsets)

    def __getitem__(self, row: int) -> Messages:
        with open(self._path, "rb") as file:
            file.seek(self._offsets[row])
            return _messages(file.readline())


def _messages(line: bytes) -> Messages:
    try:
        row = json.loads(line.decode("utf-8-sig"))
    except UnicodeError:
        raise ValueError("is not UTF-8; save the file uncompressed, as UTF-8") from None
    except (ValueError, RecursionError) as error:
        if b"}\r{" in line:
            raise ValueError(
                "ends with a carriage return alone; save the file with LF line endings"
            ) from None
        cause = f"{error.msg} at column {error.pos + 1}" if isinstance(error, json.JSONDecodeError) else error
        raise ValueError(
            f"is not a JSON object ({cause}); write one per line, without an enclosing array or comments"
        ) from None
    if not isinstance(row, dict):
        raise ValueError("is not a JSON object; write one per line")
    messages = row.get("messages")
    for prompt, answer in _PAIRS:
        if messages is None and prompt in row and answer in row:
            messages = [
                {"role": "user", "content": row[prompt]},
                {"role": "assistant", "content": row[answer]},
            ]
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise ValueError(
            'needs a list of "messages", or "question" and "answer", or "prompt" and "completion"'
        )
    if (roles := [message.get("role") for message in messages]) != ["user", "assistant"]:
        raise ValueError(
            f"has the roles {roles}; TorchTitan's chat loader takes one user and then one assistant message"
        )
    for message in messages:
        if not isinstance(message.get("content"), str):
            raise ValueError(f"the {message['role']}'s content must be a string")
        message["content"].encode()  # raises for a lone surrogate, as the tokenizer would during training
    return messages


def _length(messages: Messages, tokenizer: Any) -> int:
    """Return the number of positions that a conversation takes in a sequence."""
    try:
        text = tokenizer.apply_chat_template(messages).rstrip("\n")
    except Exception as error:  # a template can raise anything
        raise UserError(
            f"model.hf_assets_path: the tokenizer has no usable chat template ({error}); add chat_template.jinja there"
        ) from error
    if tokenizer.eos_id is None:
        raise UserError(
            "model.hf_assets_path: chat data needs an eos_token; add one to tokenizer_config.json"
        )
    tokens = tokenizer.encode(text, add_bos=True, add_eos=False)
    return len(tokens) - (tokens[-1:] == [tokenizer.eos_id])
