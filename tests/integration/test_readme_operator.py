"""The README's commands on two sites, through what an operator does to a run."""

import shutil
import signal
from contextlib import ExitStack

import pytest

from harness.ports import free_port
from harness.real_run import RunFolder
from tests.helpers import event_schema
from tests.helpers.doc_pages import running
from tests.helpers.readme_run import LIGHTHOUSE, readme_file, torchrun
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco.store.rollbacks import KnownHistory, newest_state, snapshots

pytestmark = pytest.mark.timeout(1800)

FILE = """
model.name = "llama3"
model.hf_assets_path = "bundled:bpe2048"
model.n_layers = 1
model.dim = 32
model.n_heads = 2
model.n_kv_heads = 2
model.ffn_dim = 64
data.sources = [{ path = "../kjv", prepare_from = "bundled:kjv" }]
training = { steps = 200, seq_len = 32, mixed_precision_param = "float32" }
lr_scheduler = { warmup_steps = 10, decay_ratio = 0.6 }
optimizer.lr = 1e-3
validation.sequences = 64
"""
ISLANDS = """
[[islands]]
id = 0
training.local_batch_size = 4

[[islands]]
id = 1
training.local_batch_size = 1
checkpoint.initial_load_path = "../pretraining/outputs/run/island-0/checkpoint/step-100"
"""
SETTINGS = {"training.tokens": 50_000, "semi_sync.sync_every": 10, "debug.pace_step_seconds": 0.1}


class Sites:
    def __init__(self, stack, folder):
        self.stack, self.folder, self.port = stack, folder, free_port()
        self.runs = [RunFolder(folder / f"{site}/outputs/run") for site in (0, 1)]
        for place in (0, 1, "host"):
            self.write(place, readme_file(FILE, self.port, SETTINGS) + ISLANDS)

    def write(self, place, text):
        (self.folder / str(place)).mkdir()
        (self.folder / f"{place}/run.toml").write_text(text)

    def launch(self, place, command):
        # The sites share a machine, so each torchrun needs its own port.
        variables = {"PET_MASTER_PORT": str(free_port())}
        return self.stack.enter_context(running(command, self.folder / str(place), **variables))

    def job(self, site, flags=""):
        return self.launch(site, torchrun(site, flags))

    def pretrain(self):
        """Return the held-out loss of the model that site 1 begins with."""
        self.write("pretraining", FILE + "semi_sync.method = 'none'\n")
        flags = "--training.steps 100 --training.local_batch_size 8 --optimizer.lr 1e-2"
        assert self.launch("pretraining", torchrun(0, flags)).wait(HANG_S) == 0
        return RunFolder(self.folder / "pretraining/outputs/run").events(0, "validation")[-1]["loss"]

    def more(self, site, kind, job, where=lambda event: True, count=1):
        def seen():
            assert job.poll() is None
            return sum(map(where, self.runs[site].events(site, kind)))

        goal = seen() + count
        until(lambda: seen() >= goal, f"{kind} at site {site}")

    def stop(self, site, job):
        job.send_signal(signal.SIGUSR1)
        job.wait(HANG_S)
        assert self.runs[site].state(site)["state"] == "resume"

    def merged(self, site):
        return self.runs[site].events(site, "round")[-1]["total_tokens"]

    def finish(self, jobs, pretrained):
        assert [job.wait(2 * HANG_S) for job in jobs] == [0, 0]
        assert max(self.runs[0].digests(0).items()) == max(self.runs[1].digests(1).items())
        for site, run in enumerate(self.runs):
            assert run.state(site)["state"] == "done" and self.merged(site) >= SETTINGS["training.tokens"]
            assert run.events(site, "validation")[-1]["loss"] < pretrained + 0.1
            assert event_schema.problems(run.events(site)) == []
            for command in ("data audit outputs/run", "status outputs/run --check"):
                assert self.launch(site, f"torchtitan-diloco {command}").wait(HANG_S) == 0, command


def says(text):
    return lambda event: text in f"{event['for']} {event['why']}"


def is_joint(event):
    return event["participants"] == [0, 1]


def test_a_warm_start_at_one_site_an_overtaking_a_purge_the_end_and_the_same_run_again(tmp_path):
    with ExitStack() as stack:
        sites = Sites(stack, tmp_path)
        pretrained = sites.pretrain()
        lighthouse = sites.launch("host", LIGHTHOUSE)

        # Site 0 leaves its queue first, but only site 1 has the weights.
        large = sites.job(0)
        sites.more(0, "waiting", large, says("island 1, which has the initial weights"))
        small = sites.job(1)
        sites.more(0, "round", large, is_joint, count=3)

        # Site 1 gets ahead, and site 0 overtakes it while it is queued.
        sites.stop(0, large)
        sites.more(1, "round", small, count=5)
        sites.stop(1, small)
        lead = sites.merged(1) - sites.merged(0)
        large = sites.job(0, "--walltime.minutes 30")
        sites.more(0, "round", large, lambda event: event["total_tokens"] > sites.merged(1))
        small = sites.job(1)
        sites.more(1, "round", small, is_joint)
        lost = sites.runs[1].events(1, "account")[-1]["counts"]["lost"]
        assert lost["fork"] == pytest.approx(lead, abs=10 * 32)

        # Site 0 is purged, and the Lighthouse restarts, while site 1 is queued.
        sites.stop(0, large)
        sites.stop(1, small)
        place = sites.runs[1].island(1) / "checkpoint"
        known = KnownHistory(newest_state(place))
        assert not [one.path for one in snapshots(place) if known.has_lost(one.outer)]
        assert sites.launch(0, "torchtitan-diloco data audit outputs/run").wait(HANG_S) == 0
        shutil.rmtree(sites.runs[0].path)
        lighthouse.terminate()
        lighthouse.wait(HANG_S)
        sites.launch("host", LIGHTHOUSE)
        large = sites.job(0)
        sites.more(0, "waiting", large, says("island 1, which holds the run's model"))
        sites.finish([large, sites.job(1)], pretrained)

        for run in sites.runs:
            shutil.rmtree(run.path)
        large = sites.job(0)
        sites.more(0, "waiting", large, says("To repeat the run"))
        sites.finish([large, sites.job(1)], pretrained)
        assert sites.runs[1].events(1, "join")[0]["step"] == 0
