"""A team's own classes are kept on TorchTitan 0.4 and 0.5 too."""

import json
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from torchtitan.components import optim
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.validator import BaseValidator
from torchtitan.config.override import derive, override
from torchtitan.models.common.feed_forward import DenseFeedForward
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from harness.events import events
from tests.helpers import held_out_run, team_project, tiny
from tests.helpers.team_project import ALONE, island_config, train_island
from torchtitan_diloco import assets, cli
from torchtitan_diloco.config import stored_defaults
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.migrations.settings import defaults_of
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.titan.attributes import assign
from torchtitan_diloco.titan.cpu import kernels
from torchtitan_diloco.titan.engine import as_microbatch
from torchtitan_diloco.titan.installed import internals, settings
from torchtitan_diloco.titan.model import outputs

pytestmark = pytest.mark.ci
CALLS = []


class Counting(BaseDataLoader):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, dp_world_size, max_context_length, num_tokens_per_microbatch, **_):
        self.next, self.stride = dp_rank, dp_world_size
        self.shape = (num_tokens_per_microbatch // max_context_length, max_context_length + 1)

    def __iter__(self):
        while True:
            tokens = torch.randint(2048, self.shape, generator=torch.Generator().manual_seed(self.next))
            self.next += self.stride
            positions = torch.arange(self.shape[1] - 1).repeat(len(tokens), 1)
            yield as_microbatch(({"input": tokens[:, :-1], "positions": positions}, tokens[:, 1:]))

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


class Momentum(torch.optim.SGD, optim.optimizer.BaseOptimizer):
    @dataclass(kw_only=True, slots=True)
    class Config(optim.optimizer.BaseOptimizer.Config):
        lr: float = 0.1

    def __init__(self, config, *, params, **_):
        super().__init__(params, lr=config.lr, momentum=0.9)


class WithMasters(Momentum):
    @dataclass(kw_only=True, slots=True)
    class Config(Momentum.Config):
        pass

    def __init__(self, config, *, params, **_):
        super().__init__(config, params=params)
        self.masters = {each: each.detach().clone() for group in params for each in group["params"]}

    @torch.no_grad()
    def step(self, closure=None):
        for parameter, master in self.masters.items():
            parameter.copy_(master)
        super().step()
        for parameter, master in self.masters.items():
            master.copy_(parameter)


class Halving(optim.LRSchedulersContainer):
    @dataclass(kw_only=True, slots=True)
    class Config(optim.LRSchedulersContainer.Config):
        def build(self, *, optimizers, training_steps):
            built = optim.LRSchedulersContainer.Config.build(self, optimizers=optimizers, training_steps=4)
            for scheduler in built.schedulers:
                scheduler.lr_lambdas = [lambda step: 0.5 ** (step + 1)]
            return built


class Metrics(MetricsProcessor):
    @dataclass(kw_only=True, slots=True)
    class Config(MetricsProcessor.Config):
        label: str = "metrics"

    def close(self):
        CALLS.append(self.config.label)
        super().close()


class Probe(BaseValidator):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseValidator.Config):
        pass

    def validate(self, model_parts, step):
        CALLS.append("validator")


class Engine(TrainingEngine):
    def forward_backward(self, **batch):
        CALLS.append("engine")
        return super().forward_backward(**batch)


class Clipping(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        bound: float = 0.5

    engine_cls = Engine

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        with torch.no_grad():
            for parameter in self.engine.model_parts[0].parameters():
                parameter.clamp_(-self.config.bound, self.config.bound)


class Doubled(DenseFeedForward):
    @dataclass(kw_only=True, slots=True)
    class Config(DenseFeedForward.Config):
        pass

    def forward(self, x, *arguments, **named):
        return 20 * super().forward(x, *arguments, **named)


@override(target=DenseFeedForward.Config)
def doubled(config):
    return derive(config, Doubled.Config)


def everything():
    config = llama3_debugmodel(seq_len=32, attn_backend="flex")
    del config.model.layers[1:]
    config.hf_assets_path = str(assets.resolve("bundled:bpe2048"))
    config.training.steps = 4
    config.debug.seed = 1
    config.activation_remat = None
    config.dataloader = Counting.Config()
    config.optim.optimizer.optimizers = [Momentum.Config(pattern=".*")]
    config.optim.lr_scheduler = Halving.Config(warmup_steps=2)
    config.metrics = derive(config.metrics, Metrics.Config)
    config.validator = Probe.Config()
    config.override.imports = [f"{__name__}.doubled"]
    return derive(config, Clipping.Config)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    CALLS.clear()


def test_one_island_equals_plain_torchtitan_bit_for_bit(monkeypatch):
    team_project.register(monkeypatch, everything)
    with tiny.single_rank():
        island = island_config().build()
        island.train()
        ours = [parameter.full_tensor() for parameter in island.model_parts[0].parameters()]
        island.close()
    assert set(CALLS) == {"engine", "validator", "metrics"}
    plain = everything()
    kernels.substitute_kernels(plain)
    assign(plain.model, internals.COMPILED_REGIONS, [])
    for name, value in (("mixed_precision_param", "float32"), ("disable_cuda_graphs", True)):
        assign(plain, settings.MOVED.get(name, f"training.{name}"), value)
    monkeypatch.setattr("torchtitan.trainer.time.sleep", lambda seconds: None)
    with tiny.single_rank():
        trainer = plain.build()
        cpu.adapt_model(trainer.engine.model_parts)
        trainer.train()
        theirs = [parameter.full_tensor() for parameter in trainer.engine.model_parts[0].parameters()]
        trainer.close()
    assert all(torch.equal(*pair) for pair in zip(ours, theirs, strict=True))


def test_master_copies_follow_the_syncs_and_the_outputs_are_compared(monkeypatch):
    def train(optimizer):
        def config():
            config = derive(everything(), Trainer.Config)
            config.optim.optimizer.optimizers = [optimizer.Config(pattern=".*")]
            return config

        text = 'job.base = "team:config"\nsemi_sync = {method = "diloco", num_islands = 1, sync_every = 2}\n'
        team_project.register(monkeypatch, config, text + 'transport.kind = "memory"')
        return train_island(f"--job.name={optimizer.__name__}")

    assert train(WithMasters) == train(Momentum)
    assert outputs.outputs_as_settings(island_config())


def test_a_folded_loader_resumes_exactly(monkeypatch):
    team_project.register(monkeypatch, everything, ALONE + "checkpoint.enable = true\ndata.loader_ranks = 2")
    whole = train_island("--job.name=whole", "--checkpoint.last_save_model_only=false")
    train_island(
        "--training.steps=2", "--lr_scheduler.total_steps=4", "--checkpoint.last_save_model_only=false"
    )
    assert train_island()["weights"] == whole["weights"]


def test_a_key_changes_the_own_optimizer_or_is_refused(monkeypatch, capsys):
    team_project.register(monkeypatch, everything)
    assert island_config("--optimizer.lr=0.5").optimizer.optimizers == [Momentum.Config(pattern=".*", lr=0.5)]
    assert cli.dispatch(["validate", "run.toml", "--optimizer.eps=0.5"]) == 2
    assert "optimizer.eps: Momentum of job.base has no such setting" in capsys.readouterr().err


def test_eval_applies_the_override_and_no_export_hides_it(monkeypatch, capsys):
    Path("text.txt").write_text("\n\n".join(f"And the king had {i} sons in the land." for i in range(400)))
    data = 'data = {held_out = 0.1, shards = 2, sources = [{path = "corpus", prepare_from = "text.txt"}]}\n'
    text = f"{ALONE}{data}checkpoint.enable = true\nvalidation.enable = true"
    team_project.register(monkeypatch, lambda: replace(everything(), validator=None), text)
    train_island()
    run = Path("outputs/run")
    validated = events(run / "island-0", "validation")[-1]["loss"]
    assert held_out_run.evaluate(run)["loss"] == pytest.approx(validated, abs=1e-5)
    assert cli.dispatch(["export", str(run), "-o", "model", "--format=hf"]) == 2
    assert "Doubled" in capsys.readouterr().err


@pytest.mark.parametrize(
    "settings, flags, version",
    [
        (None, (), "installed"),
        (None, ("--model.flavor_version=0.3",), "0.3"),
        ({"model": {}}, (), "0.3"),
        ({"model": {"flavor_version": "installed"}}, (), "installed"),
    ],
)
def test_only_a_run_of_an_earlier_release_keeps_the_flavor_of_03(settings, flags, version, monkeypatch):
    def function():
        return replace(deepseek_v3_debugmodel(), hf_assets_path="bundled:bpe2048")

    team_project.register(monkeypatch, function)
    stored = {} if settings is None else defaults_of(settings, {})
    monkeypatch.setattr(stored_defaults, "at_site", lambda config, folder: stored)
    config = island_config(*flags)
    assert (config.model.norm.eps == function().model.norm.eps) == (version == "installed")
    assert json.dumps(config.recorded_settings["model"]["flavor_version"]) == f'"{version}"'


@pytest.mark.slow
def test_a_checkpoint_refuses_the_flavor_of_another_version(monkeypatch):
    def function():
        return replace(
            deepseek_v3_debugmodel(), hf_assets_path="bundled:bpe2048", dataloader=Counting.Config()
        )

    team_project.register(monkeypatch, function, f"{ALONE}checkpoint.enable = true")
    small = ("--training.local_batch_size=1", "--training.seq_len=16")
    train_island(*small, "--training.steps=2")
    with pytest.raises(UserError, match=r"holds another model: model\.eps was 1e-06 and is 1e-05"):
        train_island(*small, "--training.steps=4", "--model.flavor_version=0.3")


class Counted(optim.Optim):
    @dataclass(kw_only=True, slots=True)
    class Config(optim.Optim.Config):
        label: str = "update"

    def _update(self, loss):
        CALLS.append(self.config.label)
        return super()._update(loss)


def test_an_own_update_calls_ours_which_has_no_assertion_on_the_device(monkeypatch):
    def function():
        config = everything()
        config.optim = derive(config.optim, Counted.Config, label="mine")
        return config

    team_project.register(monkeypatch, function)
    monkeypatch.setattr(torch, "_assert_async", lambda *_: CALLS.append("assertion"))
    train_island()
    assert CALLS.count("mine") == 4 and ("mine", "assertion") not in pairwise(CALLS)
