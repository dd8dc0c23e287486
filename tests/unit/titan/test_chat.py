"""Conversations from a JSON Lines file reach the model once per run, with labels on the answers only."""

import json
import os
import re
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from harness.real_run import REPO
from tests.helpers import held_out_run, tiny
from tests.helpers.chats import save_tokenizer
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.reading.chat import ChatFile, Conversations, chat_file, open_conversations
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.utils import tokenizer_class
from torchtitan_diloco.util.versions import TITAN_03

TOKENIZER = tokenizer_class()(tokenizer_path=str(resolve("bundled:bpe2048")))
PAIR = b'{"question": "Who?", "answer": "He."}'
MESSAGES = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "He."}]


def answers(folder: Path, *settings: str, count: int = 12) -> list[int]:
    """Train on numbered conversations, one per step, and return the numbers in the labels."""
    shutil.copy(REPO / "train_configs/chat.toml", folder / "config.toml")
    rows = [json.dumps({"prompt": "How many?", "completion": f"{i} sons"}) for i in range(count)]
    (folder / "chat.jsonl").write_text("\n".join(rows))
    common = (
        f"job.dump_folder={folder} training.dataset_path={folder}/chat.jsonl training.seq_len=32 training.steps=6 "
        "training.local_batch_size=1 model.dim=32 semi_sync.method=none checkpoint.interval=3"
    )
    original = tiny.Trainer.forward_backward_step
    with (
        tiny.single_rank(),
        mock.patch.object(tiny.Trainer, "forward_backward_step", autospec=True, side_effect=original) as step,
    ):
        held_out_run.train(run=str(folder), overrides=[f"--{word}" for word in (*common.split(), *settings)])
    found = []
    for call in step.call_args_list:
        labels = call.kwargs["labels"] if TITAN_03 else call.kwargs["microbatch_groups"][0][0].labels
        *text, last = labels[labels >= 0].tolist()
        assert last == TOKENIZER.eos_id
        found.append(int(re.fullmatch(r"(\d+) sons", TOKENIZER.decode(text))[1]))
    return found


def opened(folder: Path, content: bytes, seq_len: int = 64, tokenizer: Any = TOKENIZER) -> Conversations:
    (folder / "chat.jsonl").write_bytes(content)
    return Conversations(ChatFile(str(folder / "chat.jsonl"), "training.dataset_path"), tokenizer, seq_len)


@pytest.mark.slow
@pytest.mark.parametrize("island", [0, 1])
def test_an_island_gets_the_same_half_on_either_version_and_resumes_in_it(
    island: int, tmp_path: Path
) -> None:
    seen = answers(tmp_path, f"island.id={island}", "training.steps=16", "checkpoint.keep_latest_k=0")
    assert set(seen) == set(np.random.default_rng(42).permutation(12).reshape(2, 6)[island])
    assert answers(tmp_path, f"island.id={island}", "training.steps=16", "checkpoint.load_step=9") == seen[9:]


@pytest.mark.slow
def test_an_appended_conversation_stops_the_job_until_the_data_may_begin_again(tmp_path: Path) -> None:
    one = "semi_sync.num_islands=1"
    again = 'checkpoint.exclude_from_loading=["dataloader"]'
    answers(tmp_path, one, "training.steps=3")
    with pytest.raises(UserError, match=r"restore the size of training\.dataset.*exclude_from_loading"):
        answers(tmp_path, one, count=13)
    assert len(answers(tmp_path, one, again, count=13)) == 3
    with pytest.raises(UserError, match=r"add checkpoint\.load_step = 6"):
        answers(tmp_path, one, again, "training.steps=9", count=14)
    assert len(answers(tmp_path, one, again, "training.steps=9", "checkpoint.load_step=6", count=14)) == 3


@pytest.mark.slow
def test_the_sft_base_trains_and_validates_on_a_local_file(tmp_path: Path) -> None:
    validation = (
        "validation.enable",
        "validation.dataset=chat",
        f"validation.dataset_path={tmp_path}/chat.jsonl",
    )
    assert len(answers(tmp_path, "job.base=llama3.sft_debugmodel", "training.dataset=", *validation)) == 6
    losses = held_out_run.validations(tmp_path / "config")
    assert losses[6] < losses[1]


def test_a_file_saved_on_windows_reads_the_same(tmp_path: Path) -> None:
    content = b"\xef\xbb\xbf" + PAIR + b"\r\n\r\n" + json.dumps({"messages": MESSAGES}).encode()
    assert list(opened(tmp_path, content)) == [MESSAGES] * 2


@pytest.mark.parametrize(
    "line, message",
    [
        (b"[" + PAIR + b"]", "not a JSON object"),
        (PAIR[:-3], "not a JSON object"),
        (PAIR + b",", f"Extra data at column {len(PAIR) + 1}"),
        (PAIR + b"\r" + PAIR, "carriage return alone"),
        (PAIR.decode().encode("utf-16"), "not UTF-8"),
        (b'{"text": "He."}', '"messages"'),
        (b'{"question": "How many?", "answer": 3}', "must be a string"),
        (json.dumps({"messages": MESSAGES[:1]}).encode(), "end with the assistant"),
        (json.dumps({"messages": MESSAGES}).encode().replace(b"user", b"human"), 'the role "human"'),
        (json.dumps({"messages": [MESSAGES[0], MESSAGES[1] | {"weight": 2}]}).encode(), '"weight"'),
        (json.dumps({"messages": [MESSAGES[0] | {"loss": True}, MESSAGES[1]]}).encode(), "a user message"),
        (
            json.dumps({"messages": [MESSAGES[0], MESSAGES[1] | {"loss": 0, "train": 1}]}).encode(),
            "contradict",
        ),
        (json.dumps({"messages": MESSAGES, "loss_mask": [0, 1]}).encode(), "for the whole conversation"),
        (json.dumps({"messages": MESSAGES, "history": [["Hi.", "Hello."]]}).encode(), '"history"'),
        (json.dumps({"messages": MESSAGES, "label": False}).encode(), "an answer to avoid"),
        (json.dumps({"messages": MESSAGES, "chat_template_kwargs": "{}"}).encode(), "must be an object"),
        (json.dumps({"messages": MESSAGES, "chat_template_kwargs": {"messages": 1}}).encode(), "may not set"),
        (
            json.dumps({"system": "A", "messages": [{"role": "system", "content": "B"}, *MESSAGES]}).encode(),
            "another system message",
        ),
        (PAIR.replace(b"He.", rb"\ud800"), "surrogates not allowed"),
    ],
)
def test_a_bad_line_is_named(line: bytes, message: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=f"training.dataset_path: .*line 2: .*{message}"):
        opened(tmp_path, PAIR + b"\n" + line)


def test_long_conversations_are_counted_and_at_least_one_must_fit(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert list(opened(tmp_path, PAIR.replace(b"He.", b"He. " * 64) + b"\n" + PAIR)) == [MESSAGES]
    assert "1 of 2 checked conversations" in caplog.text
    with pytest.raises(UserError, match=r"training\.seq_len: .* none fits"):
        opened(tmp_path, PAIR, seq_len=4)


def test_a_tokenizer_without_a_chat_template_is_refused(tmp_path: Path) -> None:
    folder = shutil.copytree(
        resolve("bundled:bpe2048"), tmp_path / "plain", ignore=shutil.ignore_patterns("*.jinja")
    )
    with pytest.raises(UserError, match=r"add chat_template\.jinja"):
        opened(tmp_path, PAIR, tokenizer=tokenizer_class()(tokenizer_path=str(folder)))


def test_a_pair_may_have_a_system_prompt(tmp_path: Path) -> None:
    (messages,) = opened(tmp_path, PAIR.replace(b"{", b'{"system": "Be brief.", '))
    assert messages == [{"role": "system", "content": "Be brief."}, *MESSAGES]


def test_a_job_keeps_its_rows_when_the_file_is_edited(tmp_path: Path) -> None:
    (file := tmp_path / "chat.jsonl").write_bytes(PAIR)
    flags = [f"--job.dump_folder={tmp_path}", f"--training.dataset_path={file}"]
    config = load_config(REPO / "train_configs/chat.toml", flags).config
    rows = open_conversations(chat_file(config.training), config)
    file.write_bytes(PAIR.replace(b"He.", b"She.") + b"\n" + PAIR)
    assert list(rows) == [MESSAGES]
    with mock.patch.dict(os.environ, RANK="0"):  # the next job
        assert len(open_conversations(chat_file(config.training), config)) == 2
    assert len(list(tmp_path.glob("chat/island-0/chat/*.jsonl"))) == 1


@pytest.mark.slow
def test_a_stored_run_keeps_its_encoding_and_its_template(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with mock.patch.object(ModelRecord, "write", return_value={}):  # as before 0.4.0
        answers(tmp_path, "training.chat_encoding=torchtitan")
    for steps in (9, 12):  # the second job has a record
        caplog.clear()
        answers(tmp_path, f"training.steps={steps}")
        assert 'this run has training.chat_encoding = "torchtitan"' in caplog.text
    with pytest.raises(UserError, match='chat_encoding was "torchtitan" and is "transformers"'):
        answers(tmp_path, "training.steps=15", "training.chat_encoding=transformers")
    other = save_tokenizer(tmp_path / "other", "{{ messages | map(attribute='content') | join }}")
    with pytest.raises(
        UserError, match=r"tokenizer\.chat_template was .* from the copy in .*step-12/tokenizer"
    ):
        answers(tmp_path, "training.steps=15", f"model.hf_assets_path={other}")


@pytest.mark.titan03
def test_the_earlier_encoding_is_that_of_torchtitans_chat_dataset(tmp_path: Path) -> None:
    from datasets import Dataset
    from torchtitan.hf_datasets.text_datasets import ChatDataset

    (file := tmp_path / "chat.jsonl").write_bytes(PAIR + b"\n" + PAIR.replace(b"He.", b""))
    rows = Conversations(ChatFile(str(file), "training.dataset_path", "torchtitan"), TOKENIZER.plain(), 64)
    theirs = ChatDataset(Dataset.from_dict({"row": [0]}), TOKENIZER.plain(), rows.__getitem__)
    for row in (0, 1):
        ours = rows.encode(row)
        assert (ours.ids[:-1].tolist(), ours.labels(-100).tolist()) == theirs._tokenize_sample(row)


@pytest.mark.titan03
def test_the_loader_follows_flags_that_change_its_tokenizer_or_length(tmp_path: Path) -> None:
    from torchtitan_diloco.titan.v03.chat import ChatLoader

    rows = opened(tmp_path, PAIR)
    config = ChatLoader.Config(file=rows.file, opened=rows)
    load = lambda **given: ChatLoader(config, dp_world_size=1, dp_rank=0, local_batch_size=1, **given)
    other = save_tokenizer(tmp_path / "other", "{{ raise_exception('the other template') }}")
    with pytest.raises(UserError, match="the other template"):
        load(tokenizer=tokenizer_class()(tokenizer_path=str(other)), seq_len=64)
    with pytest.raises(UserError, match="none fits in 4"):
        load(tokenizer=TOKENIZER, seq_len=4)
