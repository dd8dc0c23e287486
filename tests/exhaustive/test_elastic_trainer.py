"""The real trainer and loader with elastic data, on one island."""

import shutil

import pytest

from harness.real_run import write_config
from tests.helpers.islands import run_to_the_end
from tests.helpers.jobs import one_world
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.data.auditing.run_audit import audit_run
from torchtitan_diloco.hub.core.timeouts import Timeouts
from torchtitan_diloco.hub.server import HubServer

FLAGS = (
    "--model.n_layers=1 --model.dim=32 --model.n_heads=2 --model.n_kv_heads=2 --model.ffn_dim=64 --training.steps=40 "
    "--semi_sync.num_islands=1 --transport.kind=memory --semi_sync.fragments=2 --semi_sync.sync_every=4 "
    "--data.assignment=elastic --checkpoint.interval=13 --checkpoint.keep_latest_k=0"
)


def train(folder, corpus, name, more=""):
    flags = [*FLAGS.split(), f"--job.dump_folder={folder}", f"--job.name={name}", *more.split()]
    with one_world():
        return run_to_the_end(trainer_config(load_config(write_config(folder, corpus), flags)))


@pytest.mark.slow
def test_a_resumed_island_reads_the_same_samples(tmp_path, corpus):
    whole = train(tmp_path, corpus, "whole")
    (epoch,) = audit_run([tmp_path / "whole"]).epochs
    assert (epoch.consumed, epoch.lost, epoch.repeated) == (40, 0, 0)
    checkpoint = "island-0/checkpoint/step-13"
    shutil.copytree(tmp_path / "whole" / checkpoint, tmp_path / "resumed" / checkpoint)
    resumed = train(tmp_path, corpus, "resumed")
    assert (resumed["logged"], resumed["weights"]) == (whole["logged"][13:], whole["weights"])


@pytest.mark.slow
@pytest.mark.parametrize(("method", "kind"), [("decoupled", "hub"), ("diloco", "spool")])
def test_a_restarted_hub_continues_with_its_stored_leases(tmp_path, corpus, method, kind):
    trained = 0
    for steps in (12, 24):
        hub = HubServer(
            "127.0.0.1", 0, "run", Timeouts(30.0), tmp_path / "hub", spools=[tmp_path / "spools" / "*"]
        )
        thread = hub.in_thread()
        route = f"urls={hub.url}" if kind == "hub" else f"dir={tmp_path / 'spools' / 'site'}"
        flags = f"--semi_sync.method={method} --transport.kind={kind} --transport.{route} --training.steps={steps}"
        try:
            trained += len(train(tmp_path, corpus, "run", flags)["logged"])
        finally:
            hub.stop()
            thread.join()
        report = audit_run([tmp_path / "run"])
        assert report.problems == [] and report.epochs[0].consumed == trained > steps - 4
