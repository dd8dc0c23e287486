"""`data prepare` opens a tokenizer without torch, and gives the ids of training's tokenizer."""

import json
import subprocess
import sys

import pytest
from tokenizers import Tokenizer, processors

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.data.preparing.tokenizer import CorpusTokenizer, open_tokenizer
from torchtitan_diloco.errors import UserError

BOS, EOS = (
    Tokenizer.from_file(str(resolve("bundled:bpe2048") / "tokenizer.json")).id_to_token(i) for i in (0, 1)
)
NAMED = {"bos_token": BOS, "eos_token": EOS}
NUMBERED = {
    "2049": {"content": "<b>", "special": False, "lstrip": True},
    "2048": {"content": "<a>", "single_word": True, "normalized": False},
}
FOLDERS = {
    "named": {"tokenizer_config.json": NAMED},
    "one token for both": {"tokenizer_config.json": {"bos_token": EOS, "eos_token": EOS}},
    "no BOS": {"tokenizer_config.json": {"bos_token": None, "eos_token": {"content": EOS, "rstrip": True}}},
    "new tokens": {"tokenizer_config.json": {"eos_token": "<a>", "bos_token": "<b>", "pad_token": "<c>"}},
    "numbered": {"tokenizer_config.json": NAMED | {"added_tokens_decoder": NUMBERED}},
    "split": {
        "tokenizer_config.json": NAMED | {"added_tokens_decoder": NUMBERED, "split_special_tokens": True}
    },
    "older files": {"special_tokens_map.json": NAMED, "added_tokens.json": {"<c>": 2049, "<a>": 2048}},
    "EOS of the model": {"config.json": {"eos_token_id": 1}},
}


@pytest.mark.sample(10)
@pytest.mark.parametrize("template", ["$A", f"{BOS} $A", f"$A {EOS}", f"{BOS} $A {EOS}"])
@pytest.mark.parametrize("name", FOLDERS)
def test_documents_get_the_ids_of_trainings_tokenizer(tmp_path, name, template):
    saved = Tokenizer.from_file(str(resolve("bundled:bpe2048") / "tokenizer.json"))
    saved.post_processor = processors.TemplateProcessing(template, special_tokens=[(BOS, 0), (EOS, 1)])
    saved.enable_padding(length=8)
    saved.enable_truncation(8)
    saved.save(str(tmp_path / "tokenizer.json"))
    for file, contents in FOLDERS[name].items():
        (tmp_path / file).write_text(json.dumps(contents))
    light = CorpusTokenizer(tmp_path)
    trained = open_tokenizer(tmp_path)
    assert light.to_json() == trained.tokenizer.to_str()
    assert (light.bos_id, light.eos_id) == (trained.bos_id, trained.end_id)
    text = f"In the <a> beginning<a>s  <b> was<c> {EOS} the {BOS}word."
    # TorchTitan 0.3 keeps the post-processor's tokens, and 0.5 replaces them. Corpora follow the former.
    expected = [trained.bos_id] * (trained.bos_id is not None and not trained.hf_adds_bos)
    expected += trained.tokenizer.encode(text).ids
    expected += [trained.end_id] * (not trained.hf_adds_eos and expected[-1] != trained.end_id)
    assert light.encode([text])[0].tolist() == expected
    if name == "named":
        assert trained.encode(text, add_bos=True, add_eos=True) == expected


@pytest.mark.parametrize("token", [5, {"text": EOS}])
def test_a_malformed_token_is_refused_as_in_training(tmp_path, token):
    (tmp_path / "tokenizer.json").symlink_to(resolve("bundled:bpe2048") / "tokenizer.json")
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"eos_token": token}))
    for load in (CorpusTokenizer, open_tokenizer):
        with pytest.raises(UserError, match="cannot be loaded"):
            load(tmp_path)


@pytest.mark.real_processes
def test_data_prepare_imports_no_torch(tmp_path, text_file):
    words = f"data prepare --input {text_file} --tokenizer bundled:bpe2048 --seq-len 8 --bos tokenizer --output out"
    program = f"""
import sys
from torchtitan_diloco.cli import dispatch
assert dispatch({words.split()}) == 0
sys.exit(" ".join(sys.modules.keys() & {{"torch", "torchtitan", "pandas"}}) or 0)
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
