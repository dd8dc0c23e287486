"""A virtual deployment whose islands report to the hub, with the production reporter and the hub's ``Reports``."""

import shutil
from dataclasses import dataclass
from functools import partial
from unittest import mock

import msgspec

from harness.deployment import STEP_S, VirtualDeployment
from harness.links import Https, Spool
from harness.sites import LinkedSite
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.exchange.hub_client import reporter
from torchtitan_diloco.hub import reports
from torchtitan_diloco.net import spool_files
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.quorum import Member

HTTP_S = 15.0  # three times the product's, to save time
LINKS = (*4 * [(Https, 0.1)], *3 * [(Https, 1.0)], (Https, 6.0), (Spool, 0.0), (Spool, 12.0))
"""Few are spools, which take most of a seed's time."""


@dataclass
class ReportingSite(LinkedSite):
    """Logs its steps and runs a reporter, as the trainer does. A killed job sends no last report."""

    def _train(self, learner):
        method = self.method
        trace = method.setup.trace
        after_inner_step = method.after_inner_step

        def log_step(step, tokens):
            trace.step = after_inner_step(step, tokens)
            trace.event("inner", step=step, loss=1.0, tokens=tokens, seconds=self.step_s, steps=1)
            return trace.step

        method.after_inner_step = log_step
        config = TransportConfig(kind="spool" if isinstance(self.link, Spool) else "hub")
        sender = reporter.Reporter(config, "run", Member(trace.island, trace.incarnation), trace.folder)
        reason = super()._train(learner)
        sender.close()
        return reason


@dataclass
class Sender:
    """Stands in for ``ReportSender``. A report over HTTP is lost in an outage, and a spool delivers its newest one later."""

    deployment: "ReportingDeployment"
    config: TransportConfig
    run_id: str
    member: Member

    def send(self, report):
        deployment = self.deployment
        way = deployment.ways[self.member.island]
        body = msgspec.json.encode(report)
        if isinstance(way, Spool):
            deployment.spooled[way] = deployment.clock.now + way.mirror_s / 2, self.member, body
        elif deployment.is_reachable(way):
            deployment.reports._accept(self.member, body)

    def close(self):
        """Nothing is held open."""


class ReportingDeployment(VirtualDeployment):
    """The hub stores its reports only when it stops, so a crash always comes right after one of its regular saves."""

    def __init__(self, stack, folder, rng, **options):
        self.ways, self.spooled, self.reports = {}, {}, None
        self._hub_folder = folder / "hub"
        links = rng.choices(LINKS, k=8)
        super().__init__(stack, folder, rng, links=links, slowdown=2, **options)
        self.step_s = STEP_S

    def _patch(self, stack):
        super()._patch(stack)
        stack.enter_context(mock.patch.multiple(reporter, ReportSender=partial(Sender, self), HTTP_S=HTTP_S))
        stack.enter_context(mock.patch.object(reports, "time", self.clock))
        # Each read allocates that much.
        stack.enter_context(mock.patch.object(spool_files, "MANIFEST_LIMIT", 1 << 16))

    def link(self, island):
        self.ways[island] = super().link(island)
        return self.ways[island]

    def is_reachable(self, way):
        return self.hub is not None and not self.freezes and not way.outages

    def status(self):
        """Return what `status --json` shows with the hub's URL."""
        self.reports._watch()
        return run_status(self.reports.run())

    def _tick(self):
        super()._tick()
        for way, (due, member, body) in list(self.spooled.items()):
            if due <= self.clock.now and self.is_reachable(way):
                del self.spooled[way]
                self.reports._accept(member, body, may_be_late=True)

    def _start_hub(self):
        super()._start_hub()
        self._hub_folder.mkdir(parents=True, exist_ok=True)
        self.reports = reports.Reports(self._service, "run", "run", self._hub_folder, (), None)

    def _stop_hub(self):
        if self.hub is not None:
            self.reports._save(running=False)
        return super()._stop_hub()

    def lose_state(self):
        end = super().lose_state()
        shutil.rmtree(self._hub_folder, ignore_errors=True)
        self._requests.clear()
        return end
