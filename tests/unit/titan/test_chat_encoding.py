"""Conversations get the ids and the loss mask of transformers' ``apply_chat_template``."""

import json
from pathlib import Path

import pytest

from tests.helpers import chats
from tests.helpers.chats import BOS, EOS, STYLES, as_trained, in_transformers, save_tokenizer, tagged, turns
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer, open_tokenizer
from torchtitan_diloco.data.reading.chat_template import ChatTemplate
from torchtitan_diloco.errors import UserError

PLAIN = (
    "{% for m in messages %}{{ m.role }}:{% if m.role == 'assistant' %}«{{ m.content + eos_token }}»"
    "{% else %}{{ m.content + sep }}{% endif %}{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}"
).replace("sep", "(sep_token or tool_token or '<x>')")


def answers(folder: Path, messages: list) -> list[str]:
    text, spans = ChatTemplate(open_tokenizer(folder)).render({"messages": messages})
    return [text[start:stop] for start, stop in spans]


@pytest.mark.ci
@pytest.mark.parametrize("tags", [False, True])
@pytest.mark.parametrize("style", STYLES)
def test_ids_and_mask_are_those_of_transformers(style: str, tags: bool, tmp_path: Path) -> None:
    folder = chats.save_style(tmp_path / "tokenizer", style, tags)
    assert as_trained(folder, chats.write_chats(tmp_path / "a.jsonl")) == in_transformers(
        folder, STYLES[style][0]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "style", [pytest.param("llama3", marks=pytest.mark.ci), pytest.param("qwen3", marks=pytest.mark.slow)]
)
def test_the_export_has_the_runs_loss_and_stops_at_the_end_of_a_turn(style: str, tmp_path: Path) -> None:
    folder = chats.save_style(tmp_path / "tokenizer", style)
    chats.check_export_loss(tmp_path, folder, STYLES[style][0], 2056)
    stops = json.loads((tmp_path / "hf/generation_config.json").read_text())["eos_token_id"]
    assert stops == {"llama3": [1, 2050], "qwen3": 2052}[style]


@pytest.mark.ci
@pytest.mark.parametrize(
    "settings, files",
    [
        ({"add_bos_token": True, "add_eos_token": True, "add_prefix_space": True}, {}),
        ({"eos_token": {"__type": "AddedToken", "content": EOS}, "sep_token": BOS}, {}),
        ({"additional_special_tokens": ["<x>"]}, {}),
        ({"extra_special_tokens": {"tool_token": "<tool>"}}, {}),
        ({}, {"special_tokens_map.json": json.dumps({"sep_token": {"content": "<sep>"}})}),
        ({}, {"added_tokens.json": '{"<x>": 2048}'}),
        ({"chat_template": [{"name": "default", "template": tagged(PLAIN)}]}, {"chat_template.jinja": None}),
        ({"chat_template": "{{ unused }}"}, {"additional_chat_templates/tool_use.jinja": "{{ unused }}"}),
    ],
)
def test_saved_settings_mean_the_same_as_in_transformers(settings: dict, files: dict, tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    folder = save_tokenizer(tmp_path / "tokenizer", tagged(PLAIN), **settings)
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text) if text else (folder / name).unlink()
    assert as_trained(folder, chats.write_chats(tmp_path / "a.jsonl")) == in_transformers(folder, PLAIN)
    text = f"A <x> <tool><sep> {EOS} b"
    expected = AutoTokenizer.from_pretrained(folder)(text, add_special_tokens=False).input_ids
    assert CorpusTokenizer(folder).encode([text])[0].tolist() == [0, *expected, 1]


@pytest.mark.parametrize("template", [tagged(PLAIN), "{% broken"])
def test_a_corpus_needs_no_usable_template(template: str, tmp_path: Path) -> None:
    assert CorpusTokenizer(save_tokenizer(tmp_path, template)).encode([""])[0].tolist() == [0, 1]


def test_split_special_tokens_applies_to_corpora_and_is_refused_for_conversations(tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path, split_special_tokens=True)
    assert 1 not in CorpusTokenizer(folder).encode([EOS])[0][:-1]
    with pytest.raises(UserError, match="split_special_tokens"):
        answers(folder, turns("Who?", "He."))


def test_a_template_without_an_end_token_gets_eos_after_the_last_answer(tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path)
    assert answers(folder, turns("Who?", "He.", "And?", "She.")) == ["He.", f"She.{EOS}"]
    assert answers(folder, turns("Who?", "")) == [EOS]


def test_a_generation_prompt_may_open_a_block_that_answers_lack(tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path, tagged(PLAIN, False).replace("%}assistant:{%", "%}assistant:<think>{%"))
    assert answers(folder, turns("Who?", "He.", "And?", "She.")) == [f"He.{EOS}", f"She.{EOS}"]


@pytest.mark.parametrize(
    "template, message",
    [
        ("{{ raise_exception('no system role') }}", "fails with TemplateError: no system role"),
        (
            "{% for m in messages %}{{ m.content | upper }}{% endfor %}",
            "rewrites or omits an answer; put {% gen",
        ),
        ("{{ messages | length }}" + tagged(PLAIN, False), "before message 2 differently"),
    ],
)
def test_a_row_that_the_template_cannot_mark_is_named(template: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=f"a.jsonl, line 1: .*{message}"):
        as_trained(save_tokenizer(tmp_path, template), chats.write_chats(tmp_path / "a.jsonl"))


def test_tools_select_their_template_and_reach_it(tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path)
    (folder / "additional_chat_templates").mkdir()
    template = tagged("{{ tools | tojson }}«{{ messages[1].tool_calls[0].name + eos_token }}»")
    (folder / "additional_chat_templates/tool_use.jinja").write_text(template)
    row = {"messages": [*turns("When?"), {"role": "assistant", "tool_calls": [{"name": "now"}]}]}
    (file := tmp_path / "a.jsonl").write_text(json.dumps(row | {"tools": [{"name": "now"}]}))
    ((ids, _),) = as_trained(folder, file)
    assert open_tokenizer(folder).decode(ids, skip_special_tokens=False) == f'[{{"name": "now"}}]now{EOS}'
    file.write_text(json.dumps(row))
    with pytest.raises(UserError, match=r"line 1: .*tool calls; put"):
        as_trained(folder, file)


def test_rows_without_a_token_to_learn_are_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder = save_tokenizer(tmp_path, tagged(f"{BOS}«{{{{ messages[1].content }}}}»"))
    file = chats.write_chats(tmp_path / "a.jsonl", [turns("Who?", "He."), turns("Who?", "")])
    assert len(as_trained(folder, file)) == 1
    assert "a.jsonl, line 2" in caplog.text and "does not learn to end its answers" in caplog.text
    with pytest.raises(UserError, match="has a token to learn"):
        as_trained(folder, chats.write_chats(file, [turns("Who?", "")]))


def test_the_time_in_a_template_does_not_change_within_a_conversation(tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path, "{{ strftime_now('%f') }}" + tagged(PLAIN, False))
    assert answers(folder, turns("Who?", "He.")) == [f"He.{EOS}"]


def encoded_row(folder: Path, row: dict) -> tuple[list[int], list[bool]]:
    (folder / "row.jsonl").write_text(json.dumps(row))
    return as_trained(folder, folder / "row.jsonl")[0]


@pytest.mark.parametrize("tags", [False, True])
@pytest.mark.parametrize("mark", [{"loss": False}, {"loss_mask": 0}, {"weight": 0}, {"masked": True}])
def test_an_answer_that_is_marked_so_is_read_but_not_learned(mark: dict, tags: bool, tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path, tagged(PLAIN) if tags else PLAIN.replace("«", "").replace("»", ""))
    question = {"role": "user", "content": "Who?"}
    wrong, right = ({"role": "assistant", "content": name} for name in ("Moses.", "Noah."))
    ids, mask = encoded_row(folder, {"messages": [question | mark, wrong | mark, question, right]})
    assert ids == encoded_row(folder, {"messages": [question, wrong, question, right]})[0]
    learned = [token for token, is_target in zip(ids, mask, strict=True) if is_target]
    assert open_tokenizer(folder).tokenizer.decode(learned, skip_special_tokens=False) == "Noah." + EOS


def test_an_excluded_answer_needs_a_generation_block_of_its_own(tmp_path: Path) -> None:
    folder = save_tokenizer(tmp_path, tagged(PLAIN.replace(" + eos_token }}»", " }}»«{{ eos_token }}»")))
    messages = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "He.", "loss": False}]
    with pytest.raises(UserError, match=r"line 1: .* 2 generation blocks for 1 answers"):
        encoded_row(folder, {"messages": messages})


@pytest.mark.ci
def test_a_rows_template_arguments_give_the_ids_of_transformers(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    template = "{{ name }} {{ 'thinks' if enable_thinking | default(true) else 'answers' }}" + tagged(PLAIN)
    folder = save_tokenizer(tmp_path, template)
    messages = [{"role": "user", "content": "Who?"}, {"role": "assistant", "content": "He."}]
    options = {"enable_thinking": False, "name": "Noah"}
    expected = AutoTokenizer.from_pretrained(folder).apply_chat_template(messages, **options)["input_ids"]
    for fields in (
        {"chat_template_kwargs": options | {"tools": None}},
        {"chat_template_kwargs": {"name": "Noah"}, "enable_thinking": False},
    ):
        assert encoded_row(folder, {"messages": messages, **fields})[0] == expected
    assert encoded_row(folder, {"messages": messages})[0] != expected
