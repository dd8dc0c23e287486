"""The rule for skipping a step."""

import math

import pytest
import torch

from torchtitan_diloco.island.muon import Muon
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.island.step_checks import StepSkipper

USUAL = [(3.0 + 0.1 * (-1) ** i, 1.0 + 0.1 * (-1) ** i) for i in range(128)]


def skipped(steps, make=lambda weights: torch.optim.AdamW(weights, fused=True)):
    model = torch.nn.Linear(2, 2, bias=False)
    optimizer, found = make(list(model.parameters())), []
    skipper = StepSkipper(Replica([model], [optimizer]), torch.device("cpu"))
    for number, values in enumerate(steps):
        before, model.weight.grad = model.weight.detach().clone(), torch.ones(2, 2)
        skipper.judge(*torch.tensor(values))
        optimizer.step()
        skipper.end_step()
        found += [number] if torch.equal(before, model.weight) else []
    assert skipper.take_count() == len(found) and skipper.take_count() == 0
    return found


@pytest.mark.parametrize(
    "step, expected", [((3.59, 1.59), []), ((3.62, 1.0), [128]), ((3.0, 1.62), [128]), ((0.0, 0.0), [])]
)
def test_a_step_is_skipped_above_six_standard_deviations(step, expected):
    assert skipped([*USUAL, step, USUAL[0]]) == expected


@pytest.mark.parametrize("make", [torch.optim.AdamW, Muon])
def test_optimizers_without_a_fused_kernel_skip_too(make):
    assert skipped([USUAL[0], (math.inf, 1.0), USUAL[0]], make) == [1]


def test_a_short_window_skips_only_what_is_not_finite_and_is_not_spoiled_by_it():
    assert skipped([*USUAL[:10], (4.0, 1.0), (3.0, math.nan), *USUAL[:60], (3.0, 9.0)]) == [11, 72]


def test_training_continues_after_a_lasting_change():
    assert skipped([*USUAL, *[(9.0, 1.0)] * 20]) == [128, 129, 130, 131]


def test_a_logged_loss_that_is_not_finite_ends_training_only_if_it_lasts():
    skipper = StepSkipper(Replica([], []), torch.device("cpu"))

    def log(step, error="Loss is not finite (nan)"):
        with skipper.tolerating_logged_loss(step, is_logged=True):
            if error:
                raise RuntimeError(error)

    log(1), log(2, error=""), log(200), log(327)
    with pytest.raises(RuntimeError, match="out of memory"):
        log(327, "out of memory")
    with pytest.raises(RuntimeError, match="not finite"):
        log(328)
