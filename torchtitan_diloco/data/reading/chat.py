"""Read conversations from a JSON Lines file, check them, and encode them for TorchTitan's chat loaders."""

import codecs
import json
import logging
import os
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import xxhash

from torchtitan_diloco import __version__
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.schema.run import RunConfig, TrainingConfig, ValidationConfig
from torchtitan_diloco.config.schema.titan_names import CHAT
from torchtitan_diloco.config.tokenizer import tokenizer_digest, tokenizer_folder
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.data.reading.chat_template import (
    LOSS_FIELDS,
    NO_EOS,
    ChatTemplate,
    Conversation,
    Encoded,
    is_learned,
)
from torchtitan_diloco.errors import Absent, UserError, unwritable
from torchtitan_diloco.store.commit_marker import PIECE, hashed
from torchtitan_diloco.store.events import INCARNATION
from torchtitan_diloco.store.folder import IslandPaths
from torchtitan_diloco.store.migrations.chat import (
    EARLIER,
    EARLIER_NOTICE,
    checked_lengths,
    encode_as_torchtitan,
)
from torchtitan_diloco.titan.utils import tokenizer_class
from torchtitan_diloco.util.files import exclusive, write_whole

logger = logging.getLogger(__name__)

Messages = list[dict[str, Any]]

_PAIRS = (("question", "answer"), ("prompt", "completion"))
_ROLES = ("system", "user", "assistant", "tool")
_REASONING = ("reasoning_content", "thinking", "reasoning")
_UNSUPPORTED = (
    "history",
    "functions",
    "function_call",
    "train_detail",
    "training_detail",
    "images",
    "videos",
    "audios",
)
"""Fields of rows or messages with which other trainers add to the text, or learn only a part of it."""
_RESERVED = ("messages", "add_generation_prompt", "continue_final_message", "chat_template", "strftime_now")
"""Arguments of ``apply_chat_template`` that a row may not set."""
_BATCH = 512  # conversations


@dataclass(frozen=True, slots=True)
class ChatFile:
    """A file of conversations, and the setting that names it.

    Attributes:
        encoding: ``training.chat_encoding``.
        copy: The island's copy, which is read in place of ``path``.
    """

    path: str
    setting: str
    encoding: str = "transformers"
    copy: str = ""

    @contextmanager
    def open(self) -> Iterator[BinaryIO]:
        """Raises UserError."""
        try:
            file = open(self.copy or resolve(self.path), "rb")  # noqa: SIM115 - the caller's errors are not caught here
        except OSError as error:
            raise Absent(
                f"{self.setting}: cannot read {self.copy or self.path} ({error.strerror}); give a JSON Lines file"
            ) from None
        with file:
            yield file

    def lines(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield the number, the byte offset and the content of each line that is not blank. Raises UserError."""
        offset, is_empty = 0, True
        with self.open() as file:
            for number, line in enumerate(file, 1):
                if line.removeprefix(codecs.BOM_UTF8).strip():
                    is_empty = False
                    yield number, offset, line
                offset += len(line)
        if is_empty:
            raise UserError(f"{self.setting}: {self.path} is empty; write one conversation per line")

    @contextmanager
    def at_line(self, number: int) -> Iterator[None]:
        """Turn a ValueError into a UserError that names the line."""
        try:
            yield
        except ValueError as error:
            raise UserError(f"{self.setting}: {self.path}, line {number}: {error}") from None

    def offsets(self) -> "array[int]":
        """Parse every line and return the byte offset of each conversation. Raises UserError."""
        found = array("Q")
        for number, offset, line in self.lines():
            with self.at_line(number):
                _conversation(line, self.encoding == EARLIER)
            found.append(offset)
        return found


def chat_file(section: TrainingConfig | ValidationConfig) -> ChatFile | None:
    """Return the file that a section selects: by dataset = "chat", or as a .jsonl path for a base's own loader."""
    path = section.dataset_path or ""
    if section.dataset.lower() != CHAT and (section.dataset or not path.lower().endswith(".jsonl")):
        return None
    return ChatFile(
        path, f"{'training' if isinstance(section, TrainingConfig) else 'validation'}.dataset_path"
    )


def chat_files(config: RunConfig) -> list[ChatFile]:
    """List the files of conversations that an island reads."""
    used = [config.training] * (not config.data.sources) + [config.validation] * config.validation.enable
    return list(filter(None, map(chat_file, used)))


def open_conversations(file: ChatFile, config: RunConfig) -> "Conversations":
    """Copy a file to the island's folder, so that the user may edit it during the job, and check it. Raises UserError."""
    file = replace(file, encoding=config.training.chat_encoding)
    if resolve(file.path) == Path(file.path):  # not a bundled file
        folder = IslandPaths(island_folder(config)).chat
        try:
            file = replace(file, copy=str(_copy(file, folder)))
        except OSError as error:
            raise unwritable(folder, error) from None
    tokenizer = open_tokenizer(tokenizer_folder(config.model.hf_assets_path))
    return Conversations(file, tokenizer, config.training.seq_len)


def _copy(file: ChatFile, folder: Path) -> Path:
    """Return the copy that all ranks of the job share. Raises OSError or UserError.

    The first rank records which copy it has taken, so that an edit during start-up reaches none of the others.
    """
    section = file.setting.partition(".")[0]
    job = os.environ.get(INCARNATION, "") if os.environ.get("WORLD_SIZE", "1") != "1" else ""
    choice = folder / f"{section}.job"
    with file.open() as original:
        folder.mkdir(parents=True, exist_ok=True)
        with exclusive(choice):
            chooser, _, name = (choice.read_text(errors="replace") if choice.exists() else "").rpartition(" ")
            if not (job and chooser == job and (folder / name).is_file()):
                name = _copy_named_by_content(original, Path(file.path), folder / section).name
                write_whole(choice, [f"{job} {name}".encode()])
    target = folder / name
    if os.environ.get("RANK", "0") == "0":  # which holds the island's lease
        for stale in {*folder.glob(f"{section}-*")} - {target}:
            stale.unlink(missing_ok=True)
    return target


def _copy_named_by_content(original: BinaryIO, path: Path, stem: Path) -> Path:
    """Copy the open file ``path`` unless it has a copy already. Raises OSError."""
    if (existing := Path(f"{stem}-{hashed(path)[1]}.jsonl")).exists():
        return existing
    content = xxhash.xxh3_128()  # of what is copied, since the file may change meanwhile

    def pieces() -> Iterator[bytes]:
        while piece := original.read(PIECE):
            content.update(piece)
            yield piece

    target = lambda: Path(f"{stem}-{content.hexdigest()}.jsonl")
    write_whole(stem, pieces(), final=target)
    return target()


class Conversations:
    """Random access to a file's conversations. Only their offsets stay in memory."""

    def __init__(self, file: ChatFile, tokenizer: Any, seq_len: int) -> None:
        """Raises UserError for a bad line, an unusable chat template, or if no conversation can be trained on."""
        self.file, self._seq_len, self._tokenizer_path = file, seq_len, tokenizer.tokenizer_path
        if not isinstance(tokenizer, tokenizer_class()):  # TorchTitan's own
            tokenizer = open_tokenizer(Path(tokenizer.tokenizer_path))
        self.eos_id: int = tokenizer.end_id
        self._template = None if file.encoding == EARLIER else ChatTemplate(tokenizer)
        if self._template is None:
            self._plain, self._offsets = tokenizer.plain(), file.offsets()
            skipped = self._check_sample()
        else:
            self._offsets, content = array("Q"), xxhash.xxh3_128()
            for number, offset, line in file.lines():
                self._offsets.append(offset)
                content.update(b"%d %b" % (number, line))
            skipped = self._check_all(self._template, tokenizer, content.hexdigest())
        # A rank that got only these from a small file would never fill a batch.
        self._offsets = array("Q", np.delete(np.asarray(self._offsets), skipped).tobytes())

    def is_for(self, tokenizer: Any, seq_len: int) -> bool:
        """Whether the conversations were checked with this tokenizer's folder and this length."""
        return (self._tokenizer_path, self._seq_len) == (tokenizer.tokenizer_path, seq_len)

    def to_dict(self) -> dict[str, Any]:
        """Describe this object when TorchTitan logs a config that holds it."""
        return {"conversations": len(self)}

    def __len__(self) -> int:
        return len(self._offsets)

    def __getitem__(self, row: int) -> Messages:
        messages: Messages = self._read(row)["messages"]
        return messages

    def encode(self, row: int) -> Encoded | None:
        """Return a conversation's tokens, or None if they do not fit in a sequence."""
        encoded = self._encode(row)
        return encoded if len(encoded.ids) - 1 <= self._seq_len else None

    def _encode(self, row: int) -> Encoded:
        conversation = self._read(row)
        if self._template is None:
            ids, prompt = encode_as_torchtitan(conversation["messages"], self._plain)
            return Encoded(np.array(ids, dtype=np.int64), np.arange(len(ids)) >= prompt)
        return self._template.encode([self._template.render(conversation)])[0]

    def _read(self, row: int) -> Conversation:
        with self.file.open() as file:
            file.seek(self._offsets[row])
            return _conversation(file.readline(), self._template is None)

    def _check_all(self, template: ChatTemplate, tokenizer: Any, content: str) -> list[int]:
        """Return the rows to skip. One process encodes the file, and later ones find the result in the user's cache."""
        from torchtitan_diloco.data.stamp import once  # slow: imports Arrow

        vocabulary = tokenizer_digest(tokenizer.tokenizer_path)
        key = [
            content,
            vocabulary,
            tokenizer.identity(chat=True),
            tokenizer.special_tokens,
            self._seq_len,
            __version__,
        ]
        name = Path("/", xxhash.xxh3_128_hexdigest(json.dumps(key).encode()))
        found = once(name, [], partial(self._measure, template))
        file = self.file
        long, unlabelled = found["long"], found["unlabelled"]
        if len(unlabelled) == len(self):
            raise UserError(
                f"{file.setting}: no conversation in {file.path} has a token to learn; check the answers, and the "
                "generation tags of the chat template"
            )
        if len(long) + len(unlabelled) == len(self):
            raise self._none_fits([length for *_, length in long])
        for rows, why in (
            (long, f"exceed training.seq_len = {self._seq_len}"),
            (unlabelled, "have no token of the assistant"),
        ):
            if rows:
                logger.warning(
                    "%s: %d of %d checked conversations %s and are skipped, the first in %s, line %d",
                    file.setting, len(rows), len(self), why, file.path, rows[0][1],
                )  # fmt: skip
        if not found["stops"]:
            logger.warning(
                "model.hf_assets_path: the chat template's generation blocks hold no special token, so the model does "
                "not learn to end its answers; put the token that ends a turn inside them"
            )
        return [row for row, *_ in (*long, *unlabelled)]

    def _measure(self, template: ChatTemplate) -> dict[str, Any]:
        """Encode every conversation. List the row, the line and the length of those that cannot be trained on."""
        logger.info("checking all %d conversations of %s", len(self), self.file.path)
        found: dict[str, Any] = {"long": [], "unlabelled": [], "stops": False}
        lines = enumerate(self.file.lines())
        while batch := list(islice(lines, _BATCH)):
            rendered = []
            for _, (number, _, line) in batch:
                with self.file.at_line(number):
                    rendered.append(template.render(_conversation(line)))
            found["stops"] = found["stops"] or any(template.end_of_turn(one) is not None for one in rendered)
            for (row, (number, *_)), (ids, mask) in zip(batch, template.encode(rendered), strict=True):
                if not mask[1:].any():
                    found["unlabelled"].append([row, number, len(ids) - 1])
                elif len(ids) - 1 > self._seq_len:
                    found["long"].append([row, number, len(ids) - 1])
        return found

    def _check_sample(self) -> list[int]:
        """Return the rows that the `EARLIER` encoding skips."""
        logger.warning("%s: %s", self.file.setting, EARLIER_NOTICE)
        if self._plain.eos_id is None:
            raise UserError(NO_EOS)
        lengths = checked_lengths(len(self), lambda row: len(self._encode(row).ids) - 1)
        long = [row for row, length in lengths.items() if length > self._seq_len]
        if len(long) == len(lengths):
            raise self._none_fits(list(lengths.values()))
        if long:
            logger.warning(
                "%s: %d of %d checked conversations exceed training.seq_len = %d; such conversations are skipped",
                self.file.setting, len(long), len(lengths), self._seq_len,
            )  # fmt: skip
        return long

    def _none_fits(self, lengths: list[int]) -> UserError:
        return UserError(
            f"training.seq_len: the conversations in {self.file.path} need {min(lengths)} to {max(lengths)} tokens, "
            f"so none fits in {self._seq_len}; raise training.seq_len"
        )


def _conversation(line: bytes, is_single_turn: bool = False) -> Conversation:
    """Parse a line. Raises ValueError."""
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
    if row.get("system") and not is_single_turn:
        system = [message.get("content") for message in messages if message.get("role") == "system"]
        if not system:
            messages.insert(0, {"role": "system", "content": row["system"]})
        elif row["system"] not in system:
            raise ValueError('has a "system" field and another system message; keep one of them')
    roles = [message.get("role") for message in messages]
    if is_single_turn and roles != ["user", "assistant"]:
        raise ValueError(
            f'has the roles {roles}; training.chat_encoding = "{EARLIER}", which this run has, takes one user and then '
            "one assistant message"
        )
    if unknown := [role for role in roles if role not in _ROLES]:
        raise ValueError(f"has the role {json.dumps(unknown[0])}; use {', '.join(_ROLES)}")
    if roles[-1:] != ["assistant"] or roles[0] == "assistant":
        raise ValueError(f"has the roles {roles}; begin with a prompt, and end with the assistant's answer")
    for message in messages:
        content = message.get("content")
        if not (isinstance(content, str) or (content is None and message.get("tool_calls"))):
            raise ValueError(f"the {message['role']}'s content must be a string")
    if b"\\ud" in line.lower():  # raise for a lone surrogate, as the tokenizer would
        used = [row.get(name) for name in ("tools", "documents", "chat_template_kwargs")]
        json.dumps([messages, used], ensure_ascii=False).encode()
    if is_single_turn:
        return {"messages": messages}
    _require_supported(row, messages)
    return {"messages": list(map(_normalized, messages)), **_variables(row)}


def _require_supported(row: dict[str, Any], messages: Messages) -> None:
    """Raise ValueError for a field that would change what another trainer learns, and that is not applied here."""
    for message in messages:
        is_learned(message)
    if unsupported := [name for name in _UNSUPPORTED if any(each.get(name) for each in (row, *messages))]:
        raise ValueError(
            f'has "{unsupported[0]}", which is not supported; convert it to messages, or remove it'
        )
    for name in LOSS_FIELDS:
        if row.get(name) not in (None, name != "masked"):
            raise ValueError(
                f'has a "{name}" for the whole conversation; set it on each answer, or remove it'
            )
    if row.get("label") is False:
        raise ValueError('has "label": false, which marks an answer to avoid; remove the line')


def _variables(row: dict[str, Any]) -> dict[str, Any]:
    """Return what a row passes to the template besides its messages. Raises ValueError."""
    options = row.get("chat_template_kwargs") or {}
    if not isinstance(options, dict):
        raise ValueError('"chat_template_kwargs" must be an object')
    given = {name: value for name, value in options.items() if value is not None}
    if reserved := [name for name in _RESERVED if given.pop(name, None)]:
        raise ValueError(f'"chat_template_kwargs" may not set "{reserved[0]}"; remove it')
    for name in ("tools", "documents", "enable_thinking"):
        if row.get(name) is not None and given.setdefault(name, row[name]) != row[name]:
            raise ValueError(f'has another "{name}" in "chat_template_kwargs"; keep one of them')
    for name in ("tools", "documents"):
        value = given.get(name, [])
        if not (isinstance(value, list) and all(isinstance(item, dict) for item in value)):
            raise ValueError(f'"{name}" must be a list of objects')
    return given


def _normalized(message: dict[str, Any]) -> dict[str, Any]:
    """Give a template the keys that transformers does: no nulls, and the reasoning under both of its usual names."""
    message = {key: value for key, value in message.items() if value is not None}
    for key in _REASONING:
        if key in message:
            return {"thinking": message[key], **message, "reasoning_content": message[key]}
    return message
