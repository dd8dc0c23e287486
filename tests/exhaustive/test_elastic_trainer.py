"""The real trainer and loader with elastic data, on one island."""

import shutil

import pytest

from harness.real_run import write_config
from tests.helpers.divided_corpora import command, write_token_files
from tests.helpers.islands import run_to_the_end
from tests.helpers.jobs import one_world
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.history import committed_positions
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.store.folder import IslandPaths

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


@pytest.mark.slow
def test_a_share_survives_a_resume_a_larger_share_and_a_branch(tmp_path, corpus, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    command("divide", "--input", write_token_files(tmp_path / "files", 8, 300), "--output", tmp_path / "web")

    def on(share, name, more=""):
        sources = f'--data.sources=[{{"path":"{tmp_path / "web"}","share":"{share}"}}]'
        return train(tmp_path, corpus, name, f"{sources} --data.held_out=0.01 {more}")

    def positions(name):
        return committed_positions(read_ledger(tmp_path / name / "island-0" / IslandPaths.ledger)[0])

    whole = on("0-49", "whole")
    checkpoint = "island-0/checkpoint/step-13"
    shutil.copytree(tmp_path / "whole" / checkpoint, tmp_path / "resumed" / checkpoint)
    assert on("0-49", "resumed")["weights"] == whole["weights"]

    before = audit_run([tmp_path / "whole"]).epochs[0]
    on("0-99", "whole", "--training.steps=48")
    report = audit_run([tmp_path / "whole"])
    assert report.ok and before.deferred and (report.epochs[0].consumed, report.epochs[0].deferred) == (48, 0)

    origin = tmp_path / "whole/island-0/checkpoint/step-48"
    flags = f"--checkpoint.initial_load_path={origin} --checkpoint.initial_load_model_only=false"
    on("0-99", "branch", f"{flags} --training.steps=56")
    read, later = positions("whole"), positions("branch")
    assert all(later[name] >= end for name, end in read.items())
    assert sum(later.values()) == sum(read.values()) + 8
