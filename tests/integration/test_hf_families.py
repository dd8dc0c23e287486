"""Every causal family of the installed transformers trains and exports as the same model, or is refused truthfully."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
import transformers
from tokenizers import Tokenizer
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from tests.helpers import held_out_run, hf_models
from tests.helpers.team_project import train_island
from torchtitan_diloco import assets, cli
from torchtitan_diloco.util.versions import TITAN_04

pytestmark = pytest.mark.skipif(TITAN_04, reason="TorchTitan 0.4 is refused")

ACCEPTED = """
apertus apertus1p5_text arcee bitnet cwm diffllama doge ernie4_5 exaone exaone4 gemma gemma3_text gemma4_unified_text glm
glm4 granite helium hunyuan_v1_dense hyperclovax internlm3 iquestcoder jais2 llama ministral ministral3 mistral nemotron
olmo olmo2 olmo3 persimmon phi phi3 qwen2 qwen3 seed_oss smollm3 stablelm starcoder2 youtu
""".split()  # noqa: SIM905
"""The families that must stay accepted. A later transformers may add others."""
SCRATCH = (
    "--checkpoint.initial_load_path=none",
    "--checkpoint.initial_load_in_hf=false",
    "--training.steps=2",
)
TINY = {
    "vocab_size": 2048,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "sliding_window": hf_models.WINDOW,
    "initializer_range": 0.2,  # large weights make the loss sensitive to the architecture
}
BOS = 0
PROMPTS = ('In 1987, 12 sons (of 345) said:\n\n  "I\'M here."', " café and cafe\u0301!")


def default_fields(family):
    """Return the family's default config.json, with the sizes that some defaults leave open."""
    try:
        fields = json.loads(transformers.AutoConfig.for_model(family).to_json_string())
    except Exception:  # noqa: BLE001  (a few families have no valid default)
        return {"model_type": family}
    gaps = {"head_dim": 128, "num_key_value_heads": fields.get("num_attention_heads")}
    return fields | {name: value for name, value in gaps.items() if fields.get(name, 0) is None}


def write_config(fields):
    Path("model/config.json").write_text(json.dumps(fields))


def load(device="meta"):
    config = transformers.AutoConfig.from_pretrained("model")
    with torch.device(device):
        return transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager")


def tiny_fields(fields):
    """Shrink a config. Its special ids and its context length stay, as when a user edits the file."""
    layers = fields["num_hidden_layers"]
    lists = {
        name: v for name, v in fields.items() if "layer" in name and isinstance(v, list) and len(v) == layers
    }
    sizes = {name: value for name, value in TINY.items() if fields.get(name) is not None}
    if fields["model_type"] == "helium":  # its heads must fill the hidden size
        sizes["head_dim"] = TINY["hidden_size"] // TINY["num_attention_heads"]
    if overrides := fields.get("per_layer_config"):
        sizes["per_layer_config"] = {"1": overrides[max(overrides, key=int)]}
    return fields | sizes | {name: [values[0], values[-1]] for name, values in lists.items()}


def tiny_outputs(fields, hook):
    """Run transformers' own model, narrowed, call ``hook(module, output)`` for its modules, and return the logits."""
    sizes = ("vocab_size", "hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads")
    write_config(fields | {name: TINY[name] for name in sizes} | {"pad_token_id": None})
    torch.manual_seed(0)
    model = load("cpu").eval()
    for module in model.modules():
        module.register_forward_hook(lambda module, _, output: hook(module, output))
    with torch.no_grad():
        return model, model(torch.arange(16)[None], use_cache=False).logits


def changes_logits(fields):
    outputs = {}
    model, logits = tiny_outputs(fields, outputs.__setitem__)
    return not torch.allclose(model.lm_head(outputs[model.model].last_hidden_state), logits)


def loops(fields):
    calls = []
    model, _ = tiny_outputs(fields, lambda module, _: calls.append(module))
    return any(calls.count(layer) > 1 for layer in model.model.layers)


def cannot_be_built():
    try:
        load()
    except Exception:  # noqa: BLE001
        return True
    return False


def has_part(pattern):
    """Return whether the class of a module, or the name of a parameter, has this pattern."""
    model = load()
    names = [*(type(module).__name__ for module in model.modules()), *model.state_dict()]
    return any(re.search(pattern, name) for name in names)


def is_true_cause(said, fields):
    """Check the cause in a refusal against the family's own model, by other means than the product's."""
    if found := re.search(r"needs the modules (.*?);", said):
        return not dict(load().named_modules()).keys() & found[1].split(", ")
    if found := re.search(r"has no place for ([\w.]+)", said):
        return found[1] in load().state_dict()
    checks = {
        "mixture of experts": lambda: has_part("Moe|MoE|Expert|Router"),
        "multimodal": lambda: fields.keys() & {"text_config", "vision_config", "audio_config"},
        "recurrent or convolutional layers": lambda: has_part(
            "Mamba|Mixer|Conv|Recurrent|DeltaNet|Rwkv|LSTM"
        ),
        "itself cannot build it": cannot_be_built,
        "scales or caps its logits": lambda: changes_logits(fields),
        "runs layers in a loop": lambda: loops(fields),
        "no SDPA attention": lambda: not load()._supports_sdpa,
    }
    return any(check() for cause, check in checks.items() if cause in said)


def whole_document():
    """Return the inputs and the last label of one document, as they reached the model."""
    inputs, positions, labels = (each[0].tolist() for each in hf_models.held_out_batch())
    start = positions.index(0, 1)
    stop = positions.index(0, start + 1)
    return inputs[start:stop], labels[stop - 1]


@pytest.mark.sample(10)
@pytest.mark.parametrize("family", MODEL_FOR_CAUSAL_LM_MAPPING_NAMES)
def test_a_family_exports_as_it_trained_or_is_refused_with_its_cause(family, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(assets.resolve("bundled:bpe2048"), "model")
    rows = (json.dumps({"text": f"The king had {i} sons (in {i % 7})."}) for i in range(900))
    Path("text.jsonl").write_text("\n".join(rows))
    Path("run.toml").write_text(
        hf_models.FILE.replace("text.txt", "text.jsonl") + 'semi_sync.method = "none"'
    )
    fields = default_fields(family)
    write_config(fields)
    if code := cli.dispatch(["validate", "run.toml", *SCRATCH]):
        said = capsys.readouterr().err
        assert code == 2 and family not in ACCEPTED, said
        assert is_true_cause(said, fields), said
        return

    write_config(tiny_fields(fields))
    assert cli.dispatch(["validate", "run.toml", *SCRATCH]) == 0
    assert len(train_island(*SCRATCH)["logged"]) == 2
    assert cli.dispatch(["export", "outputs/run", "-o", "export", "--format=hf"]) == 0

    tokenizer = transformers.AutoTokenizer.from_pretrained("export")
    trained = Tokenizer.from_file("model/tokenizer.json")
    for prompt in PROMPTS:
        assert tokenizer(prompt).input_ids == trained.encode(prompt).ids
    document, end = whole_document()
    assert tokenizer(trained.decode(document)).input_ids == document and tokenizer.eos_token_id == end
    model, report = transformers.AutoModelForCausalLM.from_pretrained("export", output_loading_info=True)
    assert not any(report.values())
    for config in (model.config, model.generation_config):
        ids = config.bos_token_id, config.eos_token_id, config.pad_token_id
        assert ids == (BOS, end, None)
    assert json.loads(Path("export/config.json").read_text())["architectures"] == [type(model).__name__]
    assert model.config.max_position_embeddings == 48
    validated = held_out_run.validations(Path("outputs/run"))[2]
    assert hf_models.held_out_loss("export") == pytest.approx(validated, abs=1e-5)
