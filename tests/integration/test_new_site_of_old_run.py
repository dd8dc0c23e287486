"""A site without a job so far takes the held-out samples of its run, which releases up to 0.5.0 placed at the end."""

from contextlib import ExitStack

import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted, write_config
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.timeouts import until
from torchtitan_diloco.data.auditing.run_audit import audit_run
from torchtitan_diloco.data.reading.run_sources import ledger_placement

FLAGS = "--data.held_out 0.01 --training.steps 100000 --debug.pace_step_seconds 0.5 --lighthouse.heartbeat_timeout_s 20"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("transport, ranks", [("gloo", 1), ("hub", 2)])
def test_its_first_job_is_merged(tmp_path, corpus, transport, ranks):
    with ExitStack() as stack:
        if transport == "gloo":
            address = stack.enter_context(LighthouseProcess(tmp_path)).address
            network = f"--lighthouse.address {address} --lighthouse.first_island 0"
        else:
            hub = HubProcess(tmp_path)
            hub.start()
            stack.callback(hub.kill)
            network = f"--transport.kind hub --transport.urls {hub.url} --semi_sync.found any --island.found_after_s 1"

        def train(island, flags, ranks):
            words = f"{FLAGS} {network} --island.id {island} {flags}".split()
            site = HandStarted(
                tmp_path / str(island), write_config(tmp_path, corpus), *words, ranks=ranks, name=RUN
            )
            stack.callback(site.stop)

            def is_merged():
                assert site.process.poll() is None, site.output[-3000:]
                return any(island in event["participants"] for event in site.events(island, "round"))

            until(is_merged, f"a merge of island {island}")
            return site

        old = train(0, "--data.held_out_from end", 1)
        new = train(1, "", ranks)
    assert ledger_placement([new.island(1)]) == "end"
    assert audit_run([old.path, new.path]).problems == []
