"""Ask `plan` about a draft, which is not a file yet."""

import re
from dataclasses import replace
from pathlib import Path

from torchtitan_diloco.config.load import ConfigError, Resolved, load_config
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.findings.advice import Validator
from torchtitan_diloco.planning.estimate import estimate, shortages
from torchtitan_diloco.planning.link import Link, parse_link
from torchtitan_diloco.planning.quota import quota_warnings, storage
from torchtitan_diloco.planning.recommend import Recommendation, recommend
from torchtitan_diloco.planning.scenario import Scenario, build_scenario
from torchtitan_diloco.planning.timing import predict
from torchtitan_diloco.starting.draft import Draft
from torchtitan_diloco.starting.inputs import Inputs

SYNC_SHARE = 0.5
"""The share of a link's rate that syncs may need. A site that leaves its queue catches up with the rest."""


class Planner:
    """Answers for the draft's current settings, which it writes to ``folder``. All methods raise UserError."""

    def __init__(self, draft: Draft, inputs: Inputs, folder: Path) -> None:
        self._draft = draft
        self._links = [parse_link(text) for text in inputs.wan]
        self._step_s = inputs.step_s
        self._file = folder / "draft.toml"
        if not all(1e-6 <= seconds <= 1e6 for seconds in inputs.step_s):
            raise UserError("--step-s: give a value from 1e-06 to 1e+06")

    def config(self) -> RunConfig:
        return self._load().config

    def _load(self) -> Resolved:
        self._file.write_text(self._draft.toml(), encoding="utf-8")
        try:
            return load_config(self._file)
        except ConfigError as error:
            raise UserError(re.sub(rf"{re.escape(str(self._file))}(:\d+)?: ", "", str(error))) from None

    def scenario(self) -> Scenario:
        return build_scenario(self.config(), self._links, near=self._draft.output, step_s=self._step_s)

    def recommendation(self) -> Recommendation:
        """Return the advice for the draft's transport, with room to spare on the links."""
        scenario = self.scenario()
        validator = Validator(self._file, [], scenario.config, near=self._draft.output)
        slower = (
            replace(each, link=Link(SYNC_SHARE * each.link.rate, each.link.delay_s))
            for each in scenario.islands
        )
        cautious = replace(scenario, islands=tuple(slower))
        return recommend(cautious, lambda flags: "--transport.kind" not in flags and validator.accepts(flags))

    def warnings(self) -> list[str]:
        """Return what the run lacks at its sites: memory, disk space, bandwidth or a queue."""
        scenario = self.scenario()
        plan = estimate(scenario)
        return [
            *shortages(scenario, predict(scenario)),
            *quota_warnings(scenario, plan, storage(scenario, plan), self._load().written_paths),
            *(why for island in scenario.islands for why, _ in island.job.refusals()),
        ]
