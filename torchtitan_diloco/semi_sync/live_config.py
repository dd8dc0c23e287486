"""The island's side of ``torchtitan-diloco amend``: requested and adopted setting changes, and the stages."""

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.schema.diloco import SemiSyncConfig
from torchtitan_diloco.data.reading.epoch_cap import EpochCap
from torchtitan_diloco.data.reading.listed import names_in_run, optional_identities
from torchtitan_diloco.data.reading.run_mixture import OwnMixture, RunMixture
from torchtitan_diloco.outer.budget import is_automatic
from torchtitan_diloco.outer.history.amendments import (
    BATCH_SCALE,
    LR_SCALE,
    RECORDS,
    SYNC_EVERY,
    WEIGHTS,
    Amendment,
    Changes,
    adopt,
    at,
    history,
)
from torchtitan_diloco.outer.history.in_effect import (
    IN_STAGE,
    Request,
    changes_of,
    describe_request,
    describe_value,
    mixture_at,
    repairs,
    requests_of,
    settings_in_effect,
    still_wanted,
    with_pending,
)
from torchtitan_diloco.outer.history.reweighting import Reweighting
from torchtitan_diloco.outer.history.rollback import Rollback, is_undone
from torchtitan_diloco.outer.history.sources import source_requests
from torchtitan_diloco.outer.history.stages import (
    Stage,
    by_run_name,
    describe_plan,
    describe_stage,
    has_plan,
    is_stage,
    plan_request,
    stage_id,
    stage_request,
    threshold_of,
)
from torchtitan_diloco.outer.history.weights import weighed
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.semi_sync.base import Setup
from torchtitan_diloco.store.amendment_requests import (
    ask_again,
    asked,
    note_offered,
    take_back,
    withdraw_undone,
)
from torchtitan_diloco.store.events import MISSED_STAGE, Trace

logger = logging.getLogger(__name__)


def own_mixture(setup: Setup) -> OwnMixture:
    settings = setup.settings
    cap = EpochCap()
    if epochs := settings.get("data.max_epochs"):
        cap = EpochCap(epochs, settings["data.held_out"], settings["training.seq_len"])
    is_computed = settings.get("data.temperature") or epochs
    is_stored = bool(is_computed and settings.get("data.shared"))
    return OwnMixture(setup.stages, setup.sources, setup.tokens or 0, cap, is_stored)


class LiveConfig:
    """Settings that can change during a run.

    It runs on the training thread of every rank, and ``agreed`` holds the same adopted amendments on each. A request changes
    nothing until a slot has adopted it, so all islands switch at the same slot.
    """

    def __init__(
        self, config: SemiSyncConfig, trace: Trace, steps: int = ENDLESS, own: OwnMixture | None = None
    ) -> None:
        """``steps`` limits the sync interval while a token budget leaves the run's length open."""
        self._config = config
        self._trace = trace
        self._steps = steps
        self._own = own or OwnMixture()
        self.agreed: tuple[Amendment, ...] = ()
        self.generation = 0  # of the history that has them
        self._refused: set[str] = set()
        self._acknowledged: set[str] = set()  # adopted by any history that this job has followed
        self._reported_stages: list[dict[str, Any]] | None = None
        self._weights: dict[str, dict[str, float]] = {}  # by `mixture_at`, until `agreed` changes
        # The loop, its gateway and the next slot may each have other amendments.
        self._mixtures: deque[tuple[tuple[Amendment, ...], int, RunMixture]] = deque(maxlen=3)

    def mixture(self, agreed: Sequence[Amendment], inherited: int) -> RunMixture:
        """Return the mixture of a run with these amendments and ``inherited`` tokens. Every step asks, so it is cached."""
        agreed = tuple(agreed)
        for known, tokens, mixture in self._mixtures:
            if (known, tokens) == (agreed, inherited):
                return mixture
        mixture = RunMixture(self._own, agreed, inherited)
        self._mixtures.appendleft((agreed, inherited, mixture))
        return mixture

    @property
    def _run_names(self) -> dict[str, str]:
        return names_in_run(self._own.sources, self.agreed)

    def _names_in_order(self) -> list[str]:
        """Return the run's names for the sources in the island's file."""
        names = self._run_names
        return [names[source.stage_name] for source in self._own.sources]

    def later_weights(self, inherited: int) -> Mapping[int, Mapping[str, float]]:
        """Return the weights of the stages that have yet to begin, by their ``at_tokens``. See `mixture`."""
        return self.mixture(self.agreed, inherited).later_weights

    def next_threshold(self, slot: int, inherited: int) -> int | None:
        """Return the ``at_tokens`` of the first stage that does not apply to the steps before ``slot``."""
        pending = [threshold_of(each.id) for each in self.agreed if is_stage(each) and each.slot > slot]
        return min([*pending, *self.later_weights(inherited)], default=None)

    def report_missed_stages(self, clock: SlotClock, spent: int, inherited: int) -> None:
        """At the run's end, raise an alert for the stages that the ``spent`` tokens have passed, and that got no step."""
        trained = [
            each for each in self.agreed if not is_stage(each) or clock.due(each.slot - 1) < clock.last_step
        ]
        stages = self.mixture(trained, inherited).later_stages
        if missed := [stage for stage in stages if stage.at_tokens < spent]:
            self._trace.alert(
                MISSED_STAGE,
                f"the run has ended without a step of the stage {describe_plan(missed)}; to train it, raise "
                "training.tokens and submit the run again",
            )

    def requested_weights(self) -> dict[str, float] | None:
        """Return the weights that `amend` has asked of this island, while the run has yet to adopt them. Gateway only."""
        pending = asked(self._trace.folder) if self._trace.folder else {}
        weights = settings_in_effect({}, with_pending(self.agreed, pending))[WEIGHTS]
        names = self._names_in_order()
        is_pending = isinstance(weights, list) and len(weights) == len(names)
        return dict(zip(names, weights, strict=True)) if is_pending else None

    def wanted(
        self, slot: int, clock: SlotClock, sources: list[str], merged: int = 0, inherited: int = 0
    ) -> dict[str, Changes]:
        """Return the amendment requests for the header of ``slot``. Gateway only; rejections are permanent.

        Args:
            sources: The loader's corpora in configuration order, if `OwnMixture` does not list them.
            merged, inherited: The run's merged tokens, and those of them that a branch has begun with.
        """
        fit = partial(
            changes_of,
            slot=slot,
            clock=clock,
            configured=self._configured,
            sources=self._names_in_order() or sources,
            overlap=self._config.overlap,
            steps=self._steps,
            merged=merged,
        )
        found = repairs(self.agreed)
        if clock.budget:
            found |= clock.budget.request(self.agreed)
            found |= plan_request(self.agreed, self._own.plan)
        mixtures = [self.weights(slot), *self.later_weights(inherited).values()]
        found |= source_requests(self.agreed, optional_identities(self._own.sources, mixtures))
        mixture = self.mixture(adopt(self.agreed, found, slot), inherited)  # with the budget of this slot
        stages: dict[str, Changes] = {}
        if clock.budget and clock.steps == ENDLESS:  # the final slots have no steps after them
            due = mixture.begin_stages(merged)
            stages = {stage_id(stage): self._stage_changes(stage, weights, fit) for stage, weights in due}
        if self._own.has_computed_weights and not stages:
            found |= mixture.request(merged)
        found |= stages
        if (folder := self._trace.folder) is not None:
            found |= self._manual_changes(folder, adopt(self.agreed, stages, slot), fit)
            note_offered(folder.parent, found.keys(), self.generation)
        return found

    def _stage_changes(self, stage: Stage, reweighting: Reweighting, fit: Callable[..., Changes]) -> Changes:
        request = stage_request(stage, reweighting.weights)
        of_weights = reweighting.changes() if WEIGHTS in request else {}
        try:
            return {**of_weights, **fit(request, agreed=self.agreed)}
        except ValueError as error:
            # Only the sync interval can be refused, and the mixture must not wait for it.
            self._refuse(
                stage_id(stage), f"the stage {describe_stage(stage)} keeps the sync interval: {error}"
            )
            del request[SYNC_EVERY]
            # An amendment needs a setting, so a stage that has no other repeats the scale in effect.
            request = request or {BATCH_SCALE: self.batch_scale(ENDLESS)}
            return {**of_weights, **fit(request, agreed=self.agreed)}

    def _manual_changes(
        self, folder: Path, agreed: Sequence[Amendment], fit: Callable[..., Changes]
    ) -> dict[str, Changes]:
        """Return the requests of `amend` that wait in the island's folder. ``agreed`` includes the due stages."""
        found = {}
        known = {amendment.id for amendment in agreed} | self._refused
        for name, request in asked(folder).items():
            if name in known or self._is_outdated(name, request, agreed):
                continue
            try:
                found[name] = fit(request, agreed=agreed, name=name)
            except ValueError as error:
                with contextlib.suppress(OSError):  # at worst it is rejected again after a restart
                    take_back(folder.parent, name)
                self._refuse(name, str(error))
        return found

    def _is_outdated(self, name: str, request: Request, agreed: Sequence[Amendment]) -> bool:
        """Whether a request of a lost history has been replaced since, which is no failure to report."""
        was_adopted = name in self._acknowledged or IN_STAGE in request
        return was_adopted and not still_wanted(name, request, agreed)

    def _refuse(self, name: str, reason: str) -> None:
        if name not in self._refused:
            self._refused.add(name)
            logger.warning("amendment request rejected: %s", reason)
            self._trace.event("error", kind="amend", message=reason, id=name)

    def _configured(self, key: str) -> Any:
        """Return a setting's value in the island's own configuration."""
        return reduce(getattr, key.split(".")[1:], self._config)

    def follow(self, agreed: tuple[Amendment, ...]) -> None:
        """Apply the amendments that the run has adopted."""
        known = {amendment.id for amendment in self.agreed}
        for i, amendment in enumerate(agreed):
            if amendment.id not in known and not is_automatic(amendment):
                # The requester may have been unaware of another pending amendment.
                changes = {}
                for key, (assumed, after) in amendment.changes.items():
                    _, before = history(agreed[:i], key, assumed)[-1]
                    if key not in RECORDS:
                        changes[key] = [before, after]
                self._trace.event("amend", **amendment.to_json() | {"changes": changes})
                for key, pair in changes.items():
                    before, after = (describe_value(key, value) for value in pair)
                    logger.info("from slot %d on %s = %s (was %s)", amendment.slot, key, after, before)
        self.restore(agreed)

    def report_stages(self, clock: SlotClock, inherited: int) -> None:
        """Write the event ``stages`` if they have changed or one has begun. It omits those that a branch has passed."""
        mixture = self.mixture(self.agreed, inherited)
        plan = mixture.plan
        forecasts = mixture.begun_weights | mixture.later_weights
        slots = {threshold_of(each.id): each.slot for each in self.agreed if is_stage(each)}
        stages = []
        for number, stage in enumerate(plan, start=2):  # the sources' own weights are the first stage
            if stage.at_tokens > inherited:
                slot = slots.get(stage.at_tokens)
                described = {"weights": weighed(forecasts.get(stage.at_tokens, {})), **stage.to_json()}
                stages.append({"number": number, **described, "step": slot and clock.due(slot - 1)})
        if stages == self._reported_stages or not (plan or has_plan(self.agreed)):
            return
        if self._reported_stages is None and self._own.plan not in ([], plan):
            logger.warning(
                "this island follows the run's stages, not those in its file: %s", describe_plan(plan)
            )
        self._reported_stages = stages
        self._trace.event("stages", stages=stages)

    def roll_back(self, agreed: tuple[Amendment, ...], rollbacks: Sequence[Rollback]) -> None:
        """Withdraw the requests that the rollbacks undo. ``agreed`` has the amendments of the rolled-back run."""
        left = self.generation
        self._reported_stages = None  # a summary forgets the later ones
        self.generation = rollbacks[-1].generation
        if (folder := self._trace.folder) is None:
            return
        surviving = {each.id for each in agreed}
        lost = {name: request for name, request in requests_of(self.agreed).items() if name not in surviving}
        note_offered(folder.parent, lost.keys(), left)  # releases before 1.0 have not recorded that
        requests = asked(folder) | lost
        withdrawn = withdraw_undone(folder, rollbacks, agreed)
        self._refused |= withdrawn
        later = {name: request for name, request in lost.items() if not is_undone(name, left, rollbacks)}
        ask_again(folder, later, agreed, (), self.generation)  # the site that has made them may be lost
        undone = withdrawn | (lost.keys() - asked(folder).keys())
        for name in sorted(undone):
            logger.warning(
                "the rollback undoes amendment %s (%s)", name, describe_request(requests.get(name, {}))
            )

    def restore(self, agreed: tuple[Amendment, ...]) -> None:
        """Take a checkpoint's amendments, which were reported when they were adopted."""
        if agreed != self.agreed:
            self._weights = {}
        self.agreed = agreed
        self._acknowledged.update(amendment.id for amendment in agreed)

    def weights(self, slot: int) -> dict[str, float]:
        """Return the amended mixture weights, by source."""
        name = mixture_at(self.agreed, slot)
        if name not in self._weights:  # every step asks, and a run may have hundreds of sources
            self._weights[name] = by_run_name(
                settings_in_effect({}, self.agreed, slot)[WEIGHTS], self._run_names
            )
        return self._weights[name]

    def lr_scale(self, slot: int) -> float:
        """Return the factor on the inner learning rate for the steps that lead up to ``slot``."""
        return float(at(self.agreed, LR_SCALE, 1.0, slot))

    def batch_scale(self, slot: int) -> int:
        """Return the factor on the gradient accumulation steps for the steps that lead up to ``slot``."""
        return int(at(self.agreed, BATCH_SCALE, 1, slot))
