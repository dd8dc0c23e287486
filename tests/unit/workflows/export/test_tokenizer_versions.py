"""An exported tokenizer has the settings that transformers 4 and 5 both read."""

import json
from pathlib import Path

import pytest

from tests.helpers.chats import save_tokenizer
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.workflows.export.hf_assets import write_assets


@pytest.mark.ci
def test_a_list_of_extra_special_tokens_gets_its_older_name(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    source = save_tokenizer(tmp_path / "source", "{{ messages }}", extra_special_tokens=["<|fim|>"])
    (folder := tmp_path / "hf").mkdir()
    write_assets(source, folder, flavor_shape("llama3", "debugmodel"), "float32", True)
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    assert "extra_special_tokens" not in settings and settings["additional_special_tokens"] == ["<|fim|>"]
    assert "<|fim|>" in AutoTokenizer.from_pretrained(folder).all_special_tokens
