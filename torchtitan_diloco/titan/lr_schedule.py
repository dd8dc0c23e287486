"""Make TorchTitan's learning-rate schedule follow the run's progress."""

from collections.abc import Callable
from functools import partial

from torch.optim.lr_scheduler import LambdaLR

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.titan.api import LRSchedulersContainer


def require_lambda_schedule(schedulers: LRSchedulersContainer) -> None:
    """Raise UserError unless the rate is a function of the step, which an island needs to skip or go back."""
    if not all(isinstance(each, LambdaLR) for each in getattr(schedulers, "schedulers", [None])):
        raise UserError(
            "job.base: its lr_scheduler does not use LambdaLR, so an island cannot move it to the run's step; give "
            "the rate as a function of the step, as InverseSqrtSchedule in examples/team_project does"
        )


def hold_at_end(schedulers: LRSchedulersContainer, last: int) -> None:
    """Hold the learning rate constant after step ``last``, the end of the schedule.

    A checkpoint may be past ``training.steps``, which is reported only after loading. There, TorchTitan 0.3.0's schedule
    falls below its final value, or fails an assertion if the warm-up spans all steps.
    """
    for scheduler in schedulers.schedulers:
        scheduler.lr_lambdas = [partial(_held, scale, last) for scale in scheduler.lr_lambdas]


def _held(scale: Callable[[int], float], last: int, step: int) -> float:
    return scale(min(step, last))


def apply_schedule(schedulers: LRSchedulersContainer) -> None:
    """Replace a loaded learning rate, which may be that of other settings, by the configured schedule's."""
    move_schedule(schedulers, schedulers.schedulers[0].last_epoch)


def move_schedule(schedulers: LRSchedulersContainer, step: int) -> None:
    """Set the inner learning rate to its value after ``step`` steps of the run.

    TorchTitan 0.3.0's ``load_state_dict`` sets the position but leaves the parameter groups' rate until the next step.
    """
    for scheduler in schedulers.schedulers:
        scheduler.last_epoch = step
        rates = [
            base * scale(step) for base, scale in zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
        ]
        for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
            group["lr"] = rate
        scheduler._last_lr = scheduler.host_lrs = rates  # what TorchTitan 0.3 and 0.4 log


class ScheduleScale:
    """A factor on the whole schedule, for ``amend --lr-scale``. The logged learning rate includes it."""

    def __init__(self, schedulers: LRSchedulersContainer) -> None:
        self._schedulers = schedulers
        self._factor = 1.0
        for scheduler in schedulers.schedulers:
            # The state_dict of a scheduler has the attributes of each callable, and a partial has none.
            scheduler.lr_lambdas = [partial(self._scaled, scale) for scale in scheduler.lr_lambdas]

    def set(self, factor: float) -> None:
        """Use ``factor`` from the next step on."""
        if factor != self._factor:
            self._factor = factor
            apply_schedule(self._schedulers)

    def _scaled(self, scale: Callable[[int], float], step: int) -> float:
        return self._factor * scale(step)
