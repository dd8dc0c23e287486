"""Ask `plan` about a draft, which is not a file yet, and report its prediction."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.warnings import LONG_INTERVAL
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.util.units import duration
from torchtitan_diloco.workflows.check.advice import Validator
from torchtitan_diloco.workflows.init.draft import Draft, Inputs
from torchtitan_diloco.workflows.plan.estimate import estimate, shortages
from torchtitan_diloco.workflows.plan.links import Link, parse_link
from torchtitan_diloco.workflows.plan.recommend import Recommendation, recommend
from torchtitan_diloco.workflows.plan.scenario import Scenario, build_scenario
from torchtitan_diloco.workflows.plan.storage import quota_warnings, storage
from torchtitan_diloco.workflows.plan.timing import predict

SYNC_SHARE = 0.5
"""The share of a link's rate that syncs may need. A site that leaves its queue catches up with the rest."""

MEASURED_ROUNDS = 100
"""The fewest rounds with which the speed-up was measured (docs/measurements.md)."""


class Planner:
    """Answers for a draft's current settings, which it writes to ``folder``. All methods raise UserError."""

    def __init__(self, inputs: Inputs, folder: Path) -> None:
        self._links = [parse_link(text) for text in inputs.wan]
        self.step_s = inputs.step_s
        self.file = folder / "draft.toml"
        if not all(1e-6 <= seconds <= 1e6 for seconds in inputs.step_s):
            raise UserError("--step-s: give a value from 1e-06 to 1e+06")

    def config(self, draft: Draft) -> RunConfig:
        return draft.load(self.file).config

    def scenario(self, draft: Draft) -> Scenario:
        return build_scenario(self.config(draft), self._links, near=draft.output, step_s=self.step_s)

    def recommendation(self, draft: Draft) -> Recommendation:
        """Return the advice for the draft's transport, with room to spare on the links."""
        scenario = self.scenario(draft)
        validator = Validator(self.file, [], scenario.config, near=draft.output)
        slower = (
            replace(each, link=Link(SYNC_SHARE * each.link.rate, each.link.delay_s))
            for each in scenario.islands
        )
        cautious = replace(scenario, islands=tuple(slower), implied=validator.implied)
        return recommend(cautious, lambda flags: "--transport.kind" not in flags and validator.accepts(flags))


def prediction_remarks(draft: Draft, planner: Planner) -> Iterator[str]:
    """Yield what `plan` predicts for a finished draft, and what is uncertain about that. Raises UserError."""
    scenario = planner.scenario(draft)
    plan = estimate(scenario)
    sync = scenario.config.semi_sync
    batch = sum(island.pace.tokens for island in scenario.islands)
    yield f"Model: {plan.parameters:,} parameters, for {plan.tokens:,} tokens."
    yield f"Batch: {batch:,} tokens on all islands together."
    yield f'Sync: "{sync.method}", every {sync.sync_every} steps, in {sync.fragments} fragment(s).'
    yield (
        f"Prediction: {plan.utilization:.1%} utilization and {plan.node_hours:,.1f} node-hours, or "
        f"{duration(plan.wall_s)} while all sites train."
    )
    jobs = [island.job for island in scenario.islands]
    unknown = dict.fromkeys(job.profile.name for job in jobs if job.nodes > 1 and not job.site.fabric_gbit)
    if unknown and not planner.step_s:
        yield (
            f"Network: that leaves out FSDP's traffic between the nodes at {', '.join(unknown)}, for lack of fabric_gbit "
            "in the profile. Steps may take longer, so give `plan` the --step-s of a short job."
        )
    remedy = "sites without a spool" if draft.get("hub.mirrors") else "fewer nodes"
    for warning in (
        *_interval_warnings(sync.sync_every, plan.steps, remedy),
        *shortages(scenario, predict(scenario)),
        *quota_warnings(scenario, plan, storage(scenario, plan), draft.load(planner.file).written_paths),
        *(why for job in jobs for why, _ in job.refusals()),
    ):
        yield f"warning: {warning}"


def _interval_warnings(every: int, steps: int, remedy: str) -> Iterator[str]:
    rounds = steps // every
    if rounds < MEASURED_ROUNDS:
        yield (
            f"with a sync every {every} steps, the run has only {rounds} round(s), so added islands may not lower the "
            f"loss (our measurements have {MEASURED_ROUNDS} or more); give more --tokens"
        )
    if every >= LONG_INTERVAL:
        yield (
            f"with a sync every {every} steps, added sites may not speed up the run (a small model gained nothing at "
            f"{LONG_INTERVAL}); use faster links or {remedy}"
        )
