"""A site that has never trained takes the defaults of the hub's run, on all its ranks and within its first job."""

from contextlib import ExitStack

import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted, write_config
from tests.helpers.hub_process import HubProcess


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", ["hub", "spool"])
def test_a_new_site_with_two_ranks_joins_a_run_that_has_other_defaults(kind, corpus, tmp_path):
    config = write_config(tmp_path, corpus)
    spool = tmp_path / "spool"
    hub = HubProcess(tmp_path, heartbeat_timeout_s=60.0, spools=[str(spool)])
    with ExitStack() as stack:
        stack.callback(hub.kill)
        hub.start()
        http = f"--transport.kind=hub --transport.urls={hub.url}"
        link = http if kind == "hub" else f"--transport.kind=spool --transport.dir={spool}"
        shared = "--model.n_layers=1 --semi_sync.num_islands=1"
        flags = f"{shared} {http} --job.edition=1 --training.steps=10"
        first = HandStarted(tmp_path / "first", config, *flags.split(), name=RUN)
        stack.callback(first.stop)
        assert first.end(300) == 0, first.output
        flags = f"{shared} {link} --training.steps=20"
        site = HandStarted(tmp_path / "new", config, *flags.split(), ranks=2, name=RUN)
        stack.callback(site.stop)
        assert site.end(300) == 0, site.output
    assert len(site.incarnations(0)) == 1
    assert [event["round"] for event in site.events(0, "round") if event["committed"]] == [2, 3]
