"""``generate`` chooses tokens as its options say, whatever the model's own settings are."""

import shutil

import pytest
import torch

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.cli.generate import Generate, generate
from torchtitan_diloco.errors import UserError


@pytest.mark.parametrize("weights", ["model.safetensors", ".metadata"])
def test_an_export_in_another_format_is_refused_with_the_remedy(weights, tmp_path):
    (tmp_path / weights).touch()
    with pytest.raises(UserError, match="give the run's folder, or an export with --format hf"):
        generate(Generate(run=tmp_path, prompt="A"))


@pytest.mark.ci
def test_only_the_stop_tokens_of_the_models_generation_config_apply(tmp_path):
    from transformers import GenerationConfig, LlamaConfig, LlamaForCausalLM

    folder = shutil.copytree(resolve("bundled:bpe2048"), tmp_path / "model")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=2048, **sizes))
    with torch.no_grad():  # after any text, token 300 is a little likelier than the others
        model.model.embed_tokens.weight[:, 0] = 5
        model.lm_head.weight[300:310] = 0
        model.lm_head.weight[300, 0] = 2
        model.lm_head.weight[301:310, 0] = 1.9
    model.save_pretrained(folder)

    def text(temperature, tokens=4, **inherited):
        GenerationConfig(**inherited).save_pretrained(folder)
        return generate(Generate(run=folder, prompt="A", temperature=temperature, max_new_tokens=tokens))

    word = text(0, tokens=1).removeprefix("A")
    inherited = {"do_sample": True, "repetition_penalty": 1.5, "no_repeat_ngram_size": 2, "min_p": 0.99}
    assert word and text(0, **inherited) == "A" + 4 * word
    assert text(1, **inherited) == text(1) != "A" + 4 * word
    assert text(0, eos_token_id=[5, 300]) == "A" + word
