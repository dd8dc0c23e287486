"""Architectures of transformers train as that package computes them, or are refused before the queue."""

import json
import shutil
from pathlib import Path

import pytest
import torch
import transformers

from tests.helpers import held_out_run, hf_models, islands, tiny
from tests.helpers.hf_models import FAMILIES, WINDOW, write_run
from tests.helpers.team_project import exported, island_config, train_island
from torchtitan_diloco import assets, cli
from torchtitan_diloco.config import hf_config
from torchtitan_diloco.config.load import load_config, to_toml
from torchtitan_diloco.config.validation import titan
from torchtitan_diloco.data.preparing.tokenizer import open_tokenizer
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.tensors import model_tensors
from torchtitan_diloco.store.migrations.settings import defaults_of
from torchtitan_diloco.util.versions import INSTALL_TRANSFORMERS, TITAN_03, TITAN_04
from torchtitan_diloco.workflows.export.model import BlankModel
from torchtitan_diloco.workflows.plan.model_size import parameter_count

pytestmark = [pytest.mark.ci, pytest.mark.skipif(TITAN_04, reason="TorchTitan 0.4 is refused")]
RUN = Path("outputs/run")
YARN = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 4.0, "original_max_position_embeddings": 16}
EXPERTS = {"moe_num_experts": 4, "moe_k": 2, "moe_intermediate_size": 16}
SCRATCH = ("--checkpoint.initial_load_path=none", "--checkpoint.initial_load_in_hf=false")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def edit_config(**changes):
    file = Path("model/config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def refusal(capsys, *flags):
    capsys.readouterr()
    assert cli.dispatch(["validate", "run.toml", *flags]) == 2
    return capsys.readouterr().err


@pytest.mark.sample(1)
@pytest.mark.parametrize("family", FAMILIES)
def test_the_first_loss_and_the_gradients_are_those_of_transformers(family):
    require_same_step(write_run(family))


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "family, fields",
    [
        ("apertus", {}),  # its activation's constructor sets parameters and buffers
        ("exaone", {"tie_word_embeddings": True}),  # transformers saves it under other names
        ("doge", {}),  # a dense model with the field num_experts
        ("llama", {"attention_bias": True, "mlp_bias": True}),
        ("llama", {"hidden_act": "gelu"}),
        ("qwen3", {"head_dim": 16, "rope_parameters": YARN}),
    ],
)
def test_weights_that_transformers_loads_train_as_they_do_there(family, fields):
    reference = write_run(family, **fields)
    assert cli.dispatch(["validate", "run.toml"]) == 0
    require_same_step(reference)
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    assert exported("export").keys() == exported("model").keys()


def test_weights_under_the_names_of_the_modules_load_too():
    reference = write_run("exaone")
    reference.save_pretrained("model", save_original_format=False)
    assert cli.dispatch(["validate", "run.toml"]) == 0
    require_same_step(reference)


def test_a_mistral_with_layer_types_has_the_windows_that_transformers_loads():
    write_run("mistral")
    edit_config(**hf_models.MIXED)
    require_same_step(transformers.AutoModelForCausalLM.from_pretrained("model", attn_implementation="eager"))


def test_a_mistral_with_layer_types_that_began_with_0_9_exports_the_windows_of_its_training():
    write_run("mistral")
    edit_config(**hf_models.MIXED)
    train_island("--model.hf_behavior=0.9")
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    assert hf_models.held_out_loss("export") == pytest.approx(held_out_run.validations(RUN)[4], abs=1e-5)


@pytest.mark.parametrize(
    "family, sizes",
    [
        ("helium", {"head_dim": 32}),  # its heads must fill the hidden size
        ("helium", {"head_dim": 32, "rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}),
        ("qwen2", {"hidden_size": 48, "num_attention_heads": 3, "num_key_value_heads": 2}),
    ],
)
def test_sizes_that_do_not_fit_each_other_are_refused(family, sizes, capsys):
    reference = write_run(family, **sizes)
    with pytest.raises(RuntimeError):
        reference(torch.zeros(1, 4, dtype=torch.long))
    assert "correct the sizes in its config.json" in refusal(capsys)


def test_a_qwen3_in_the_backend_keeps_the_defaults_of_its_family():
    write_run("qwen3", attention_bias=True)
    fields = json.loads(Path("model/config.json").read_text())
    del fields["tie_word_embeddings"], fields["head_dim"]
    Path("model/config.json").write_text(json.dumps(fields))
    assert cli.dispatch(["validate", "run.toml"]) == 0


def test_a_model_from_scratch_has_the_values_that_its_constructors_set():
    write_run("apertus")
    train_island(*SCRATCH, "--optimizer.lr=1e-9")
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    config = transformers.AutoConfig.from_pretrained("model")
    new = transformers.AutoModelForCausalLM.from_config(config).state_dict()
    expected = {name: tensor for name, tensor in new.items() if "act_fn" in name}
    assert len(expected) == 8
    torch.testing.assert_close({name: exported("export")[name] for name in expected}, expected)


@pytest.mark.sample(1)
@pytest.mark.parametrize("behavior, is_frozen", [("1.0", False), ("0.9", True)])
def test_the_embedding_of_the_padding_id_trains_unless_the_run_began_before(behavior, is_frozen):
    comma = open_tokenizer(assets.resolve("bundled:bpe2048")).token_to_id(",")
    before = write_run("olmo2", pad_token_id=comma).get_input_embeddings().weight[comma]
    train_island(f"--model.hf_behavior={behavior}", "--optimizer.weight_decay=0")
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    assert exported("export")["model.embed_tokens.weight"][comma].equal(before) == is_frozen


@pytest.mark.slow
def test_a_mixture_of_experts_that_began_with_0_9_resumes_and_exports():
    write_run("ernie4_5_moe", **EXPERTS)
    train_island(*SCRATCH, "--model.hf_behavior=0.9", "--training.steps=2")
    assert len(train_island(*SCRATCH, "--model.hf_behavior=0.9")["logged"]) == 2
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    assert defaults_of({"job": {"edition": 2}}, {})["model.hf_behavior"] == "0.9"


def require_same_step(reference, *flags):
    reference.get_input_embeddings().padding_idx = None
    seen = {}
    with tiny.single_rank(), islands.signals_kept():
        trainer = island_config("--training.steps=1", *flags).build()
        step = trainer.forward_backward_step
        adapter = trainer.checkpointer.sd_adapter

        def recording(**batch):
            loss = step(**batch)
            tensors = model_tensors(trainer.model_parts)
            gradients = {name: p.grad.full_tensor().clone() for name, p in tensors if p.requires_grad}
            seen.update(batch, loss=float(loss.detach()), gradients=adapter.to_hf(gradients))
            return loss

        trainer.forward_backward_step = recording
        trainer.train()
        trainer.close()
    if TITAN_03:
        batch = seen["input_dict"] | {"labels": seen["labels"]}
    else:
        ((microbatch,),) = seen["microbatch_groups"]
        batch = {
            name: microbatch.as_input_dict()[name].view(2, -1) for name in ("input", "positions", "labels")
        }
    inputs, positions, labels = batch["input"], batch["positions"], batch["labels"]
    assert (positions == 0).sum() > len(positions) and positions.max() > WINDOW
    loss = hf_models.summed_loss(reference, inputs, positions, labels) / labels.numel()
    loss.backward()
    assert seen["loss"] == pytest.approx(loss.item(), abs=1e-5)
    expected = {adapter.saved_name(name): parameter.grad for name, parameter in reference.named_parameters()}
    torch.testing.assert_close(seen["gradients"], expected, atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_a_run_from_scratch_resumes_and_transformers_loads_its_export(family, capsys):
    write_run(
        family,
        'semi_sync = {sync_every = 2, fragments = 2, fragment_by = "layer"}\ntransport.kind = "memory"',
    )
    flags = (*SCRATCH, "--semi_sync.outer.adaptive=false")
    train_island(*flags, "--training.steps=2")
    assert len(train_island(*flags)["logged"]) == 2
    original = json.loads(Path("model/config.json").read_text())
    Path("model/config.json").write_text(json.dumps(original | {"rms_norm_eps": 0.5}))
    cli.dispatch(["validate", "run.toml", *flags])
    assert "holds another model: model.rms_norm_eps" in "".join(capsys.readouterr())
    Path("model/config.json").write_text(json.dumps(original))
    cli.dispatch(["validate", "run.toml", *flags])
    assert "holds another model" not in "".join(capsys.readouterr())
    shutil.copytree("model", "moved")
    Path("model/config.json").unlink()  # the checkpoint has all that an export needs
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    assert cli.dispatch(["generate", str(RUN), "--prompt=And the", "--max-new-tokens=3"]) == 0
    validated = held_out_run.validations(RUN)[4]
    assert held_out_run.evaluate(RUN)["loss"] == pytest.approx(validated, abs=1e-5)
    shutil.copy("moved/config.json", "model")
    assert hf_models.held_out_loss("export") == pytest.approx(validated, abs=1e-5)
    assert exported("export").keys() == exported("moved").keys()
    written = json.loads(Path("export/config.json").read_text())
    changed = {name for name in original if written[name] != original[name]}
    assert changed <= {"bos_token_id", "eos_token_id", "pad_token_id", "max_position_embeddings"}


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "flags",
    [
        ("--activation_checkpoint.mode=full",),
        ("--activation_checkpoint.mode=none",),
        pytest.param(("--compile.enable=true", "--compile.backend=aot_eager"), marks=pytest.mark.titan03),
    ],
)
def test_recomputation_and_compilation_change_no_loss(flags):
    write_run("gemma3_text")
    losses = [[loss for loss, _ in train_island(*each)["logged"]] for each in (("--job.name=plain",), flags)]
    assert losses[1] == pytest.approx(losses[0], abs=1e-4)


@pytest.mark.titan03
def test_compiled_layers_need_no_graph_for_the_data_and_may_have_more_than_eight():
    """Five kinds of layers need ten graphs, with and without gradients."""
    from torchtitan_diloco.titan.hf import backend

    fields = write_run("olmo2", num_hidden_layers=5).config.to_dict()
    model = backend.model_config(fields).build()
    compiled = []
    for number, layer in enumerate(model.layers):
        layer.mlp.act_fn = getattr(torch.nn, ("SiLU", "GELU", "ReLU", "Tanh", "ELU")[number])()
        layer.compile(backend=lambda graph, _: compiled.append(graph) or graph, fullgraph=True)
    tokens = torch.zeros(1, 16, dtype=torch.long)
    torch.compiler.reset()
    with torch._dynamo.config.patch(recompile_limit=8):
        backend.allow_graphs(len(model.layers))
        for length in (8, 16):  # with and without a boundary
            for has_gradients in (True, False):
                with torch.set_grad_enabled(has_gradients):
                    model(tokens, positions=torch.arange(16)[None] % length)
    assert len(compiled) == 10


def test_first_layers_frozen_modules_groups_and_muon_use_the_usual_names():
    reference = write_run(
        "gemma3_text",
        'semi_sync.method = "none"\n[[optimizer.param_groups]]\npattern = "tok_embeddings|norm"\nweight_decay = 0',
    )
    train_island("--model.n_layers=1", '--model.freeze=["layers.0.mlp"]', "--optimizer.name=Muon")
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    trained = transformers.AutoModelForCausalLM.from_pretrained("export")
    assert trained.config.layer_types == ["sliding_attention"]
    moved = {
        name for name, value in trained.named_parameters() if not value.equal(reference.get_parameter(name))
    }
    assert moved == {name for name, _ in trained.named_parameters() if ".mlp." not in name}


def test_a_checkpoint_refuses_another_window():
    write_run("mistral")
    train_island()
    edit_config(sliding_window=16)
    with pytest.raises(UserError, match=r"model\.sliding_window was 8"):
        train_island("--training.steps=8")


@pytest.mark.sample(1)
@pytest.mark.parametrize("family", ["phi3", "starcoder2", "olmo3"])
def test_another_family_is_accepted_if_its_logits_agree(family):
    write_run(family)
    assert cli.dispatch(["validate", "run.toml"]) == 0
    train_island()
    assert cli.dispatch(["export", str(RUN), "-o", "export"]) == 0
    assert hf_models.held_out_loss("export") == pytest.approx(held_out_run.validations(RUN)[4], abs=1e-5)


@pytest.mark.parametrize(
    "family, fields, reason",
    [
        ("gemma2", {"head_dim": 16, "final_logit_softcapping": 5.0}, "it scales or caps its logits"),
        ("granite", {"logits_scaling": 8.0}, "it scales or caps its logits"),
        ("gpt_neox", {}, "it is not laid out like Llama"),
        ("gpt2", {}, "it is not laid out like Llama"),
        ("ernie4_5_moe", EXPERTS, "it is a mixture of experts"),
        ("aria_text", {}, "it is a mixture of experts"),
        ("mixtral", {}, "it is a mixture of experts"),
        ("mamba", {}, "it has recurrent or convolutional layers"),
        ("mistral", {"is_causal": False}, "its attention is not causal"),
    ],
)
def test_a_family_that_the_backend_computes_differently_is_refused(family, fields, reason, capsys):
    write_run(family, **fields)
    assert f'"{family}" cannot be trained here, because {reason}' in refusal(capsys)
    assert cli.dispatch(["init", "--text=text.txt", "--model=model", "-o", "new.toml"]) == 2


@pytest.mark.sample(2)
@pytest.mark.parametrize("family", FAMILIES)
def test_the_full_size_config_is_accepted_and_counted(family):
    transformers.AutoConfig.for_model(family).save_pretrained("model")
    Path("run.toml").write_text('model.hf_config = "model"')
    config = load_config("run.toml").config
    assert parameter_count(config) == pytest.approx(
        sum(spec.numel for spec in BlankModel(config).specs), rel=1e-3
    )


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"auto_map": {"AutoConfig": "code.Config"}}, "auto_map names code in the model's folder"),
        ({"text_config": {"hidden_size": 8}}, "multimodal"),
        ({"hidden_size": "32"}, "no positive integer hidden_size"),
        ({"hidden_act": "unheard_of"}, "transformers itself cannot build it"),
        ({"model_type": "unheard_of"}, "has no causal language model of that type"),
        ({"attention_bias": True, "model_type": "smollm3"}, "_proj.bias"),
    ],
)
def test_an_unusable_config_is_refused_and_no_code_of_its_folder_runs(changes, message, capsys):
    write_run("mistral")
    Path("model/code.py").write_text("open('ran', 'w')")
    edit_config(**changes)
    assert message in refusal(capsys) and not Path("ran").exists()


def test_a_config_cannot_name_a_kernel_to_download():
    document = hf_models.SIZES | {
        "model_type": "mistral",
        "_attn_implementation": "a/b",
        "attn_implementation": "a/b",
    }
    assert "a/b" not in hf_config.transformers_settings(document)["model.hf_fields"]


@pytest.mark.parametrize(
    "flag",
    [
        "parallelism.tensor_parallel_degree=2",
        "parallelism.pipeline_parallel_degree=2",
        "model.dim=64",
        "model.flavor=8B",
    ],
)
def test_a_setting_that_such_a_model_lacks_is_refused_by_name(flag, capsys):
    write_run("olmo2")
    assert f'{flag.partition("=")[0]}: is not supported for "olmo2"' in refusal(capsys, f"--{flag}")


def test_a_missing_package_gets_its_install_command(monkeypatch, capsys):
    write_run("olmo2")
    monkeypatch.setattr("torchtitan_diloco.titan.hf.find_spec", lambda name: None)
    assert INSTALL_TRANSFORMERS in refusal(capsys)


def test_torchtitan_0_4_is_refused_with_the_versions_that_work(monkeypatch):
    write_run("olmo2")
    monkeypatch.setattr(titan, "TITAN_04", True)
    (message,) = titan.removed_models(load_config("run.toml").config)
    assert "torchtitan==0.5" in message and "torchtitan==0.3" in message


def test_a_saved_configuration_does_not_need_the_models_folder():
    write_run("smollm3")
    config = load_config("run.toml").config
    shutil.rmtree("model")
    Path("run.toml").write_text(to_toml(config))
    assert load_config("run.toml").config == config


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "where", [("--text=text.txt",), ("--sites", "snellius", "leonardo", "--wan=1Gbit,25ms")]
)
def test_init_writes_a_file_that_validates_and_can_be_planned(where, capsys):
    write_run("qwen2")
    assert cli.dispatch(["init", *where, "--model=./model", "-o", "new.toml"]) == 0
    assert load_config("new.toml").config.model.flavor == "qwen2"
    assert cli.dispatch(["validate", "new.toml"]) == 0
    assert cli.dispatch(["plan", "new.toml", "--wan=1Gbit,25ms"]) == 0


@pytest.mark.titan03
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore")  # of the compiler
@pytest.mark.parametrize("family", ["gemma3_text", "mistral"])
def test_flex_attention_which_accelerators_use_has_the_same_logits(family, monkeypatch):
    from torchtitan_diloco.titan.hf import backend

    reference = write_run(family).eval()
    monkeypatch.setattr(backend, "accelerator_present", lambda: True)
    config = backend.model_spec(reference.config.to_dict()).model
    assert config.attention == "flex_attention"
    model = config.build().eval()
    model.load_state_dict(backend.Adapter(config, None).from_hf(reference.state_dict()))
    documents = [torch.randint(2048, (1, length)) for length in (40, 24)]
    positions = torch.cat([torch.arange(40), torch.arange(24)])[None]
    with torch.no_grad():
        expected = torch.cat([reference(document).logits for document in documents], 1)
        torch.testing.assert_close(
            model(torch.cat(documents, 1), positions=positions), expected, atol=1e-4, rtol=0
        )
