"""Start, time and end the processes of one arm."""

import json
import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from benchmarks.gpu_throughput.job import VARIABLE, Job, Measured
from benchmarks.gpu_throughput.relay import Relay
from harness.ports import free_port
from torchtitan_diloco.util.process import Child

MODULE = "benchmarks.gpu_throughput.trainers"
HUB = {"transport.kind": "hub"}
STEPS_AFTER_SAVE = 7
LOOPBACK_BYTES_PER_S = 5e9

RUN_FILE = {
    "training.tokens": 10**10,
    "semi_sync.found": "wait_all",  # otherwise the second island would join during the timed steps
    "model.hf_assets_path": "bundled:bpe2048",
    "data.held_out": 0.0,  # plain TorchTitan does not validate either
    "job.require_hf_export": False,
    "job.base": f"{MODULE}:model",
}
"""What the README's file sets. The rest are the defaults."""
PEER = {"training.disable_cuda_graphs": True, "semi_sync.guard.mode": "off"}


@dataclass(frozen=True)
class Kind:
    function: str
    settings: dict[str, Any] = field(default_factory=dict)


KINDS = {
    "plain": Kind("plain"),
    "torchft": Kind("torchft", {"process_group": "nccl", "num_fragments": 1}),
    "torchft-streaming": Kind(
        "torchft", {"process_group": "nccl", "num_fragments": 2, "fragment_sync_delay": 2}
    ),
    "lighthouse": Kind("diloco"),
    "hub": Kind("diloco", HUB),
    "decoupled": Kind("diloco", HUB | {"semi_sync.method": "decoupled"}),
    "blocking": Kind("diloco", {"semi_sync.overlap": 0}),
    "save": Kind("diloco", {"checkpoint.async_mode": "async"}),
}
VARIANTS = ("slow", "graphs", "alone")


class Arm:
    """The islands of ``KIND[+VARIANT...]``. They import their modules at once, and train in ``run``."""

    def __init__(self, name: str, workspace: Path, job: Job, ranks: int) -> None:
        kind, *self._variants = name.split("+")
        self.name = name
        self.batch = job.batch
        self._ranks = ranks
        self.folder = workspace / name
        self.folder.mkdir()
        self._kind = KINDS[kind]
        self._job = replace(job, folder=str(self.folder), has_graphs="graphs" in self._variants)
        self._port = free_port()
        self._children: list[Child] = []
        self._relay: Relay | None = None
        self._islands = 2 if self._kind.function == "diloco" and "alone" not in self._variants else 1
        for island in range(self._islands):
            self._start_island(island, ranks)

    def _start_island(self, island: int, ranks: int) -> None:
        job = replace(
            self._job, is_peer=island > 0, has_peer=self._islands > 1, settings={"island.id": island}
        )
        if self._kind.function == "torchft":
            job = replace(job, fault_tolerance=self._kind.settings)
        if job.is_peer:
            job.settings |= PEER
        torchrun = ["-m", "torch.distributed.run", f"--nproc-per-node={ranks}", "--master-addr=127.0.0.1"]
        trainer = ["-m", "torchtitan.train", "--module", MODULE, "--config", self._kind.function]
        self._start([*torchrun, f"--master-port={free_port()}", *trainer], f"island-{island}", job)

    def _environment(self, job: Job) -> dict[str, str]:
        return os.environ | {
            VARIABLE: msgspec.json.encode(job).decode(),
            "PYTHONPATH": os.pathsep.join([os.environ.get("PYTHONPATH", ""), str(Path(__file__).parents[2])]),
            "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{self._port}",
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",  # as torchrun sets it for a node with several GPUs
        }

    def _start(self, words: list[str], name: str, job: Job) -> None:
        variables = self._environment(job)
        if name == "server":
            del variables["OMP_NUM_THREADS"]
        with open(self.folder / f"{name}.log", "wb") as log:
            command = [sys.executable, *words]
            options: dict[str, Any] = {"cwd": self.folder, "env": variables}
            self._children.append(
                Child(command, stdout=log, stderr=log, parent_death_signal=signal.SIGKILL, **options)
            )

    def is_ready(self) -> bool:
        is_waiting = all((self.folder / f"ready-{island}").exists() for island in range(self._islands))
        return is_waiting or self._has_failed()

    def _has_failed(self) -> bool:
        return any(child.poll() is not None for child in self._children)

    def run(self, slow_bytes_per_s: float, limit_s: float) -> Measured | None:
        """Train, and return the times, or None after a failure. The slow link has this rate in each direction."""
        rate = slow_bytes_per_s if "slow" in self._variants else 0.0
        self._start_server(rate)
        (self.folder / "turn").touch()
        result = self.folder / "measured.json"
        deadline = time.monotonic() + limit_s
        while not (result.exists() or self._has_failed() or time.monotonic() > deadline):
            if self._relay and (self.folder / "compiled").exists():  # the hub has the initial weights by now
                self._relay.limit(rate)
                self._relay = None
            time.sleep(0.05)
        self.end()
        return msgspec.json.decode(result.read_bytes(), type=Measured) if result.exists() else None

    def _start_server(self, rate: float) -> None:
        address = f"127.0.0.1:{self._port}"
        if self._kind.function == "torchft":
            serve = f"s = LighthouseServer(bind='{address}', min_replicas=1); time.sleep(3600)"
            self._start(
                ["-c", f"import time; from torchft._torchft import LighthouseServer; {serve}"],
                "server",
                self._job,
            )
        if self._kind.function != "diloco":
            return
        settings = RUN_FILE | self._kind.settings | {"semi_sync.num_islands": self._islands}
        if "checkpoint.async_mode" in settings:
            settings["checkpoint.interval"] = self._job.steps - STEPS_AFTER_SAVE
        if settings.get("transport.kind") == "hub":
            settings |= {"hub.bind": address, "transport.urls": [f"http://{address}"]}
            if rate:
                self._relay = Relay(self._port)
                (self.folder / "url-0").write_text(f"http://127.0.0.1:{self._relay.port}")
            server = ["hub", "serve"]
        else:
            settings |= {"lighthouse.address": f"http://{address}", "transport.max_rate": 8 * rate / 1e6}
            server = ["lighthouse"]
        lines = [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
        lines.append(f"data.sources = [{{ path = {json.dumps(str(self.folder.parent / 'corpus'))} }}]")
        (self.folder / "run.toml").write_text("\n".join(lines) + "\n")
        self._start(["-m", "torchtitan_diloco", *server, "run.toml"], "server", self._job)

    def planned_utilization(self, step_s: float, slow_bytes_per_s: float) -> float | None:
        """Return what `plan` predicts for the arm's file on this machine, or None if the arm is not this package's."""
        if self._kind.function != "diloco":
            return None
        cores = os.cpu_count()
        (self.folder / "sites").mkdir()
        profile = f'gpu = "H200 141 GB"\ngpus_per_node = {self._ranks}\ncpus_per_node = {cores}\n'
        (self.folder / "sites/here.toml").write_text(profile)
        rate = slow_bytes_per_s if "slow" in self._variants else LOOPBACK_BYTES_PER_S
        options = [
            "--site=here",
            f"--step-s={step_s}",
            f"--wan={8 * rate / 1e9:.3f}Gbit,0ms",
            f"--merge-threads={cores}",
        ]
        command = [sys.executable, "-m", "torchtitan_diloco", "plan", "run.toml", "--json", *options]
        printed = subprocess.check_output(command, cwd=self.folder, env=self._environment(self._job))
        plan = json.loads(printed)
        return plan["utilization"] / (1 - plan["saving_loss"])  # the arm ends before its saves would recur

    def end(self) -> None:
        for child in self._children:
            child.kill_tree()
