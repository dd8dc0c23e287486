"""Measure the goodput of two islands on an emulated wide-area link.

    python -m benchmarks.slow_link_goodput --results benchmarks/results/wan.json    # as root, Linux; 2 minutes per arm
    python -m benchmarks.slow_link_goodput --arms decoupled --rate 100

The islands train TorchTitan's llama3 debug model (6.16 M parameters) on the bundled text in float32, with 4 x 128 tokens
per step and H = 20. Each is one process in its own network namespace, and the hub or Lighthouse runs in the first.

    decoupled          Decoupled DiLoCo through a hub, with four fragments and int4
    diloco             Streaming DiLoCo over gloo, with four fragments, int4 and a rebased overlap of two steps
    diloco_fp32        the same with TorchFT's bytes, and an overlap of four steps
    torchft_delay_3    TorchFT's Streaming DiLoCo (see torchft_island.py), with four fragments and a sync delay of three steps
    torchft_delay_4    the same with the longest delay that TorchFT allows. The better of the two counts.
    blocking           DiLoCo in fp32, without fragments or overlap
    sync               fp32 gradient averaging at every step, for five steps

Goodput is the merged tokens over those that the islands could have trained in the same time, for every arm. It is below the
share of time spent training if results overwrite steps. Both leave out the first sync interval, which warms up, and the final
exchange, which no method can overlap.

Every inner step is padded to the same wall time (``debug.pace_step_seconds``), so that islands sharing cores do not
affect each other's timings. The machine's CPU utilization is printed and should stay below 60 %.
"""

import argparse
import contextlib
import json
import os
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from benchmarks.paired import busy, machine
from harness.emulated_wan import DEVICE, QUEUE_S, Wan, address
from harness.measured_settings import LOCAL_RUN
from harness.settings import Settings
from torchtitan_diloco import __version__
from torchtitan_diloco.config.parsing.overrides import as_arguments
from torchtitan_diloco.observe.reading import Event, EventTail, read_state

REPO = Path(__file__).parents[1]
CONFIG = REPO / "benchmarks" / "debugmodel.toml"
CORPUS = Path("outputs/data/kjv-bpe2048-128")  # as set in the configuration file
TOKENS_PER_STEP = 4 * 128
SYNC_EVERY = 20
ISLANDS = 2
SERVER = f"{address(0)}:29510"
SYNC_STEPS = 5  # of the sync arm, in which every step is an exchange

Words = dict[str, str]
STREAMING = {"semi_sync.fragments": "4", "semi_sync.overlap": "2", "semi_sync.codec.wire": "int4"}
ARMS: dict[str, Words] = {
    "decoupled": STREAMING | {"semi_sync.method": "decoupled", "transport.kind": "hub"},
    "diloco": STREAMING | {"semi_sync.apply": "rebase"},
    "diloco_fp32": {"semi_sync.fragments": "4", "semi_sync.overlap": "4", "semi_sync.apply": "rebase"},
    "torchft_delay_3": {"semi_sync.fragments": "4", "semi_sync.overlap": "3"},
    "torchft_delay_4": {"semi_sync.fragments": "4", "semi_sync.overlap": "4"},
    "blocking": {},
    "sync": {"semi_sync.method": "sync"},
}


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--rate", type=float, default=20.0, help="link rate in Mbit/s")
    parser.add_argument("--delay-ms", type=float, default=25.0, help="one-way link delay")
    parser.add_argument("--loss", type=float, default=0.0, help="fraction of packets dropped at random")
    parser.add_argument("--steps", type=int, default=100, help="inner steps, a multiple of 20")
    parser.add_argument("--pace", type=float, default=0.9, help="seconds per inner step")
    parser.add_argument("--streams", type=int, default=1, help="transport.streams of our DiLoCo arms")
    parser.add_argument("--results", type=Path, help="write each run's settings and figures here, as JSON")
    arguments = parser.parse_args(argv)
    if arguments.steps % SYNC_EVERY or arguments.steps < 4 * SYNC_EVERY:
        parser.error(f"--steps: a multiple of {SYNC_EVERY}, at least {4 * SYNC_EVERY}")
    if arguments.pace <= 0:
        parser.error("--pace must be positive")
    return arguments


# ---- one run ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Run:
    """All parameters that a run's results depend on."""

    arm: str
    rate_mbit: float
    delay_ms: float
    packet_loss: float
    steps: int
    pace_s: float
    streams: int

    @property
    def is_torchft(self) -> bool:
        return self.arm.startswith("torchft")

    @property
    def sync_every(self) -> int:
        return 1 if self.arm == "sync" else SYNC_EVERY


def utilization(run: Run, events: Sequence[Sequence[Event]]) -> float:
    """Return the share of time spent training, without the first and the last sync interval."""
    seconds = [
        event["seconds"]
        for own in events
        for event in own
        if event["event"] == "inner" and run.sync_every < event["step"] <= run.steps - run.sync_every
    ]
    return run.pace_s * len(seconds) / sum(seconds)


def goodput(run: Run, events: Sequence[Sequence[Event]]) -> float:
    """Return the merged tokens over those that the islands could have trained.

    Each fragment is measured from one of its commits to a later one, so that tokens still pending at either end cancel.
    """
    merged = 0
    seconds = 0.0
    for own in events:
        rounds = [e for e in own if e["event"] == "round" and e["committed"]]
        steady = [e for e in rounds if run.sync_every < e["step"] < run.steps]
        for fragment in {e["fragment"] for e in steady}:
            commits = [e for e in steady if e["fragment"] == fragment]
            merged += sum(e["tokens"] for e in commits[1:])
            seconds += commits[-1]["t"] - commits[0]["t"]
    islands_per_event = 1 if run.is_torchft else ISLANDS
    return merged / (islands_per_event * TOKENS_PER_STEP * seconds / run.pace_s)


def settings_of(run: Run) -> Settings:
    """Return the overrides of ``CONFIG`` that both islands share."""
    settings = LOCAL_RUN | {
        "job.dump_folder": "outputs",
        "job.name": "wan",
        "training.steps": str(run.steps),
        "metrics.log_freq": "1",
        "metrics.enable_tensorboard": "false",
        "checkpoint.enable": "false",
        "debug.pace_step_seconds": str(run.pace_s),
        "debug.enable_structured_logging": "false",
        "semi_sync.sync_every": str(run.sync_every),
        **ARMS[run.arm],
    }
    if not run.is_torchft and run.arm != "sync":
        settings["transport.streams"] = str(run.streams)
    return settings


def words_of(run: Run, island: int, lighthouse: str) -> list[str]:
    settings = settings_of(run) | {"island.id": str(island)}
    if run.arm == "decoupled":
        settings |= {"transport.urls": lighthouse, "transport.token_file": f"island-{island}.token"}
    else:
        settings["lighthouse.address"] = lighthouse
    return ["--job.config_file", str(CONFIG), *as_arguments(settings)]


def server_words(run: Run, folder: Path, bind: str) -> list[str]:
    """Return the command of the Lighthouse, or of the hub after writing its tokens."""
    if run.arm != "decoupled":
        return ["lighthouse", "--bind", bind]
    return [
        "hub",
        "serve",
        str(CONFIG),
        *as_arguments(settings_of(run) | {"transport.urls": f"http://{bind}"}),
        "--hub.bind",
        bind,
        *write_tokens(folder, ISLANDS),
    ]


def write_tokens(folder: Path, islands: int) -> list[str]:
    """Write each island's token file and the hub's list of tokens. Return the hub's option that names the list."""
    tokens = {f"island-{i}": secrets.token_hex(32) for i in range(islands)}
    files = {f"{name}.token": token for name, token in tokens.items()}
    files["tokens.toml"] = "".join(f'{name} = "{token}"\n' for name, token in tokens.items())
    for name, text in files.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(text)
    return ["--hub.tokens", "tokens.toml"]


def island_environment(host: str) -> dict[str, str]:
    """Return the environment of a single rank. Each island has its own loopback, so ports cannot collide."""
    return {
        **os.environ,
        "PYTHONPATH": str(REPO),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": DEVICE,
        "HF_HUB_OFFLINE": "1",
        "HF_DATASETS_OFFLINE": "1",
        "MASTER_ADDR": host,
        "MASTER_PORT": "29500",
        **dict.fromkeys(("RANK", "LOCAL_RANK"), "0"),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), "1"),
    }


@contextlib.contextmanager
def started(
    folder: Path, name: str, command: list[str], environment: dict[str, str]
) -> Iterator[psutil.Popen]:
    with (folder / f"{name}.log").open("w") as log:
        process = psutil.Popen(command, cwd=folder, env=environment, stdout=log, stderr=subprocess.STDOUT)
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()


def execute(run: Run, folder: Path) -> list[list[Event]]:
    """Train in ``folder`` and return each island's events. Raises RuntimeError if an island fails."""
    prepare_corpus(folder / CORPUS)
    trainer = "benchmarks.torchft_island" if run.is_torchft else "torchtitan_diloco.train"
    islands = [[trainer, *words_of(run, island, f"http://{SERVER}")] for island in range(ISLANDS)]
    with Wan(ISLANDS, run.rate_mbit * 1e6, run.delay_ms / 1000, None, run.packet_loss) as wan:
        return train_on(wan, folder, server_words(run, folder, SERVER), islands)


def train_on(
    wan: Wan,
    folder: Path,
    server: list[str],
    islands: Sequence[list[str]],
    first_site: int = 0,
    watch: Callable[[list[list[Event]]], None] = lambda _: None,
) -> list[list[Event]]:
    """Run one island at each site, and return their events. Raises RuntimeError if an island fails.

    Args:
        server: The package's command for the Lighthouse or the hub, which runs at site 0.
        islands: Each island's module and arguments. They must write to ``outputs/wan``.
        first_site: The site of island 0.
        watch: Called about four times a second with the events so far.
    """
    outputs = [folder / "outputs" / "wan" / f"island-{i}" for i in range(len(islands))]
    tails = [EventTail(output / "events.jsonl") for output in outputs]
    events: list[list[Event]] = [[] for _ in islands]

    def read_events() -> list[list[Event]]:
        for own, tail in zip(events, tails, strict=True):
            own.extend(tail.read())
        return events

    with contextlib.ExitStack() as stack:

        def start(site: int, name: str, words: list[str]) -> psutil.Popen:
            command = wan.command(site, [sys.executable, "-m", *words])
            return stack.enter_context(started(folder, name, command, island_environment(wan.address(site))))

        start(0, "server", ["torchtitan_diloco", *server])
        processes = [start(first_site + i, f"island-{i}", words) for i, words in enumerate(islands)]
        while None in (codes := [process.poll() for process in processes]) and not any(codes):
            watch(read_events())
            time.sleep(0.25)
    for i, output in enumerate(outputs):
        state = read_state(output)
        if codes[i] or (not any(codes) and (state is None or state.state != "done")):
            raise RuntimeError(f"island {i} failed:\n{(folder / f'island-{i}.log').read_text()[-4000:]}")
    return read_events()


def prepare_corpus(folder: Path) -> None:
    from torchtitan_diloco.data.preparing.prepare import prepare

    prepare(["bundled:kjv"], "bundled:bpe2048", 128, folder)


# ---- all runs --------------------------------------------------------------------------------------------------------


def plan(arguments: argparse.Namespace) -> list[Run]:
    return [
        Run(
            arm=arm,
            rate_mbit=arguments.rate,
            delay_ms=arguments.delay_ms,
            packet_loss=arguments.loss,
            steps=SYNC_STEPS if arm == "sync" else arguments.steps,
            pace_s=arguments.pace,
            streams=arguments.streams,
        )
        for arm in arguments.arms
    ]


def measure(run: Run) -> dict[str, Any]:
    """Return the run's settings and figures."""
    before = psutil.cpu_times()
    with tempfile.TemporaryDirectory() as folder:
        events = execute(run, Path(folder))
    return asdict(run) | {
        "settings": settings_of(run),
        "goodput": round(goodput(run, events), 4),
        "utilization": round(utilization(run, events), 4),
        "machine_cpu": round(busy(before, psutil.cpu_times()), 4),
    }


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    setup = {
        "command": shlex.join(["python", "-m", "benchmarks.slow_link_goodput", *argv]),
        "machine": machine(),
        "version": __version__,
        "packages": {name: version(name) for name in ("torch", "torchtitan", "torchft")},
        "queue_s": QUEUE_S,
        "tcp": Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip(),
    }
    for name, value in setup.items():
        print(f"{name}: {value}")
    print("\n| Arm | Goodput | Time spent training | Processors busy |\n|---|---|---|---|", flush=True)
    runs = []
    for run in plan(arguments):
        row = measure(run)
        print(
            f"| {run.arm} | {row['goodput']:.1%} | {row['utilization']:.1%} | {row['machine_cpu']:.0%} |",
            flush=True,
        )
        runs.append(row)
        if arguments.results is not None:
            arguments.results.write_text(json.dumps(setup | {"runs": runs}, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
