"""A site that has never trained takes the defaults of its run, whichever way it is started."""

import json
from contextlib import ExitStack

import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.own_config import write_project
from tests.helpers.timeouts import until
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.auditing.audit import audit_run

SETTINGS = {
    "job.base": "own_configs:small",
    "job.name": RUN,
    "training.steps": 100_000,
    "checkpoint.interval": 5,
    "debug.pace_step_seconds": 0.3,
}
AGAIN = "starting again with the defaults that the run began with"


class UnderTorchTitan(HandStarted):
    def target(self, config, name, arguments):
        return ["-m", "torchtitan.train", "--module", "own_configs", "--config", "small_diloco"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "transport, ranks, entry",
    [("gloo", 2, HandStarted), ("hub", 2, UnderTorchTitan), ("gloo", 1, UnderTorchTitan)],
)
def test_its_first_job_is_merged(tmp_path, corpus, monkeypatch, transport, ranks, entry):
    file = write_project(tmp_path, corpus)
    monkeypatch.syspath_prepend(tmp_path)
    with ExitStack() as stack:
        if transport == "gloo":
            network = {"lighthouse.address": stack.enter_context(LighthouseProcess(tmp_path)).address}
        else:
            hub = HubProcess(tmp_path)
            hub.start()
            stack.callback(hub.kill)
            network = {"transport.kind": "hub", "transport.urls": hub.url, "island.found_after_s": 1}
            network["semi_sync.found"] = "any"

        def train(kind, island, ranks, more):
            settings = SETTINGS | network | {"island.id": island} | more
            monkeypatch.setenv("SETTINGS", json.dumps(settings))
            folder = tmp_path / str(island)
            folder.mkdir()
            (folder / file.name).write_text(file.read_text())
            flags = [f"--{key}={value}" for key, value in settings.items()]
            site = kind(folder, file, *flags, ranks=ranks, name=RUN, path=tmp_path)
            stack.callback(site.stop)

            def is_merged():
                assert site.process.poll() is None, site.output[-3000:]
                return any(island in event["participants"] for event in site.events(island, "round"))

            until(is_merged, f"a merge of island {island}")
            until(lambda: any(site.island(island).glob("checkpoint/step-*")), "a checkpoint")
            return site

        old = train(HandStarted, 0, 1, {"job.edition": 1})
        new = train(entry, 1, ranks, {})
    assert new.output.count(AGAIN) == 1 and AGAIN not in old.output
    assert old.digests(0).items() & new.digests(1).items()
    at_sites = [
        load_config(file, SETTINGS | {"job.dump_folder": str(site.path.parent)}) for site in (old, new)
    ]
    assert at_sites[0].defaults == at_sites[1].defaults
    assert at_sites[1].config.semi_sync.codec.wire == "fp32"
    report = audit_run([old.path, new.path])
    assert report.problems == [] and len({row.source for row in report.epochs}) == 1
