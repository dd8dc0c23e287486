"""Real islands with the default settings: a fault of one costs the other seconds, and no sample is merged twice."""

import signal
import sys
import time
from contextlib import ExitStack
from itertools import count, pairwise

import pytest

from harness.emulated_wan import Wan
from harness.real_run import RunFolder
from tests.helpers.wan import needs_root, running
from torchtitan_diloco.data.auditing.audit import audit_run

pytestmark = [needs_root, pytest.mark.timed]

STEP_S, PAUSE_S, REJOIN_S = 0.5, 3.0, 6.0
CONFIG = """
job = {{ name = "run", dump_folder = "{folder}" }}
model = {{ name = "llama3", n_layers = 1, dim = 32, n_heads = 2, ffn_dim = 64, hf_assets_path = "bundled:bpe2048" }}
data.sources = [{{ path = "{corpus}" }}]
training = {{ tokens = "1M", local_batch_size = 1, seq_len = 64, mixed_precision_param = "float32" }}
checkpoint.interval = 100
metrics.log_freq = 1
validation.enable = false
debug.pace_step_seconds = {step_s}
semi_sync = {{ num_islands = 2{shape} }}
{server}
"""
TRAINER = """
import pathlib, sys, time
from torchtitan_diloco import train
from torchtitan_diloco.island.fault_injection import StepInjector

hang, after_step = pathlib.Path(sys.argv[1]), StepInjector.after_step

def hang_or_pace(*arguments):
    while hang.exists():
        time.sleep(0.1)
    after_step(*arguments)

StepInjector.after_step = hang_or_pace
sys.exit(train.main(sys.argv[2:]))
"""


class Sites(RunFolder):
    """Island 0 and the server are at the first site. With a Lighthouse, island 1 is at the second."""

    def __init__(self, stack, folder, corpus, path, shape, ranks):
        super().__init__(folder / "run")
        self.stack, self.folder, self.ranks = stack, folder, ranks
        self.wan = stack.enter_context(Wan(2, delay_s=0.02))
        self.ports, self.has_hub = count(29600), path == "hub"
        server = f'lighthouse.address = "http://{self.wan.address(0)}:29510"'
        if self.has_hub:
            server = 'transport = { kind = "hub", urls = ["http://127.0.0.1:29520"] }\nhub.bind = "127.0.0.1:29520"'
        self.file = folder / "run.toml"
        self.file.write_text(
            CONFIG.format(folder=folder, corpus=corpus, step_s=STEP_S, shape=shape, server=server)
        )
        command = ["hub", "serve"] if self.has_hub else ["lighthouse"]
        self._start(0, "server", [sys.executable, "-m", "torchtitan_diloco", *command, str(self.file)])
        self.process, *_ = [self.start(0, rank, port=29599) for rank in range(ranks)]

    def _start(self, site, name, words):
        return self.stack.enter_context(running(self.wan.command(site, words), self.folder / f"{name}.log"))

    def start(self, island, rank=0, port=None):
        size = 1 if island else self.ranks
        world = (
            f"RANK={rank} LOCAL_RANK={rank} WORLD_SIZE={size} LOCAL_WORLD_SIZE={size} MASTER_ADDR=127.0.0.1"
        )
        words = [
            *("env", *world.split(), f"MASTER_PORT={port or next(self.ports)}", "GLOO_SOCKET_IFNAME=lo"),
            *(sys.executable, "-c", TRAINER, str(self.folder / f"hang-{island}")),
            *("--job.config_file", str(self.file), "--island.id", str(island)),
        ]
        return self._start(0 if self.has_hub else island, f"island-{island}-{rank}", words)

    @property
    def output(self):
        return "\n".join(log.read_text()[-2000:] for log in sorted(self.folder.glob("*.log")))

    def times(self, island, kind, since):
        return [event["t"] for event in self.events(island, kind) if event["t"] > since]

    def until_both_merge(self):
        since = time.time()
        rounds = lambda: [each for each in self.events(1, "round") if each["t"] > since and each["committed"]]
        self.until(lambda: sum(each["participants"] == [0, 1] for each in rounds()) >= 2)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "path, shape, ranks",
    [("gloo", "", 1), ("hub", "", 1), ("gloo", ", fragments = 2, overlap = 3", 2)],
    ids=["README", "hub", "two ranks"],
)
def test_a_fault_of_one_island_costs_the_other_seconds(tmp_path, corpus, path, shape, ranks):
    with ExitStack() as stack:
        run = Sites(stack, tmp_path, corpus, path, shape, ranks)
        peer = run.start(1)
        pauses, rejoins = {}, {}

        def restart(number):
            nonlocal peer
            peer.send_signal(number)
            peer.wait()
            since, peer = time.time(), run.start(1)
            run.until(lambda: run.times(1, "inner", since))
            rejoins[number.name] = run.times(1, "inner", since)[0] - run.times(1, "start", since)[0]

        def freeze():
            peer.send_signal(signal.SIGSTOP)
            time.sleep(15)
            peer.send_signal(signal.SIGCONT)

        def hang():
            (tmp_path / "hang-1").touch()
            since = time.time() + 5
            run.until(lambda: run.digests(0, since), within_s=75)  # island 0 merges alone
            (tmp_path / "hang-1").unlink()

        def cut():
            run.wan.set(0, 0.02, up=False)
            time.sleep(15)
            run.wan.set(0, 0.02)

        faults = {"kill": lambda: restart(signal.SIGKILL), "walltime": lambda: restart(signal.SIGUSR1)}
        faults |= {"freeze": freeze, "hang": hang} | ({} if run.has_hub else {"cut": cut})
        run.until_both_merge()
        for name, fault in faults.items():
            began = time.time()
            fault()
            run.until_both_merge()
            steps = [began, *run.times(0, "inner", began)]
            pauses[name] = max(later - earlier for earlier, later in pairwise(steps)) - STEP_S
            assert run.common_digests(began), name
        for process in (peer, run.process):
            process.send_signal(signal.SIGUSR1)
            process.wait()
    print(pauses, rejoins)
    assert audit_run([run.path]).problems == []
    assert max(pauses.values()) <= PAUSE_S, pauses
    assert max(rejoins.values()) <= REJOIN_S, rejoins
