"""A team's own classes are kept as they are, or refused by name. The classes are those of examples/team_project."""

import json
import re
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import pytest
import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.config.override import derive, override
from torchtitan.models.common import RMSNorm
from torchtitan.trainer import Trainer

from harness.events import events
from tests.helpers import held_out_run, team_project
from tests.helpers.team_project import (
    ALONE,
    island_config,
    model_of,
    part,
    qwen3_moe_debug,
    set_part,
    train_island,
    train_plain,
)
from torchtitan_diloco import cli
from torchtitan_diloco.config.load import load_config, to_toml
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import differences
from torchtitan_diloco.outer.samples.assignment import FIRST_SEQUENCE
from torchtitan_diloco.semi_sync.data.counted import CountedBatches
from torchtitan_diloco.titan.api import LRSchedulersContainer, metrics
from torchtitan_diloco.titan.loaders.upstream import FoldedData, first_digest
from torchtitan_diloco.titan.own_code.checks import require_loader_parts, require_usable_parts
from torchtitan_diloco.util.versions import TITAN_03

if TITAN_03:
    from torchtitan.components.validate import Validator
else:
    from torchtitan.components.data import GrainDataLoader
    from torchtitan.components.validator import Validator

team = team_project.team_module("config_registry")
data = team_project.team_module("data")
training = team_project.team_module("training")

pytestmark = pytest.mark.ci
ISLAND = Path("outputs/run/island-0")
TWO = 'job = {base = "team:config"}\nsemi_sync = {method = "diloco", num_islands = 2}\n'
CORPUS = """
[[data.sources]]
path = "corpus"
prepare_from = "text.txt"
[data]
held_out = 0.1
shards = 2
[validation]
enable = true
"""


@pytest.fixture
def use(tmp_path, monkeypatch):
    """Return a function that makes job.base the team's small config with the given changes, and returns that function."""
    monkeypatch.chdir(tmp_path)

    def use(*changes, text=ALONE):
        def function():
            config = team.small()
            del model_of(config).layers[1:]
            config.training.steps = 4
            part(config, "checkpoint").interval = 2
            for change in changes:
                config = change(config) or config
            return config

        team_project.register(monkeypatch, function, text)
        return function

    return use


def validate(capsys, *flags):
    code = cli.dispatch(["validate", "run.toml", *flags])
    return code, "".join(capsys.readouterr())


def with_stock_tokenizer(config):
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    Path("text.txt").write_text("\n\n".join(f"And the king had {i} sons in the land." for i in range(200)))
    config.tokenizer = HuggingFaceTokenizer.Config()
    config.hf_assets_path = "bundled:bpe2048"
    llama = model_of(config)
    llama.vocab_size = llama.tok_embeddings.num_embeddings = llama.lm_head.out_features = 2048


def with_text_loader(config):
    config.dataloader = team.one_pass().dataloader


def with_registered_dataset(config):
    if TITAN_03:
        config.dataloader = data.HuggingFaceTextDataLoader.Config(dataset="sums")
    else:
        config.dataloader = GrainDataLoader.Config(dataset=team.one_pass().dataloader.dataset, shuffle=False)


class CountingCheckpoints(CheckpointManager):
    @dataclass(kw_only=True, slots=True)
    class Config(CheckpointManager.Config):
        log: str = "saves"

    def __init__(self, config, **arguments):
        super().__init__(config, **arguments)
        self.log = Path(config.log)

    def dcp_save(self, state_dict, checkpoint_id, *arguments, **named):
        self.log.write_text(checkpoint_id)
        return super().dcp_save(state_dict, checkpoint_id, *arguments, **named)


class QuietValidator(Validator):
    @dataclass(kw_only=True, slots=True)
    class Config(Validator.Config):
        pass

    def validate(self, model_parts, step):
        Path("validated").write_text(str(step))
        super().validate(model_parts, step)


def with_checkpointer(config):
    set_part(config, "checkpoint", derive(part(config, "checkpoint"), CountingCheckpoints.Config))


def with_validator_subclass(config):
    switch = {"enable": True} if TITAN_03 else {}
    config.validator = QuietValidator.Config(steps=1, dataloader=data.SumLoader.Config(first=999), **switch)


@override(target=metrics.MetricsProcessor.Config)
def json_metrics(config):
    return derive(config, training.JsonMetrics.Config)


CHANGES = (
    *team.EXTENSIONS,
    with_text_loader,
    with_registered_dataset,
    with_checkpointer,
    with_validator_subclass,
)


@pytest.mark.parametrize(
    "changes",
    [*(pytest.param(each, marks=pytest.mark.slow) for each in [(), *zip(CHANGES)]), team.EXTENSIONS],
    ids=lambda c: c[0].__name__ if len(c) == 1 else len(c),
)
def test_one_island_equals_plain_torchtitan_bit_for_bit(use, changes):
    function = use(*changes)
    plain = train_plain(function())
    island = train_island()
    assert len(plain["logged"]) == 4
    assert (island["logged"], island["weights"]) == (plain["logged"], plain["weights"])


def never_mentions_checkpoints(config):
    set_part(config, "checkpoint", CheckpointManager.Config() if TITAN_03 else None)


def test_a_function_that_never_mentions_checkpoints_saves_a_model_that_can_train_on(use):
    use(never_mentions_checkpoints)
    train_island()
    train_island("--training.steps=6")
    assert [event["step"] for event in events(ISLAND, "inner")] == [1, 2, 3, 4, 5, 6]
    assert cli.dispatch(["export", "outputs/run", "--step=4", "--format=safetensors", "--output=model"]) == 0


@pytest.mark.parametrize(
    "in_function, flags, enable, model_only",
    [
        ({}, ["--checkpoint.enable=false"], False, False),
        ({}, ["--checkpoint.last_save_model_only=true"], True, True),
        ({}, ["--checkpoint.last_save_in_hf=true"], True, True),
        ({"export_dtype": "bfloat16"}, [], True, True),
        ({"export_dtype": "bfloat16"}, ["--checkpoint.last_save_model_only=false"], True, False),
    ],
)
def test_less_than_the_whole_state_is_saved_only_on_request(use, in_function, flags, enable, model_only):
    use(lambda config: set_part(config, "checkpoint", CheckpointManager.Config(**in_function)))
    section = load_config("run.toml", flags).config.checkpoint
    assert (section.enable, section.last_save_model_only) == (enable, model_only)


def test_the_trainer_prints_and_saves_its_settings(use):
    use(*team.EXTENSIONS)
    train_island("--job.print_config", "--job.save_config_file=settings.json", "--data.loader_ranks=1")
    assert json.loads((ISLAND / "settings.json").read_text())["training"]["steps"] == 4


@pytest.mark.slow
def test_the_teams_components_do_their_work_and_resume_exactly(use):
    use(*team.EXTENSIONS, with_checkpointer)
    whole = train_island("--job.name=whole")
    train_island("--training.steps=2", "--lr_scheduler.total_steps=4")
    resumed = train_island()
    assert (resumed["logged"], resumed["weights"]) == (whole["logged"][2:], whole["weights"])
    assert resumed["class"] == "ClippingTrainer"
    lines = map(json.loads, (ISLAND / "losses.jsonl").read_text().splitlines())
    assert [line["loss"] for line in lines] == [event["loss"] for event in events(ISLAND, "inner")]
    assert "step-4" in Path("saves").read_text()
    assert [event["step"] for event in events(ISLAND, "validation")] == [1, 2, 4]


def test_a_subclass_of_the_validator_and_an_override_of_the_metrics_are_kept(use):
    use(with_validator_subclass, lambda config: config.override.imports.append(f"{__name__}.json_metrics"))
    train_island()
    assert Path("validated").read_text() == "4" and len(events(ISLAND, "validation")) == 2
    assert len((ISLAND / "losses.jsonl").read_text().splitlines()) == len(events(ISLAND, "inner")) == 4


@pytest.mark.titan03
def test_a_subclass_of_flex_attention_keeps_its_forward_on_a_cpu(use):
    from torchtitan.models.common.attention import FlexAttention

    class DoubledQueries(FlexAttention):
        @dataclass(kw_only=True, slots=True)
        class Config(FlexAttention.Config):
            factor: float = 2.0

        def __init__(self, config):
            super().__init__(config)
            self.factor = config.factor

        def forward(self, q_BLNH, k_BLNH, v_BLNH, **options):
            return super().forward(self.factor * q_BLNH, k_BLNH, v_BLNH, **options)

    def doubled(config):
        attention = model_of(config).layers[0].attention
        attention.inner_attention = derive(attention.inner_attention, DoubledQueries.Config)

    use()
    stock = train_island("--job.name=stock")
    use(doubled)
    assert train_island()["logged"] != stock["logged"]


def test_what_a_trainer_does_after_its_loop_is_not_skipped(use):
    class Reporting(Trainer):
        @dataclass(kw_only=True, slots=True)
        class Config(Trainer.Config):
            pass

        def train(self):
            super().train()
            Path("report").write_text(str(self.step))

    use(lambda config: derive(config, Reporting.Config))
    train_island()
    assert Path("report").read_text() == "4"


@pytest.mark.slow
def test_a_loader_that_ends_saves_the_last_step(use):
    use(with_text_loader)
    steps = train_island(
        "--training.steps=1000", "--checkpoint.interval=1000", "--training.local_batch_size=100"
    )
    assert 2 < steps["steps"] == len(steps["logged"]) < 20
    assert (ISLAND / f"checkpoint/step-{steps['steps']}").is_dir()
    state = json.loads((ISLAND / "state.json").read_text())
    assert state["state"] == "fatal" and "no more data" in state["reason"]


def test_an_override_that_only_compute_nodes_can_import_stops_no_command(use, capsys, monkeypatch):
    Path("gpu_kernels.py").write_text("import a_package_for_gpus\n")
    monkeypatch.syspath_prepend(".")
    use(lambda config: config.override.imports.append("gpu_kernels.fast"))
    code, text = validate(capsys)
    assert code == 0, text[-1000:]
    assert island_config().override.imports == ["gpu_kernels.fast"]


@override(target=CrossEntropyLoss.Config)
def plain_loss(config):
    return CrossEntropyLoss.Config()


def test_z_loss_is_not_lost_in_an_override(use, capsys):
    use(lambda config: config.override.imports.append(f"{__name__}.plain_loss"))
    code, text = validate(capsys, "--loss.z_loss=0.01")
    assert code == 2 and "loss.z_loss: an override" in text


@pytest.mark.parametrize("default", [0.01, 0.1], ids=["of PyTorch", "of the plug-in"])
def test_a_key_with_adams_default_is_not_ignored_by_another_optimizer(use, default, capsys):
    use(team.add_optimizer)
    code, text = validate(capsys, f"--optimizer.weight_decay={default}")
    assert code == 2 and "optimizer.weight_decay" in text


def test_validate_turns_off_cuda_graphs_as_the_trainer_does(use, capsys):
    def with_graphs(_):
        config = qwen3_moe_debug()
        if TITAN_03:  # later versions turn them on
            config.training.disable_cuda_graphs = False
        return config

    use(with_graphs)
    code, text = validate(capsys, "--parallelism.expert_parallel_degree=2", "--job.require_hf_export=false")
    assert code == 0, text[-1000:]


@pytest.mark.skipif(TITAN_03, reason="the next test has the components of TorchTitan 0.3")
def test_the_file_changes_only_what_it_names(use):
    use(team.add_optimizer, team.add_checkpointing_policy, with_text_loader)
    config = island_config(
        "--optimizer.lr=0.5", "--optimizer.beta2=0.25", "--activation_checkpoint.determinism_check=none"
    )
    assert config.optimizer.optimizers == [training.Lion.Config(pattern=".*", lr=0.5, betas=(0.9, 0.25))]
    assert config.dataloader == team.one_pass().dataloader
    assert config.activation_remat == training.FirstLayerRemat(determinism_check="none")


@pytest.mark.titan03
def test_the_file_changes_only_what_it_names_on_03(use):
    use(team.add_optimizer, team.add_checkpointing_policy, with_text_loader)
    config = island_config(
        "--optimizer.lr=0.5",
        "--optimizer.beta2=0.25",
        "--training.dataset=c4",
        "--activation_checkpoint.debug",
    )
    (group,) = config.optimizer.param_groups
    assert (group.optimizer_name, group.optimizer_kwargs) == ("Lion", {"lr": 0.5, "betas": (0.9, 0.25)})
    assert config.dataloader == data.NoSpacesLoader.Config(dataset="c4", infinite=False)
    assert config.activation_checkpoint == training.FirstLayerAC.Config(debug=True)


@pytest.mark.titan03  # later loaders have no dataset_path
def test_a_loaders_jsonl_file_is_not_taken_for_conversations(use):
    use(lambda config: setattr(config.dataloader, "dataset_path", "documents.jsonl"))
    config = island_config()
    assert (
        config.dataloader == data.SumLoader.Config(dataset_path="documents.jsonl")
        and not config.chat_encoding
    )


@pytest.mark.slow
def test_values_that_no_file_can_hold_survive_the_saved_configuration(use):
    def exotic(config):
        part(config, "lr_scheduler").decay_type = "inverse_sqrt"
        if TITAN_03:
            config.dataloader.dataset_path = ["a", "b"]

    use(team.add_optimizer, team.add_schedule, exotic)
    first = load_config("run.toml").config
    Path("run.toml").write_text(to_toml(first))
    assert load_config("run.toml").config == first
    assert island_config().lr_scheduler.decay_type == "inverse_sqrt"
    assert not TITAN_03 or island_config().dataloader.dataset_path == ["a", "b"]
    train_island()
    assert cli.dispatch(["export", "outputs/run", "-o", "model"]) == 0


class StepSchedule(LRSchedulersContainer):
    @dataclass(kw_only=True, slots=True)
    class Config(LRSchedulersContainer.Config):
        def build(self, *, optimizers, training_steps):
            return StepSchedule(optimizers)

    def __init__(self, optimizers):
        self.schedulers = [torch.optim.lr_scheduler.StepLR(each, 2) for each in optimizers]


class OwnLoop(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train(self):
        self.model_parts[0].train()
        self.train_step(iter(self.dataloader))


class Clashing(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.method = "ours"


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    "change, text, message",
    [
        (
            team.add_optimizer,
            "optimizer.eps = 0.1",
            "optimizer.eps: Lion of job.base has no such setting",
        ),
        (team.add_optimizer, 'optimizer.name = "Muon"', "optimizer.name: Lion"),
        (team.add_optimizer, 'optimizer.param_groups = [{pattern = "norm"}]', "optimizer.param_groups: Lion"),
        (team.add_optimizer, 'semi_sync.merge.method = "fisher"', '"Lion", which has no Adam moments'),
        (team.add_loss, "loss.z_loss = 0.1", "loss.z_loss: needs the cross-entropy"),
        (team.add_loss, "loss.num_chunks = 2", "not chunked"),
        (team.add_validator, "validation.sequences = 8", "validation.sequences: SumValidator"),
        (
            team.add_metrics,
            "training.dataloader.num_workers = 2",
            "num_workers: SumLoader" if TITAN_03 else "num_workers = 2: not supported",
        ),
        (with_registered_dataset, 'training.dataset = "sum"', '"sum" is not among'),
        (team.add_metrics, 'data.sources = [{path = "corpus"}]', "job.base has CharacterTokenizer"),
        (team.add_metrics, "data = {loader_ranks = 1, shared = false}", "data.loader_ranks: (1) splits"),
        (lambda c: set_part(c, "lr_scheduler", StepSchedule.Config()), "", "does not use LambdaLR"),
        (lambda c: derive(c, OwnLoop.Config), "", "batch_generator, should_continue_training"),
        (lambda c: derive(c, Clashing.Config), "", "Clashing defines method"),
    ],
)
def test_validate_refuses_by_name(use, change, text, message, capsys):
    use(change, text=f'job.base = "team:config"\nsemi_sync.method = "diloco"\n{text}')
    code, output = validate(capsys)
    assert code == 2 and message in output, output


def test_a_cooldown_is_refused_with_a_schedule_that_would_ignore_it(use):
    use(team.add_schedule)
    run = load_config("run.toml").config
    run.training.cooldown_tokens = 1000
    with pytest.raises(UserError, match="which InverseSqrtSchedule"):
        require_usable_parts(run, island_config())


def test_validate_names_what_is_wrapped_replaced_and_changed(use, capsys):
    use(*team.EXTENSIONS, with_stock_tokenizer, text=TWO + CORPUS)
    code, output = validate(capsys, "--training.steps=8")
    assert code == 0
    assert re.search(
        r"adds its behaviour to the trainer \(ClippingTrainer\).* metrics \(JsonMetrics\), tokenizer", output
    )
    assert "warning: job.base: dataloader is CorpusDataLoader instead of the function's SumLoader" in output
    changed = re.search("the plug-in changes (.*)", output)[1].split(", ")
    assert {name for name in changed if "max_context_length" not in name} == {"dump_folder", "training.steps"}
    assert "SumValidator reads its own data, so validation on the held-out share is off" in output
    assert load_config("run.toml").config.validation.sequences == 0


@pytest.mark.parametrize(
    "flag, is_warned",
    [
        ("--data.loader_ranks=0", True),
        ("--job.edition=1", True),
        ("--data.loader_ranks=1", False),
        ("--data.shared=false", False),
    ],
)
def test_validate_warns_of_a_loader_that_does_not_know_its_island(use, flag, is_warned, capsys):
    use(text=TWO)
    code, output = validate(capsys, flag)
    assert code == 0 and ("all islands may train on the same batches" in output) == is_warned


def test_a_new_run_is_refused_if_nothing_tells_how_to_split_its_loader(use, capsys):
    use(text=TWO)
    code, output = validate(capsys)
    assert code == 2 and "set it to the data-parallel ranks of the largest island" in output
    with pytest.raises(UserError, match=r"data\.loader_ranks: is not set"):
        island_config()


UNEQUAL = "islands = [{id = 0, ranks = 1}, {id = 1, nodes = 3, ranks = 4}]\n"


@pytest.mark.parametrize(
    "text, parts",
    [
        (UNEQUAL, 12),
        (UNEQUAL.replace("= 1}", "= 2}") + "parallelism.tensor_parallel_degree = 2\n", 6),
        ("slurm = {nodes = 2, ranks = 4}\n", 8),
        (UNEQUAL + "data.loader_ranks = 2\n", 2),
        (UNEQUAL + "data.shared = false\n", 0),
    ],
)
def test_a_new_run_splits_its_loader_for_the_largest_island(use, text, parts):
    use(text=TWO + text)
    assert [load_config("run.toml", {"island.id": i}).config.data.loader_ranks for i in (0, 1)] == [parts] * 2


def test_torchtitans_loader_keeps_its_own_split(use):
    use(with_text_loader, text=TWO + UNEQUAL)
    assert load_config("run.toml").config.data.loader_ranks == 0


@pytest.mark.parametrize("parts", [0, 2])
def test_a_begun_run_keeps_its_parts_when_an_island_grows(use, parts):
    use(text=TWO + UNEQUAL)
    begun = RunDefaults(load_config("run.toml").defaults.values | {"data.loader_ranks": parts}).as_begun()
    resolved = load_config("run.toml", defaults=begun)
    assert resolved.config.data.loader_ranks == parts
    require_loader_parts(resolved, resolved.config)


# ---- data ------------------------------------------------------------------------------------------------------------


class Numbers(data.SumLoader):
    @dataclass(kw_only=True, slots=True)
    class Config(data.SumLoader.Config):
        pass

    def sequence(self, number):
        return [number] * (self.seq_len + 1)


def labels_of(batch):
    return batch[1] if TITAN_03 else batch.labels


def read(island, ranks, steps, saved=None):
    """Return the documents that all ranks of one of two islands read, and their checkpoint state."""
    numbers = []
    state = {}
    for rank in range(ranks):
        folded = FoldedData(4, island, 2)
        sizes = (
            ("seq_len", "local_batch_size")
            if TITAN_03
            else ("max_context_length", "num_tokens_per_microbatch")
        )
        shape = {"tokenizer": None, **dict.fromkeys(sizes, 1)}
        loader = folded.intercept(Numbers.Config()).build(dp_rank=rank, dp_world_size=ranks, **shape)
        if saved:
            folded.load_state_dict(saved)
        numbers += [int(labels_of(batch)) for batch in islice(loader, steps)]
        state |= folded.state_dict()
    return numbers, state


def test_an_island_with_as_many_ranks_as_parts_is_a_replica_group_of_torchft():
    assert read(island=1, ranks=4, steps=2)[0] == [4, 12, 5, 13, 6, 14, 7, 15]


@pytest.mark.parametrize("first, then", [(1, 4), (4, 1), (3, 2), (2, 6), (8, 3)])
def test_no_document_repeats_between_unequal_islands_or_after_a_change_of_ranks(first, then):
    before, saved = read(0, first, 5)
    numbers = [*before, *read(0, then, 7, saved)[0], *read(1, then, 9)[0]]
    assert len(set(numbers)) == len(numbers) == 5 * first + 16 * then


def test_batches_of_any_format_show_whether_two_islands_read_the_same():
    def batch(first):
        return {"mask": torch.ones(4), "tokens": [torch.arange(first, first + 4)]}

    assert first_digest(batch(0), 4) == first_digest(batch(0), 4) != first_digest(batch(1), 4)
    assert not first_digest(None, 4)


def test_an_added_island_is_refused_until_the_data_is_split_for_it():
    with pytest.raises(UserError, match=r"raise semi_sync\.num_islands"):
        FoldedData(4, 2, 2)


@pytest.mark.parametrize("before, after", [(0, 2), (2, 3)])
@pytest.mark.slow
def test_another_split_reads_from_the_beginning_only_if_asked(use, before, after):
    use()
    train_island(f"--data.loader_ranks={before}", "--training.steps=2")
    with pytest.raises(UserError, match=r"split otherwise.*exclude_from_loading"):
        train_island(f"--data.loader_ranks={after}")
    assert train_island(f"--data.loader_ranks={after}", EXCLUDED)["steps"] == 4


MERGING = ("--semi_sync.method=diloco", "--transport.kind=memory", "--semi_sync.sync_every=2")
EXCLUDED = '--checkpoint.exclude_from_loading=["dataloader"]'


def branch_of(origin, *flags):
    """Train a branch for two steps, and return the positions that it has merged."""
    weights = (f"--checkpoint.initial_load_path={origin}", "--checkpoint.initial_load_model_only=false")
    train_island(*MERGING, *weights, "--job.name=branch", "--training.steps=6", *flags)
    saved = Path("outputs/branch/island-0/checkpoint/step-6/outer.json")
    return json.loads(saved.read_text())["outer"]["positions"]


@pytest.mark.parametrize("origin", ["step-4", "milestones/step-4"])
@pytest.mark.parametrize("changes", [(), (with_text_loader,)], ids=["own", "subclass"])
@pytest.mark.slow
def test_a_branch_continues_the_data_of_its_run(use, origin, changes, monkeypatch):
    use(*changes)
    trained = []
    step = Trainer.train_step

    def record(batch):
        trained.append(labels_of(batch).tolist())
        return batch

    monkeypatch.setattr(Trainer, "train_step", lambda trainer, batches: step(trainer, map(record, batches)))
    train_island(*MERGING, "--job.name=whole", "--training.steps=6")
    train_island(*MERGING)
    assert list(branch_of(ISLAND / "checkpoint" / origin).values()) == [12]
    assert trained[-2:] == trained[4:6]


@pytest.mark.slow
def test_a_branch_that_cannot_continue_the_data_stops_until_it_may_begin_again(use):
    use()
    train_island(*MERGING, "--data.loader_ranks=2")
    origin = ISLAND / "checkpoint/step-4"
    with pytest.raises(UserError, match=r"split otherwise.*exclude_from_loading"):
        branch_of(origin, "--data.loader_ranks=1")
    assert list(branch_of(origin, "--data.loader_ranks=1", EXCLUDED).values()) == [4]


@pytest.mark.slow
def test_a_milestone_from_before_batches_were_counted_stops_a_branch(use, monkeypatch):
    use()
    with monkeypatch.context() as earlier:
        earlier.setattr(CountedBatches, "positions", lambda self: {})
        earlier.setattr(CountedBatches, "state", lambda self: None)
        train_island(*MERGING)
    with pytest.raises(UserError, match="only its own latest checkpoint"):
        branch_of(ISLAND / "checkpoint/milestones/step-4")
    assert branch_of(ISLAND / "checkpoint/step-4")["loader.0.4.uncounted/0"] == 4


def test_a_position_that_does_not_fit_gets_the_remedy_for_the_data(use):
    use()
    train_island("--data.loader_ranks=2", "--training.steps=2")
    with pytest.raises(UserError, match=r"exclude_from_loading = \[\"dataloader\"\]"):
        train_island()


@pytest.mark.parametrize(
    "other, is_refused",
    [((1, "ab", 0), True), ((0, "ab", 0), False), ((1, "cd", 0), False), ((1, "ab", 2), False)],
)
def test_only_the_same_first_sequence_at_another_island_is_a_difference(other, is_refused):
    mine = {FIRST_SEQUENCE: {"island": 0, "digest": "ab", "loader_ranks": 0}}
    theirs = {FIRST_SEQUENCE: dict(zip(("island", "digest", "loader_ranks"), other, strict=True))}
    assert bool(differences(mine, theirs, ())) == is_refused
    assert not differences(mine, {}, ())


# ---- export, eval and generate -----------------------------------------------------------------------------------------


@pytest.mark.sample(1)
@pytest.mark.parametrize("method", ["none", "diloco"])
def test_the_export_has_exactly_the_trained_model(use, method, capsys, monkeypatch):
    use()
    team_project.register(monkeypatch, team.everything)
    memory = ["--transport.kind=memory", "--semi_sync.sync_every=2"] if method == "diloco" else []
    train_island(f"--semi_sync.method={method}", "--training.steps=4", *memory)
    assert cli.dispatch(["export", "outputs/run", "-o", "model"]) == 0
    assert "the format is safetensors, because" in capsys.readouterr().out
    loss = team_project.held_out_loss("model")
    assert loss == pytest.approx(events(ISLAND, "validation")[-1]["loss"], abs=1e-6)
    with pytest.raises(UserError, match="outputs is not an export of this model"):
        team_project.held_out_loss("outputs")
    assert cli.dispatch(["export", "outputs/run", "-o", "dcp", "--format=dcp"]) == 0
    capsys.readouterr()
    assert (
        cli.dispatch(["generate", "outputs/run", "--prompt=12+3", "--max-new-tokens=40", "--temperature=0"])
        == 0
    )
    text = capsys.readouterr().out.rstrip("\n")
    assert text.startswith("12+3") and len(text) == 44 and set(text) <= set(data.ALPHABET)


def with_qk_norm(config):
    norm = RMSNorm.Config(normalized_shape=16, elementwise_affine=False)
    model_of(config).layers[0].attention.qk_norm = norm


def with_other_eps(config):
    model_of(config).layers[0].ffn_norm.eps = 0.1


@pytest.mark.parametrize(
    "change, name",
    [
        (team.add_gain, "GainedLlama"),
        (team.add_running_statistic, "NormalizedEmbedding"),
        (team.add_override, "SigmoidFeedForward"),
        (with_qk_norm, "q_norm (RMSNorm)"),
        (with_other_eps, "model.norm_eps"),
        (team.add_optimizer, ""),
    ],
)
@pytest.mark.slow
def test_eval_scores_the_trained_model_and_no_export_declares_another(use, change, name, capsys):
    use(with_stock_tokenizer, change, text=ALONE + CORPUS)
    train_island("--validation.steps=-1")
    run = Path("outputs/run")
    assert held_out_run.evaluate(run)["loss"] == pytest.approx(held_out_run.validations(run)[4], abs=1e-5)
    code = cli.dispatch(["export", str(run), "-o", "model", "--format=hf"])
    if name:
        assert code == 2 and f"{name}; give --format safetensors" in capsys.readouterr().err
    assert Path("model/config.json").exists() == (not name)


def test_validate_warns_of_a_model_that_the_checkpoint_does_not_have(use, capsys):
    use()
    train_island()
    assert "holds another model" not in validate(capsys)[1]
    use(with_other_eps)
    assert "holds another model: model.norm_eps" in validate(capsys)[1]


def test_an_own_tokenizer_is_never_exported_or_scored_as_another(use, capsys):
    use()
    train_island()
    assert cli.dispatch(["export", "outputs/run", "-o", "model", "--format=hf"]) == 2
    assert cli.dispatch(["eval", "outputs/run", "--data=."]) == 2
    assert capsys.readouterr().err.count("CharacterTokenizer") == 2
