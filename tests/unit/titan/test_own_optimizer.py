"""A write of the parameters holds with the user's optimizer, or the island refuses that optimizer before it joins."""

from functools import partial
from pathlib import Path

import pytest
import pytorch_optimizer
import torch
from torch import nn

from harness.events import events
from tests.helpers import keeping_optimizers as keeping
from tests.helpers import team_project
from tests.helpers.team_project import train_island
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.island.master_copies import MasterCopies, find_masters
from torchtitan_diloco.island.muon import Muon
from torchtitan_diloco.island.optimizer_trial import try_write
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo

team = team_project.team_module("config_registry")

pytestmark = pytest.mark.ci
FILE = """
job.base = "team:config"
semi_sync = {method = "diloco", num_islands = 1, sync_every = 2}
transport.kind = "memory"
"""
STREAMING = ("--semi_sync.fragments=2", "--semi_sync.sync_every=4", "--semi_sync.overlap=1")


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains one island with an optimizer, in a folder of that optimizer's."""
    monkeypatch.chdir(tmp_path)

    def config():
        config = keeping.with_optimizer(team.add_validator(team.small()))
        del team_project.model_of(config).layers[1:]
        config.training.steps = 8
        config.validator.freq = 3
        team_project.part(config, "checkpoint").interval = 4
        return config

    def train(factory, *flags):
        monkeypatch.setattr(keeping.Containers, "factory", factory)
        team_project.register(monkeypatch, config, FILE)
        return train_island(f"--job.dump_folder={factory.__name__}", *flags)

    return train


@pytest.mark.slow
@pytest.mark.parametrize(
    "factory, flags",
    [
        (keeping.InState, ()),
        (keeping.InAttribute, STREAMING),
        pytest.param(keeping.InState, (*STREAMING, "--semi_sync.apply=rebase"), marks=pytest.mark.slow),
        pytest.param(keeping.OfRealShapes, ("--semi_sync.mix_alpha=0.5",), marks=pytest.mark.slow),
    ],
)
def test_master_copies_change_no_bit_of_a_run_or_of_its_resume(train, factory, flags):
    expected = train(keeping.Sign, *flags)
    assert train(factory, *flags) == expected
    resume = (*flags, "--checkpoint.load_step=4")
    assert train(factory, *resume) == train(keeping.Sign, *resume)


@pytest.mark.slow
def test_master_copies_of_bfloat16_weights_keep_their_precision_in_a_resume(train):
    flags = ("--training.dtype=bfloat16", "--semi_sync.method=none")
    whole = train(keeping.InState, *flags)["logged"]
    assert train(keeping.InState, *flags, "--checkpoint.load_step=4")["logged"] == whole[4:]


@pytest.mark.slow
def test_copies_of_the_initial_weights_follow_a_warm_start(train):
    train(keeping.InState)
    origin = Path("InState/run/island-0/checkpoint/step-8").resolve()
    flags = (f"--checkpoint.initial_load_path={origin}", "--checkpoint.initial_load_model_only=true")
    assert train(keeping.InAttribute, *flags) == train(keeping.Sign, *flags)


@pytest.mark.slow
@pytest.mark.parametrize("factory", [keeping.FromTheStart, keeping.InAttribute])
def test_master_copies_follow_a_reset_that_drops_the_optimizers_state(train, monkeypatch, factory):
    after_inner_step = DiLoCo.after_inner_step

    def with_reset(method, step, tokens):
        if step == 5:
            method.loop.reset_damaged("rejected")
        return after_inner_step(method, step, tokens)

    undisturbed = train(keeping.InState)
    monkeypatch.setattr(DiLoCo, "after_inner_step", with_reset)
    assert train(factory) == train(keeping.Sign) != undisturbed


def schedule_free(groups):
    optimizer = pytorch_optimizer.ScheduleFreeAdamW(groups)
    optimizer.train()
    return optimizer


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "factory, name", [(keeping.InClosure, "InClosure"), (schedule_free, "ScheduleFreeAdamW")]
)
def test_an_optimizer_that_would_undo_syncs_is_refused_before_a_step(train, factory, name):
    with pytest.raises(UserError, match=f"the optimizer {name} returns to earlier weights.*use an optimizer"):
        train(factory)
    assert not events(Path(factory.__name__, "run/island-0"), "inner")


def test_such_an_optimizer_may_train_without_syncs(train):
    assert len(train(keeping.InClosure, "--semi_sync.method=none")["logged"]) == 8


def built_once(kind):
    """Return a subclass of an optimizer that fails the trial."""

    class BuiltOnce(kind):
        built = 0

        def __init__(self, params):
            BuiltOnce.built += 1
            if BuiltOnce.built > 1:
                raise RuntimeError("there can be only one")
            super().__init__(params)

    return BuiltOnce


LONG_SYNCS = ("--semi_sync.sync_every=8", "--training.steps=24", "--lr_scheduler.decay_ratio=0")
SHORT_OUTER_STEP = (*LONG_SYNCS, "--semi_sync.outer.adaptive=false", "--semi_sync.outer.lr=0.3")
REBASED = ("--semi_sync.fragments=2", "--semi_sync.overlap=1", "--semi_sync.apply=rebase")


@pytest.mark.parametrize("flags", [(), REBASED])
@pytest.mark.slow
def test_an_optimizer_that_cannot_be_tried_trains_as_if_it_were_not_watched(train, monkeypatch, flags):
    watched = train(built_once(keeping.Sign), *SHORT_OUTER_STEP, *flags)
    monkeypatch.setattr("torchtitan_diloco.trainer.write_check", lambda *_: None)
    assert watched == train(keeping.Sign, *SHORT_OUTER_STEP, *flags)


@pytest.mark.sample(1)
@pytest.mark.parametrize("flags", [("--semi_sync.fragments=1", "--semi_sync.overlap=0"), REBASED])
def test_an_optimizer_that_cannot_be_tried_is_refused_once_it_undoes_a_sync(train, flags):
    with pytest.raises(UserError, match="a step of the optimizer BuiltOnce has undone a sync"):
        train(built_once(keeping.InState), *SHORT_OUTER_STEP, *flags)
    assert max(each["step"] for each in events(Path("BuiltOnce/run/island-0"), "inner")) <= 16


@pytest.mark.slow
def test_a_hook_that_undoes_a_sync_is_refused_with_torchtitans_own_optimizer(monkeypatch):
    def keep_weights(optimizers, model_parts, _):
        kept = {}

        @torch.no_grad()
        def restore(*_):
            for parameter, weights in kept.items():
                parameter.copy_(weights)

        def keep(*_):
            kept.update({each: each.detach().clone() for each in model_parts[0].parameters()})

        optimizers.optimizers[0].register_step_pre_hook(restore)
        optimizers.optimizers[0].register_step_post_hook(keep)

    def config():
        config = team.small()
        team_project.add_hook(config, keep_weights)
        return config

    team_project.register(monkeypatch, config, FILE)
    with pytest.raises(UserError, match="has undone a sync"):
        train_island(*SHORT_OUTER_STEP)


class Alone:
    """The part of TorchTitan's container that the trial uses."""

    def __init__(self, factory, model_parts):
        (optimizer,) = self.optimizers = [factory([{"params": list(model_parts[0].parameters())}])]
        self.step = optimizer.step
        self.zero_grad = optimizer.zero_grad


def outcome(factory, dtype, *, moves_masters):
    model = nn.Sequential(nn.Embedding(50, 32), nn.Linear(32, 50, bias=False)).to(dtype)
    return try_write(partial(Alone, factory), [model], is_small=True, moves_masters=moves_masters)


HEALTHY = {
    "AdamW": torch.optim.AdamW,
    "fused": partial(torch.optim.AdamW, fused=True),
    "zero rate": partial(torch.optim.AdamW, lr=0.0),
    "strong decay": partial(torch.optim.AdamW, weight_decay=1.0),
    "coupled decay": partial(torch.optim.Adam, weight_decay=0.1),
    "SGD": partial(torch.optim.SGD, momentum=0.9, nesterov=True),
    "Muon": torch.optim.Muon,
    "our Muon": lambda groups: Muon([groups[0] | {"lr": 0.02, "weight_decay": 0.1}]),
    "Adafactor": torch.optim.Adafactor,
    "keeps an average": torch.optim.ASGD,
    "keeps the initial weights": pytorch_optimizer.Prodigy,
    "Lamb": pytorch_optimizer.Lamb,
}
RESTORING = {
    "Lookahead": lambda groups: pytorch_optimizer.Lookahead(torch.optim.AdamW(groups), k=20, alpha=0.8),
    "Lookahead in step with the trial": lambda groups: pytorch_optimizer.Ranger(groups, k=6),
    "schedule-free": schedule_free,
    "MADGRAD": pytorch_optimizer.MADGRAD,
    "D-Adaptation": pytorch_optimizer.DAdaptSGD,
}
DTYPES = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)


@DTYPES
@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_optimizer_passes_as_it_is(name, dtype):
    assert not outcome(HEALTHY[name], dtype, moves_masters=False).restoring


@DTYPES
@pytest.mark.parametrize("name", RESTORING)
def test_averaged_and_slow_weights_do_not_pass_for_master_copies(name, dtype):
    found = outcome(RESTORING[name], dtype, moves_masters=True)
    assert found.restoring and not found.masters


def test_a_master_keeps_the_updates_that_bfloat16_cannot_show():
    parameter = nn.Parameter(torch.tensor([1.0, 2.0, 3.0], dtype=torch.bfloat16))
    master = torch.tensor([1.001, 2.001, 3.001])
    state = {parameter: {"master": master}}
    copies = MasterCopies(state, [parameter], find_masters(state, [parameter]))
    master[2] = torch.nan
    parameter.data[1] = 5.0
    with copies.left_alone():
        copies.follow_all()
    assert master[1] == pytest.approx(2.001)
    copies.follow_all()
    assert master.tolist() == pytest.approx([1.001, 5.0, 3.0])
