"""Chat templates in several styles, conversations for them, and what transformers makes of both."""

import json
import shutil
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, processors

from torchtitan_diloco.assets import resolve

BOS, EOS = "<|begin_of_text|>", "<|end_of_text|>"

# In these templates, « and » stand for the generation tags.
LLAMA3 = """{{- bos_token }}
{%- for m in messages %}
    {{- '<|start_header_id|>' + m.role + '<|end_header_id|>\\n\\n' }}
    {%- if m.role == 'assistant' %}«{{ m.content | trim }}<|eot_id|>»{% else %}{{ m.content | trim }}<|eot_id|>{% endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|start_header_id|>assistant<|end_header_id|>\\n\\n' }}{% endif %}
"""
QWEN3 = """{%- for m in messages %}
    {{- '<|im_start|>' + m.role + '\\n' }}
    {%- if m.role != 'assistant' %}{{ m.content + eos_token }}{% else %}«
        {%- set thought, found, answer = m.content.rpartition('</think>') %}
        {%- set thought = m.reasoning_content | default(thought.replace('<think>', '')) %}
        {%- if loop.last %}{{ '<think>\\n' + thought.strip('\\n') + '\\n</think>\\n\\n' }}{% endif %}
        {{- answer.lstrip('\\n') + eos_token }}»{% endif %}
    {{- '\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}
"""
STYLES = {
    "llama3": (LLAMA3, {"bos_token": BOS, "eos_token": EOS}),
    "qwen3": (QWEN3, {"bos_token": None, "eos_token": "<|im_end|>"}),
}
ADDED = ["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>", "<|im_start|>", "<|im_end|>"]


def turns(*contents: str, system: str = "") -> list[dict[str, str]]:
    roles = ("user", "assistant")
    messages = [{"role": roles[i % 2], "content": content} for i, content in enumerate(contents)]
    return [{"role": "system", "content": system}, *messages] if system else messages


CONVERSATIONS = [
    turns("Who built the ark?", "Noah."),
    turns("Who?", "He.", "How many?", "1234 sons,  12 daughters", "And?", "He.", system="Be brief."),
    turns("Say nothing.", "", "Again.", ""),
    turns(" Spaces? ", "\n Yes, caf\u00e9 \u732b \n", "More?", "  "),
    turns("Think.", "<think>\nA ram.\n</think>\n\nNo.", "Sure?", "<think>\nA dove.\n</think>\n\nYes."),
    turns("End it.", "With <|im_end|> or <|eot_id|> here.", "Thanks.", "Amen."),
    [*turns("Why?"), {"role": "assistant", "content": "Rain.", "thinking": "A flood.", "tool_calls": None}],
]


def tagged(template: str, tags: bool = True) -> str:
    return template.replace("«", "{% generation %}" * tags).replace("»", "{% endgeneration %}" * tags)


def save_tokenizer(folder: Path, template: str | None = None, **settings: Any) -> Path:
    """Copy the bundled tokenizer, with another template and other settings."""
    shutil.copytree(resolve("bundled:bpe2048"), folder, dirs_exist_ok=True)
    if template is not None:
        (folder / "chat_template.jinja").write_text(template)
    file = folder / "tokenizer_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    return folder


def save_style(folder: Path, style: str, tags: bool = False) -> Path:
    """Save a tokenizer of 2053 entries. It pads, truncates and adds BOS, none of which a conversation may get."""
    template, settings = STYLES[style]
    file = str(save_tokenizer(folder, tagged(template, tags), **settings) / "tokenizer.json")
    tokenizer = Tokenizer.from_file(file)
    tokenizer.add_special_tokens(ADDED)
    tokenizer.post_processor = processors.TemplateProcessing(f"{BOS} $A", None, [(BOS, 0)])
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=200, pad_id=1, pad_token=EOS)
    tokenizer.save(file)
    return folder


def write_chats(file: Path, conversations: list[Any] = CONVERSATIONS) -> Path:
    file.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in conversations))
    return file


def in_transformers(folder: Path, template: str, conversations: list[Any] = CONVERSATIONS) -> list[Any]:
    """Return each conversation's ids under the folder's template, and its mask under the tagged ``template``."""
    from transformers import AutoTokenizer

    tokenizer, found = AutoTokenizer.from_pretrained(folder), []
    for messages in conversations:
        ids = tokenizer.apply_chat_template(messages)["input_ids"]
        marked = tokenizer.apply_chat_template(
            messages, chat_template=tagged(template), return_assistant_tokens_mask=True
        )
        assert marked["input_ids"] == ids
        found.append((ids, list(map(bool, marked["assistant_masks"]))))
    return found


def as_trained(folder: Path, file: Path) -> list[Any]:
    """Return the ids and the mask that training gives each conversation in a file."""
    from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
    from torchtitan_diloco.data.reading.chat import ChatFile, Conversations

    rows = Conversations(ChatFile(str(file), "training.dataset_path"), open_tokenizer(folder), 256)
    return [tuple(part.tolist() for part in rows.encode(row)) for row in range(len(rows))]


def check_export_loss(folder: Path, tokenizer: Path, template: str, vocab_size: int) -> None:
    """Train on ``CONVERSATIONS``, and require that transformers gives the export the run's validation loss."""
    import pytest
    import torch
    from transformers import AutoModelForCausalLM

    from tests.helpers import held_out_run, tiny

    run, file = folder / "run", write_chats(folder / "chats.jsonl")
    run.mkdir()
    (run / "config.toml").write_text(f"""
job = {{dump_folder = "{folder}", name = "run"}}
model = {{name = "llama3", n_layers = 1, dim = 32, n_heads = 2, vocab_size = {vocab_size}, hf_assets_path = "{tokenizer}"}}
training = {{dataset = "chat", dataset_path = "{file}", local_batch_size = 1, seq_len = 128, steps = 12}}
validation = {{enable = true, dataset = "chat", dataset_path = "{file}", freq = 12}}
optimizer.lr = 1e-2
lr_scheduler.warmup_steps = 1
activation_checkpoint.mode = "none"
checkpoint.enable = true
semi_sync.method = "none"
""")
    with tiny.single_rank():
        held_out_run.train(run=str(run), overrides=["--training.mixed_precision_param=float32"])
    assert held_out_run.export(run=str(run), to=str(folder / "hf"), form="hf") == 0
    model, losses = AutoModelForCausalLM.from_pretrained(folder / "hf", dtype=torch.float32), []
    for ids, mask in (map(torch.tensor, pair) for pair in in_transformers(folder / "hf", template)):
        logits = model(ids[None]).logits[0, :-1].detach()
        losses.append(torch.nn.functional.cross_entropy(logits, ids[1:], reduction="none")[mask[1:]])
    first, last = held_out_run.validations(run).values()
    print(f"loss of the answers: {last:.6f} in the run, {torch.cat(losses).mean():.6f} in transformers")
    assert last == pytest.approx(float(torch.cat(losses).mean()), abs=1e-4) and last < first - 0.5
