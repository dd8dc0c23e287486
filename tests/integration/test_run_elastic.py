"""A real run with elastic data gains a site, loses another for good, and ends at its token budget."""

from contextlib import ExitStack, chdir

import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted, write_config
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.store.folder import IslandPaths

COMMON = (
    "--model.n_layers=1 --model.dim=32 --model.n_heads=2 --model.n_kv_heads=2 --model.ffn_dim=64 "
    "--data.assignment=elastic --training.steps=100 --checkpoint.interval=1000 "
    "--semi_sync.fragments=2 --semi_sync.overlap=1 --debug.pace_step_seconds=0.4 --lighthouse.heartbeat_timeout_s=15"
)
DECOUPLED = "--semi_sync.method=decoupled --semi_sync.decoupled.max_staleness=4"
SYNC_EVERY, SEQ_LEN, NEW = 5, 64, 7


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["hub", "gloo", "spool"])
def test_a_run_gains_an_island_loses_the_first_and_ends_at_its_budget(kind, tmp_path, corpus):
    """With "spool", only the new island uses one, in a folder that does not exist when the hub starts."""
    config, flags, own = write_config(tmp_path, corpus), COMMON, dict.fromkeys((0, 1, NEW), "")
    config.write_text(config.read_text().replace("[training]", "[training]\ntokens = 1e9"))
    with ExitStack() as stack:
        if kind == "gloo":
            lighthouse = stack.enter_context(LighthouseProcess(tmp_path, heartbeat_s=15.0))
            flags += f" --lighthouse.address={lighthouse.address}"
        else:
            folder = tmp_path / "hub"
            assert (
                dispatch(["hub", "init", str(folder), "--host", "127.0.0.1", "--islands", "2", "--name", RUN])
                == 0
            )
            tokens, spools = str(folder / "tokens.toml"), [str(tmp_path / "spools" / "*")]
            hub = HubProcess(tmp_path, heartbeat_timeout_s=15.0, tokens=tokens, spools=spools)
            stack.callback(hub.kill)
            hub.start()
            flags += f" {DECOUPLED}" * (kind == "hub")
            routes = dict.fromkeys(own, f"--transport.kind=hub --transport.urls={hub.url}")
            if kind == "spool":
                routes[NEW] = f"--transport.kind=spool --transport.dir={tmp_path / 'spools' / 'new'}"
            own = {
                i: f"{routes[i]} --transport.token_file={folder}/sites/island-{i}/island-{RUN}.token"
                for i in own
            }

        def start(island, ranks=1):
            words = *flags.split(), *own[island].split(), "--island.id", str(island)
            stack.callback((job := HandStarted(tmp_path, config, *words, ranks=ranks, name=RUN)).stop)
            return job

        def merges(since=0):
            return [event["participants"] for event in run.events(1, "round") if event["committed"]][since:]

        first, run = start(0), start(1, ranks=2 if kind == "hub" else 1)
        run.until(lambda: merges().count([0, 1]) >= 2, 300)
        if kind != "gloo":
            assert dispatch(["hub", "add", str(folder), str(NEW)]) == 0
            run.until(lambda: "reloaded" in hub.log.read_text())  # a forked island starts sooner
        new = start(NEW)
        new.until(lambda: merges().count([0, 1, NEW]) >= 2, 300)
        for process in (first.process, *run.trainers(0)):
            process.kill()
        if kind != "gloo":
            assert dispatch(["hub", "revoke", str(folder), "0"]) == 0
        killed = len(merges())
        run.until(lambda: merges(killed).count([1, NEW]) >= 20, 300)
        per_round = SYNC_EVERY * SEQ_LEN * (3 if kind == "hub" else 2)
        budget = run_status(read_folders(run.path))["budget_merged"] + 6 * per_round
        with chdir(tmp_path):
            assert dispatch(["amend", str(config), f"--job.name={RUN}", f"--training.tokens={budget}"]) == 0
        assert (run.end(300), new.end(300)) == (0, 0), run.output + new.output

    status = run_status(read_folders(run.path))
    # Under decoupled, the steps in the final slots depend on timing, so the excess is only about one round.
    assert budget <= status["budget_merged"] <= budget + per_round * (1.25 if kind == "hub" else 1)
    assert max(run.digests(1).items()) == max(run.digests(NEW).items())
    assert [row["id"] for row in status["islands"]] == [0, 1, NEW]
    assert all("duplicate" not in row["tokens_lost_by_cause"] for row in status["islands"])
    report = audit_run([run.path])
    assert report.problems == [] and sum(row.consumed for row in report.epochs) * SEQ_LEN >= budget
    # The first island's unread samples have gone to the others.
    commits = [
        entry for entry in read_ledger(run.island(1) / IslandPaths.ledger)[0] if entry["kind"] == "commit"
    ]
    assert set(commits[-1]["members"]) <= {"1", str(NEW)} and report.epochs[0].lost == 0
