"""A resume, a branch, ``eval`` and ``export`` use the model that was trained, or refuse by name."""

import json
import shutil
from dataclasses import fields
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import held_out_run, islands, tiny
from tests.helpers.chats import BOS, save_tokenizer
from tests.helpers.held_out_run import evaluate, validations, write_run
from tests.helpers.timeouts import HANG_S
from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.schema.catalog import flavor_shape
from torchtitan_diloco.config.schema.run import ModelConfig
from torchtitan_diloco.data.reading.branches import longest_sequence
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import LONGEST_SEQUENCE, ModelRecord

pytestmark = [pytest.mark.filterwarnings("ignore:torch.distributed is disabled"), pytest.mark.slow]

CHECKPOINT, MILESTONE = "island-0/checkpoint/step-4", "island-0/checkpoint/milestones/step-4"
SHAPE = "--model.dim=32", "--model.n_heads=2", "--model.rope_theta=1000"
"""Flags of the first job, which its TOML file lacks."""


def train(run: Path, *overrides: str) -> None:
    with tiny.single_rank(), islands.signals_kept():
        held_out_run.train(run=str(run), overrides=list(overrides))


def swap_tokens(folder: Path) -> Path:
    content = json.loads((folder / "tokenizer.json").read_text())
    vocabulary = content["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    (folder / "tokenizer.json").write_text(json.dumps(content))
    return folder


@pytest.fixture(scope="module")
def trunk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished run whose tokenizer has been replaced since."""
    run = write_run(tmp_path_factory.mktemp("trunk") / "run")
    file, tokenizer = run / "config.toml", save_tokenizer(run / "tokenizer")
    file.write_text(file.read_text().replace("bundled:bpe2048", str(tokenizer)))
    train(run, *SHAPE, "--milestones.interval=4")
    swap_tokens(save_tokenizer(tokenizer, "{{ other }}", eos_token=BOS))
    return run


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[str], float]:
    """A run on TorchTitan's loader at step 4, where no corpus notices a tokenizer; its flags; and its loss at step 5."""
    folder = tmp_path_factory.mktemp("stopped")
    run = write_run(folder / "run", semi_sync='method = "none"')
    flags = [flag.replace("validation", "training") for flag in held_out_run.text_dataset(folder)]
    flags += [
        *SHAPE,
        "--data.sources=[]",
        "--data.held_out=0",
        "--validation.enable=false",
        "--training.steps=5",
    ]
    train(run, *flags)
    shutil.rmtree(run / "island-0/checkpoint/step-5")
    return run, flags, events(run / "island-0", "inner")[-1]["loss"]


def other_hf_config(folder: Path) -> str:
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 768}
    content = {"model_type": "llama", "vocab_size": 2048, "max_position_embeddings": 64, **sizes}
    (folder / "config.json").write_text(json.dumps(content))
    return str(folder)


CHANGES = [
    ("name", "qwen3", "model.name"),
    ("flavor", "1B", "model.ffn_dim"),
    ("flavor", "debugmodel_flex_attn", ""),
    ("hf_assets_path", lambda folder: swap_tokens(save_tokenizer(folder)), "tokenizer.vocabulary"),
    ("hf_assets_path", lambda folder: save_tokenizer(folder, eos_token=BOS), "tokenizer.eos_token"),
    ("hf_assets_path", lambda folder: save_tokenizer(folder, bos_token=None), "tokenizer.bos_token"),
    (
        "hf_assets_path",
        lambda f: save_tokenizer(f, additional_special_tokens=["land"]),
        "tokenizer.added_tokens",
    ),
    ("hf_assets_path", lambda folder: save_tokenizer(folder, "{{ unused }}"), ""),
    ("vocab_size", 2056, "model.vocab_size"),
    ("n_layers", 2, "model.n_layers"),
    ("hf_config", other_hf_config, "model.norm_eps"),
    ("dim", 64, "model.dim"),
    ("n_heads", 4, "model.n_heads"),
    ("n_kv_heads", 1, "model.n_kv_heads"),
    ("head_dim", 8, "model.head_dim"),
    ("ffn_dim", 64, "model.ffn_dim"),
    ("rope_theta", 0, "model.rope_theta was 1000.0 and is 500000.0"),
    ("rope_scaling", 1, "model.rope_scaling"),
    ("norm_eps", 0.1, "model.norm_eps"),
    ("max_seq_len", 64, ""),
    ("tie_embeddings", "true", "model.tie_embeddings"),
]
"""A key of [model], another value, and the name in the refusal; "" if the outputs must stay the same."""


def test_every_model_setting_has_a_case() -> None:
    # The converters choose kernels for the same weights, and need GPUs. The other two have tests below.
    tested = {key for key, *_ in CHANGES} | {"converters", "freeze", "expert_bias"}
    # These need other models, so test_hf_models.py and engine/test_own_code.py change them.
    tested |= {"hf_fields", "hf_behavior", "flavor_version"}
    tested.add("hf_assets_repo")  # it only tells `data prepare` where to get the assets
    assert tested == {field.name for field in fields(ModelConfig)}


@pytest.mark.parametrize("key, value, refusal", CHANGES)
def test_a_changed_setting_is_refused_or_has_no_effect(key, value, refusal, stopped, tmp_path):
    first, flags, loss = stopped
    run = shutil.copytree(first, tmp_path / "run")
    changed = f"--model.{key}={value(tmp_path) if callable(value) else value}"
    small = ["--model.vocab_size=2048", "--model.n_kv_heads=2"] * (key in ("name", "flavor"))
    arguments = *flags, f"--job.dump_folder={tmp_path}", *small, changed
    if refusal:
        with pytest.raises(UserError, match=f"step-4 holds another model: .*{refusal}"):
            train(run, *arguments)
    else:
        train(run, *arguments)
        assert [event["loss"] for event in events(run / "island-0", "inner")[-2:]] == [loss, loss]


def test_freezing_a_module_does_not_change_the_outputs(stopped, tmp_path):
    first, flags, loss = stopped
    run = shutil.copytree(first, tmp_path / "run")
    train(run, *flags, f"--job.dump_folder={tmp_path}", "--model.freeze=tok_embeddings")
    assert [event["loss"] for event in events(run / "island-0", "inner")[-2:]] == [loss, loss]


def test_a_users_model_is_compared_by_what_its_code_builds(tmp_path: Path) -> None:
    from torchtitan.models.common.moe import MoE

    from torchtitan_diloco.outer.spec import identity_differences
    from torchtitan_diloco.titan.model.identity import architecture
    from torchtitan_diloco.titan.model.spec import model_spec

    before = architecture(spec := model_spec(ModelConfig(name="deepseek_v3")))
    assert identity_differences(
        before, architecture(model_spec(ModelConfig(name="deepseek_v3", expert_bias=False)))
    ) == ["model.expert_bias"]
    spec.model.norm.eps = 0.1
    next(spec.traverse(MoE.Config))[1].router.route_scale = 2.0
    assert identity_differences(before, architecture(spec)) == ["model.eps", "model.route_scale"]


@pytest.mark.parametrize("place", ["run", "without its file", "a copied milestone"])
def test_export_and_eval_use_the_trained_model(place, trunk, tmp_path, capsys):
    run, step = trunk, 4 if place == "a copied milestone" else 7
    if place == "without its file":
        run = shutil.copytree(trunk, tmp_path / "run", ignore=shutil.ignore_patterns("config.toml"))
    elif place == "a copied milestone":
        run = shutil.copytree(trunk / MILESTONE, tmp_path / "kept")
    assert held_out_run.export(run=str(run), to=str(tmp_path / "hf"), form="hf") == 0
    assert ("model.rope_theta was 1000.0" in capsys.readouterr().out) == (place == "run")
    original = save_tokenizer(tmp_path / "original")
    assert json.loads((tmp_path / "hf/config.json").read_text())["rope_theta"] == 1000
    for name in ("chat_template.jinja", "tokenizer.json"):
        assert (tmp_path / "hf" / name).read_bytes() == (original / name).read_bytes()
    assert evaluate(run)["loss"] == pytest.approx(validations(trunk)[step], rel=1e-5)


def declared_length(run: Path, to: Path) -> int:
    assert held_out_run.export(run=str(run), to=str(to), form="hf") == 0
    return json.loads((to / "config.json").read_text())["max_position_embeddings"]


def test_an_export_declares_the_trained_context_unless_the_weights_came_from_elsewhere(trunk, tmp_path):
    config = load_config(trunk / "config.toml").config
    trained = config.training.seq_len
    flavors = flavor_shape(config.model.name, config.model.flavor).max_seq_len
    assert declared_length(trunk, tmp_path / "hf") == trained < flavors
    tokenizer = f"--model.hf_assets_path={save_tokenizer(tmp_path / 'tokenizer')}"
    for name, flags, expected in (
        ("branch", [f"--checkpoint.initial_load_path={trunk / MILESTONE}"], trained),
        (
            "warm",
            [f"--checkpoint.initial_load_path={tmp_path / 'hf'}", "--checkpoint.initial_load_in_hf"],
            flavors,
        ),
        ("chosen", ["--model.max_seq_len=512"], 512),
    ):
        run = write_run(tmp_path / name)
        train(run, *SHAPE, tokenizer, *flags)
        assert declared_length(run, tmp_path / f"{name}-hf") == expected


@pytest.mark.quick
@pytest.mark.parametrize(
    "origin, expected",
    [({LONGEST_SEQUENCE: 4096}, 4096), ({LONGEST_SEQUENCE: 16}, 64), ({}, None), (None, None)],
)
def test_the_longest_sequence_follows_the_weights_that_another_island_loads(origin, expected, tmp_path):
    if origin is not None:
        ModelRecord({}, origin).write(tmp_path)
    file = tmp_path / "run.toml"
    file.write_text(
        f"job.dump_folder = '{tmp_path}'\nmodel.name = 'llama3'\ntraining.seq_len = 64\ncheckpoint.enable = true\n"
        f"islands = [{{ id = 0 }}, {{ id = 1, checkpoint.initial_load_path = '{tmp_path}' }}]"
    )
    assert longest_sequence(for_island(load_config(file).config, 0)) == expected


def test_export_finds_another_checkpoint_folder_without_a_file(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run")
    train(run, *SHAPE, "--checkpoint.folder=saved/here")
    (run / "config.toml").unlink()
    assert (
        held_out_run.export(run=str(run.rename(tmp_path / "moved")), to=str(tmp_path / "hf"), form="hf") == 0
    )


@pytest.mark.parametrize("name", [StepPaths.model_record, "tokenizer/tokenizer.json"])
def test_a_damaged_record_is_not_exported(name, trunk, tmp_path, capsys):
    milestone = shutil.copytree(trunk / MILESTONE, tmp_path / "kept")
    (milestone / name).write_text((milestone / name).read_text().replace("1000", "2000"))
    assert held_out_run.export(run=str(milestone), to=str(tmp_path / "hf"), form="hf") == 2
    assert "is damaged" in capsys.readouterr().err and not (tmp_path / "hf").exists()


def validate(run: Path, capsys, *flags: str) -> tuple[int, str]:
    capsys.readouterr()
    code = cli.dispatch(["validate", str(run / "config.toml"), *flags])
    return code, " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize(
    "start, more, jumps",
    [
        ("step-7", [], True),
        ("milestones/step-7", [], True),
        ("step-4", ["--training.steps=10"], False),
        ("step-7", ["--checkpoint.initial_load_model_only=true", "--lr_scheduler.warmup_steps=10"], False),
    ],
)
def test_validate_notes_a_jump_of_the_learning_rate(start, more, jumps, trunk, tmp_path, capsys):
    origin = trunk / "island-0/checkpoint" / start
    flags = [*SHAPE, f"--checkpoint.initial_load_path={origin}", f"--model.hf_assets_path={origin}/tokenizer"]
    flags += ["--checkpoint.initial_load_model_only=false", "--training.steps=100", *more]
    code, said = validate(write_run(tmp_path / "run"), capsys, *flags)
    assert code == 0 and ("the learning rate jumps" in said) == jumps, said


@pytest.mark.parametrize("command", [["preflight"], ["slurm", "submit", "--dry-run", "--site", "leonardo"]])
def test_a_branch_with_another_model_is_refused_before_the_queue(
    command, trunk, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("torchtitan_diloco.cli.preflight.SETTINGS_S", HANG_S)
    monkeypatch.setattr("torchtitan_diloco.workflows.check.findings.probe", lambda *arguments, **options: [])
    origin = trunk / CHECKPOINT
    flags = (
        *SHAPE[:2],
        f"--checkpoint.initial_load_path={origin}",
        f"--model.hf_assets_path={origin}/tokenizer",
    )
    assert cli.dispatch([*command, str(write_run(tmp_path / "run") / "config.toml"), *flags]) == 2
    assert "model.rope_theta was 1000.0" in " ".join("".join(capsys.readouterr()).split())


def test_an_empty_initial_load_path_is_none(tmp_path):
    train(run := write_run(tmp_path / "run"), "--checkpoint.initial_load_path=", "--training.steps=4")
    assert not events(run / "island-0", "branch")


@pytest.mark.parametrize("start", [CHECKPOINT, MILESTONE, "export"])
def test_a_branch_changes_the_model_only_on_request(start, trunk, tmp_path, capsys):
    origin = tmp_path / start if start == "export" else trunk / start
    if start == "export":
        assert cli.dispatch(["export", str(trunk), "--output", str(origin), "--format", "dcp"]) == 0
    run = write_run(tmp_path / "run")
    tokenizer = save_tokenizer(tmp_path / "tokenizer", "{{ new }}", eos_token=BOS)
    flags = *SHAPE[:2], f"--checkpoint.initial_load_path={origin}", f"--model.hf_assets_path={tokenizer}"
    with pytest.raises(UserError, match=r'allow_changes = \["model.rope_theta", "tokenizer.eos_token"\]'):
        train(run, *flags)
    code, said = validate(run, capsys, *flags)
    assert code == 2 and 'allow_changes = ["model.rope_theta", "tokenizer.eos_token"]' in said
    assert validate(run, capsys, *flags, "--checkpoint.allow_changes=eos_token")[0] == 2
    intended = "--model.rope_theta=4000", "--checkpoint.allow_changes=tokenizer.eos_token"
    assert validate(run, capsys, *flags, *intended)[0] == 0
    with pytest.raises(UserError, match='"eos_token" is not part'):
        train(run, *flags, "--checkpoint.allow_changes=eos_token")
    train(run, *flags, *intended)
    ((warning,),) = (event["warnings"] for event in events(run / "island-0", "branch"))
    assert "model.rope_theta was 1000.0 and is 4000.0; tokenizer.eos_token was" in warning


@pytest.mark.quick
def test_the_hub_accepts_only_plain_file_names() -> None:
    record = ModelRecord({"model.dim": 8}, {}, {"additional_chat_templates/a.jinja": b"{}"})
    assert ModelRecord.unpack(record.pack()) == record
    wrong = ["../state.json"], ["a", "a/b"], ["a" * 250]
    packed = [ModelRecord({}, {}, dict.fromkeys(names, b"")).pack() for names in wrong]
    for data in (record.pack()[:-9], *packed):
        with pytest.raises(ValueError, match=r"."):
            ModelRecord.unpack(data)
