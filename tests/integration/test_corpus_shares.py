"""Real sites that each store only a share of a mixture: of Megatron files and of text that they tokenize themselves."""

import shutil
import signal
from collections import Counter
from contextlib import ExitStack, chdir

import pytest

from harness.hub_islands import RUN
from harness.real_run import HandStarted
from tests.helpers.divided_corpora import command, prepare_share, write_text_files, write_token_files
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.auditing.history import source_of
from torchtitan_diloco.data.auditing.ledger import read_ledger
from torchtitan_diloco.data.divided.index import INDEX
from torchtitan_diloco.store.folder import IslandPaths

SEQ_LEN, BATCH, SAMPLES = 16, 16, 8000
SETTINGS = f"""
model = {{ name = "llama3", hf_assets_path = "bundled:bpe2048", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64 }}
training = {{ local_batch_size = {BATCH}, seq_len = {SEQ_LEN}, steps = 400, tokens = {SAMPLES * SEQ_LEN} }}
lr_scheduler.warmup_steps = 2
checkpoint = {{ enable = true, interval = 20 }}
validation = {{ enable = true, freq = 1000, sequences = 32 }}
semi_sync = {{ sync_every = 10, fragments = 2, overlap = 1 }}
lighthouse.heartbeat_timeout_s = 15
debug.pace_step_seconds = 0.2
[data]
assignment = "elastic"
held_out = 0.002
"""


class Sites:
    """Each site has a folder of its own, into which it downloads only the files of its share."""

    def __init__(self, folder, stack, capsys, flags):
        self.folder, self._stack, self._capsys, self._flags = folder, stack, capsys, flags
        self.jobs = {}
        write_token_files(folder / "origin/web", files=100, documents=100)
        write_text_files(folder / "origin/books", files=24, documents=330)
        for name in ("web", "books"):
            command("divide", "--input", folder / "origin" / name, "--output", folder / "divided" / name)

    def give(self, island, share):
        site = self.folder / f"site{island}"
        for name in ("web", "books"):
            (site / name).mkdir(parents=True, exist_ok=True)
            shutil.copy(self.folder / "divided" / name / INDEX, site / name)
            self._capsys.readouterr()
            command("files", site / name, "--share", share)
            for file in self._capsys.readouterr().out.splitlines():
                (site / "download" / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(self.folder / "origin" / name / file, site / "download" / file)
            prepare_share(site / "download", site / name, share, SEQ_LEN, "--bos", "always")
            shutil.rmtree(site / "download")
        weights = {"web": 3, "books": 1}
        sources = ", ".join(
            f'{{ path = "{n}", weight = {w}, share = "{share}" }}' for n, w in weights.items()
        )
        (site / "run.toml").write_text(f"{SETTINGS}sources = [{sources}]\n")

    def start(self, island):
        site = self.folder / f"site{island}"
        job = self.jobs[island] = HandStarted(
            site, site / "run.toml", *self._flags, "--island.id", str(island), name=RUN
        )
        self._stack.callback(job.stop)

    def await_merges(self, *islands):
        """Wait until the last of these islands has seen each of them in two more merges."""
        job = self.jobs[islands[-1]]
        seen = len(job.events(islands[-1], "round"))

        def merged():
            return Counter(
                i for event in job.events(islands[-1], "round")[seen:] for i in event["participants"]
            )

        job.until(lambda: min(merged()[island] for island in islands) >= 2, 200)

    def end_job(self, island):
        """Stop a job as its walltime does."""
        job = self.jobs[island]
        for trainer in job.trainers(island):
            trainer.send_signal(signal.SIGTERM)
        assert job.end(200) == 0 and job.state(island)["state"] == "resume", job.output

    def finish(self):
        for island, job in self.jobs.items():
            assert job.end(200) == 0 and job.state(island)["state"] == "done", job.output

    def check(self):
        """Check the audit, the mixture, the disks and the held-out loss."""
        report = audit_run([job.path for job in self.jobs.values()])
        assert report.ok and not report.partial and not report.early_repeats
        assert sorted((row.path, row.epoch, row.repeated, row.deferred) for row in report.epochs) == [
            ("books", 0, 0, 0),
            ("web", 0, 0, 0),
        ]
        assert sum(row.consumed for row in report.epochs) >= 0.9 * SAMPLES
        (web,) = (row.source for row in report.epochs if row.path == "web")
        losses = []
        for island, job in self.jobs.items():
            counts = Counter()
            for entry in read_ledger(job.island(island) / IslandPaths.ledger)[0]:
                for lease, (begin, end) in entry.get("consumed", {}).get(str(island), {}).items():
                    counts[source_of(lease)] += end - begin
            assert counts[web] / counts.total() == pytest.approx(0.75, rel=0.02)
            assert 1 - counts[web] / counts.total() == pytest.approx(0.25, rel=0.02)
            site = self.folder / f"site{island}"
            assert len(list(site.glob("web/part-*/*/*.bin"))) < 75
            losses.append(job.events(island, "validation")[-1]["loss"])
        assert max(losses) - min(losses) < 1e-4
        self._capsys.readouterr()
        with chdir(site):
            assert dispatch(["eval", str(job.path), "--config=run.toml"]) == 0


@pytest.mark.timeout(900)
def test_three_sites_finish_through_a_hub_with_queues_and_a_restart(tmp_path, capsys):
    with ExitStack() as stack:
        hub = HubProcess(tmp_path, heartbeat_timeout_s=15.0)
        stack.callback(hub.kill)
        hub.start()
        flags = "--semi_sync.method=decoupled --semi_sync.num_islands=2 --transport.kind=hub"
        sites = Sites(tmp_path, stack, capsys, [*flags.split(), f"--transport.urls={hub.url}"])
        for island, share in enumerate(["0-29", "35-79", "70-99,0-9"]):
            sites.give(island, share)
        sites.start(0)
        sites.start(1)
        sites.await_merges(0, 1)
        sites.start(2)  # it has been in its queue
        sites.end_job(0)
        sites.await_merges(1, 2)
        sites.give(0, "0-44")
        sites.start(0)
        sites.await_merges(0, 1, 2)
        hub.kill()
        hub.start()
        sites.await_merges(0, 1, 2)
        sites.finish()
    sites.check()


@pytest.mark.timeout(900)
def test_two_sites_finish_with_a_lighthouse(tmp_path, capsys):
    with ExitStack() as stack:
        lighthouse = stack.enter_context(LighthouseProcess(tmp_path, heartbeat_s=15.0))
        flags = "--semi_sync.num_islands=2 --semi_sync.apply=rebase"
        sites = Sites(tmp_path, stack, capsys, [*flags.split(), f"--lighthouse.address={lighthouse.address}"])
        sites.give(0, "0-59")
        sites.give(1, "50-89")
        sites.start(0)
        sites.start(1)
        sites.await_merges(0, 1)
        sites.end_job(1)
        sites.await_merges(0)
        sites.give(1, "50-99")
        sites.start(1)
        sites.await_merges(0, 1)
        sites.finish()
    sites.check()
