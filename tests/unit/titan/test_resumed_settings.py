"""Settings take effect after a resume or a step jump."""

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from torch.optim.optimizer import register_optimizer_step_pre_hook

from tests.helpers.checkpointed_island import train
from tests.helpers.tiny import default_adamw
from torchtitan_diloco.semi_sync.methods.none import NoSync
from torchtitan_diloco.util.versions import TITAN_03

CONSTANT = {"lr_scheduler.min_lr_factor": 1.0}


@pytest.fixture(scope="module")
def two_steps(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("two_steps")
    train(folder, 2, "none", **CONSTANT)
    return folder


def adam() -> Any:
    config = default_adamw(lr=1e-3)
    if TITAN_03:
        config.param_groups[0].optimizer_name = "Adam"
    else:
        from torchtitan_diloco.titan.inner_optim import Adam

        config.optimizers = [Adam.Config(pattern=".*", lr=1e-3)]
    return config


def with_foreach() -> Any:
    config = default_adamw(lr=1e-3)
    if TITAN_03:
        config.implementation = "foreach"
    else:
        from torchtitan_diloco.titan.inner_optim import set_implementation

        set_implementation(config.optimizers[0], "foreach")
    return config


@pytest.mark.ci
@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "options, expected",
    [
        (
            {"optimizer": default_adamw(lr=0.5, weight_decay=0.0, betas=(0.8, 0.99), eps=1e-6)},
            {"lr": 0.5, "weight_decay": 0.0, "betas": (0.8, 0.99), "eps": 1e-6, "steps": 2},
        ),
        ({"optimizer": adam()}, {"decoupled_weight_decay": False, "steps": 2}),
        ({"optimizer": with_foreach()}, {"foreach": True, "fused": False}),
        ({"lr_scheduler.warmup_steps": 4}, {"lr": 0.0075}),
        ({"lr_scheduler.warmup_steps": 4, "exclude_from_loading": ["optimizer"]}, {"lr": 0.0075}),
    ],
)
def test_the_first_step_after_a_resume_uses_the_configured_values(
    options: dict[str, Any], expected: dict[str, Any], two_steps: Path, tmp_path: Path
) -> None:
    used = []

    def record(optimizer: Any, *_: Any) -> None:
        if optimizer.param_groups[0].get("lr"):  # TorchTitan creates the state by a step at rate 0
            state = next(iter(optimizer.state.values()), {})
            used.append(optimizer.param_groups[0] | {"steps": int(state.get("step", 0))})

    with register_optimizer_step_pre_hook(record):
        train(shutil.copytree(two_steps, tmp_path / "copy"), 4, "none", **CONSTANT, **options)
    assert {name: used[0][name] for name in expected} == expected


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"semi_sync.outer.lr": 0.2}, {"semi_sync.outer.momentum": 0.5}])
def test_outer_settings_changed_before_the_first_slot_give_the_weights_of_a_run_that_began_with_them(
    change: dict[str, float], tmp_path: Path
) -> None:
    train(tmp_path / "resumed", 4, interval=2)
    shutil.rmtree(tmp_path / "resumed" / "checkpoint" / "step-4")
    assert (
        train(tmp_path / "resumed", 4, **change)["weights"] == train(tmp_path / "new", 4, **change)["weights"]
    )


@pytest.mark.parametrize("joined_at", [0, 5])
def test_the_train_timeout_is_applied_once(joined_at: int, tmp_path: Path) -> None:
    with (
        mock.patch.object(NoSync, "join", return_value=joined_at),
        mock.patch("torchtitan.distributed.utils.set_pg_timeouts") as apply,
    ):
        train(tmp_path, joined_at + 3, "none", enable=False, **{"comm.train_timeout_seconds": 77})
    timeouts = [call.kwargs["timeout"].total_seconds() for call in apply.call_args_list]
    assert timeouts in ([77], [300, 77])  # TorchTitan 0.5 begins with comm.init_timeout_seconds
