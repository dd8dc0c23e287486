"""Ask `plan` about a draft, which is not a file yet."""

from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.check.advice import Validator
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.init.inputs import Inputs
from torchtitan_diloco.workflows.plan.estimate import estimate, shortages
from torchtitan_diloco.workflows.plan.link import Link, parse_link
from torchtitan_diloco.workflows.plan.recommend import Recommendation, recommend
from torchtitan_diloco.workflows.plan.scenario import Scenario, build_scenario
from torchtitan_diloco.workflows.plan.storage import quota_warnings, storage
from torchtitan_diloco.workflows.plan.timing import predict

SYNC_SHARE = 0.5
"""The share of a link's rate that syncs may need. A site that leaves its queue catches up with the rest."""


class Planner:
    """Answers for a draft's current settings, which it writes to ``folder``. All methods raise UserError."""

    def __init__(self, inputs: Inputs, folder: Path) -> None:
        self._links = [parse_link(text) for text in inputs.wan]
        self.step_s = inputs.step_s
        self._file = folder / "draft.toml"
        if not all(1e-6 <= seconds <= 1e6 for seconds in inputs.step_s):
            raise UserError("--step-s: give a value from 1e-06 to 1e+06")

    def config(self, draft: Draft) -> RunConfig:
        return draft.load(self._file).config

    def scenario(self, draft: Draft) -> Scenario:
        return build_scenario(self.config(draft), self._links, near=draft.output, step_s=self.step_s)

    def recommendation(self, draft: Draft) -> Recommendation:
        """Return the advice for the draft's transport, with room to spare on the links."""
        scenario = self.scenario(draft)
        validator = Validator(self._file, [], scenario.config, near=draft.output)
        slower = (
            replace(each, link=Link(SYNC_SHARE * each.link.rate, each.link.delay_s))
            for each in scenario.islands
        )
        cautious = replace(scenario, islands=tuple(slower), implied=validator.implied)
        return recommend(cautious, lambda flags: "--transport.kind" not in flags and validator.accepts(flags))

    def warnings(self, draft: Draft) -> list[str]:
        """Return what the run lacks at its sites: memory, disk space, bandwidth or a queue."""
        scenario = self.scenario(draft)
        plan = estimate(scenario)
        return [
            *shortages(scenario, predict(scenario)),
            *quota_warnings(scenario, plan, storage(scenario, plan), draft.load(self._file).written_paths),
            *(why for island in scenario.islands for why, _ in island.job.refusals()),
        ]
