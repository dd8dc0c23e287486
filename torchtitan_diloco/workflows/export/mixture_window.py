"""Find the milestones that have one mixture. A mean with earlier ones would dilute what the model has learned since."""

from collections.abc import Iterable, Sequence

from torchtitan_diloco.config.schema.diloco import BY_TOKENS
from torchtitan_diloco.outer.history.amendments import WEIGHTS, history
from torchtitan_diloco.outer.history.lineage import first_step
from torchtitan_diloco.outer.history.sources import run_names
from torchtitan_diloco.outer.history.stages import by_run_name
from torchtitan_diloco.outer.history.weights import as_numbers
from torchtitan_diloco.store.branch_point import BranchPoint, Stored
from torchtitan_diloco.store.milestones import Milestone


def mixture_start(milestones: Sequence[Milestone]) -> int:
    """Return the step after which the last of a history's ``milestones`` has had its mixture. Raises UserError.

    No earlier milestone of another mixture has a higher step. Without a change, it is the run's first step.
    """
    *earlier, last = milestones
    assert last.outer is not None
    began = first_step(last.outer)
    next_slot = last.outer["slot"]
    if slot := _slot_of_change(_point(last), next_slot):
        before = [one.step for one in earlier if one.outer and one.outer["slot"] <= slot]
        # A state does not record the steps of its slots, which are evenly spaced unless the interval was amended.
        estimate = began + (last.step - began) * slot // next_slot
        return int(max([estimate, *before]))
    weights = _configured_weights(last)
    return max((one.step for one in earlier if _configured_weights(one) != weights), default=began)


def _point(milestone: Milestone) -> BranchPoint:
    """Unlike ``BranchPoint.read``, this needs none of the tensors' files."""
    return BranchPoint(Stored(milestone.path, milestone.files, {"outer": milestone.outer}, milestone))


def _slot_of_change(point: BranchPoint, next_slot: int) -> int:
    """Return the last slot before ``next_slot`` at which an amendment or a stage has changed the shares, or 0."""
    names = run_names(point.amendments)
    found = 0
    before: dict[str, float] = {}
    for slot, weights in history(point.amendments, WEIGHTS, {}):
        read = {name: weight for name, weight in by_run_name(weights, names).items() if weight}
        shares = dict(zip(read, _shares(read.values()), strict=True))
        if slot < next_slot and shares != before:
            found = slot
        before = shares
    return found


def _configured_weights(milestone: Milestone) -> list[float]:
    """Return the shares in the file that a milestone records, which a restart can change, in rising order."""
    data = _point(milestone).settings().get("data", {})
    weights = [source["weight"] for source in data.get("sources", ()) if data.get("shared")]
    numbers = as_numbers(
        dict(enumerate(1.0 if weight == BY_TOKENS else weight for weight in weights if weight))
    )
    return sorted(_shares(numbers.values()))


def _shares(weights: Iterable[float]) -> list[float]:
    listed = list(weights)
    return [round(weight / sum(listed), 9) for weight in listed]
