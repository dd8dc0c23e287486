"""Repeat the utilization figures of Factored Gossip DiLoCo (arXiv 2606.22768) with real trainers on slow links.

    python -m benchmarks.gossip_utilization --results benchmarks/results/gossip.json    # as root, Linux
    python -m benchmarks.gossip_utilization --arms global_m1 --links 53

The paper has H = 100, and links on which blocking DiLoCo trains 36% and 53% of the time. Here a link is named after that
share. Its rate makes an all-reduce in fp32 take as long, compared with H steps, as in the paper. All traffic that
leaves an island shares that rate. The Lighthouse has a link of its own.

Each island is one process in its own network namespace, and sleeps pad its steps to the same time. Utilization is the time of
the steps over the time between the ends of the first and the last round. The first round warms up, and has no Mix1.
The *ideal* figure assumes that every method uses a link as well as DiLoCo does. For eight islands, it equals the paper's.

With up to four islands, our DiLoCo sends whole deltas to every peer. Only with more does it send the bytes of an all-reduce.
"""

import argparse
import json
import shlex
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.failing_island import FAILED, INTACT
from benchmarks.paired import busy, machine
from benchmarks.slow_link_goodput import SERVER, train_on
from benchmarks.speed_up.report import header, row
from harness.emulated_wan import Wan
from harness.measured_settings import LOCAL_RUN
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.overrides import as_arguments
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.observe.reading import Event
from torchtitan_diloco.workflows.plan.model_size import parameter_count

CONFIG = Path(__file__).with_suffix(".toml")
BASE = load_config(CONFIG).config
MODEL_BYTES = 4 * parameter_count(BASE)
SYNC_EVERY = BASE.semi_sync.sync_every
LINKS = (36, 53)
"""The percentage of the time that blocking DiLoCo trains on each of the paper's links."""
IDLE_BYTES_PER_S = 8000
"""The heartbeats, probes and quorum requests of each of six islands."""
EFFICIENCY = 0.84
"""The share of the remaining rate that carries parameters. It is fitted to blocking DiLoCo, which defines the links."""
UNLIMITED = 0.0
DELAY_S = 0.001
"""One way. The paper's utilization is simulated from the bandwidth alone."""
QUEUE_S = 0.25
"""Long enough for some dozens of packets at these low rates."""
CONGESTION = "reno"
"""BBR ignores losses, and its flows then starve each other in so small a queue."""


@dataclass(frozen=True)
class Arm:
    """A method. Without ``mix2``, it is blocking DiLoCo. ``failing`` is the share of transfers that fail."""

    mix2: str | None = None
    failing: float = 0.0


ARMS = {
    "diloco": Arm(),
    "global_m1": Arm("none"),
    "global_m1_local_m2": Arm("pair"),
    "global_m1_local_m2_failing": Arm("pair", failing=0.05),
}


@dataclass(frozen=True)
class Run:
    """All parameters that a run's results depend on."""

    arm: str
    link: int
    islands: int
    rounds: int
    pace_s: float

    @property
    def training_s(self) -> float:
        """The time of one round's steps."""
        return SYNC_EVERY * self.pace_s

    @property
    def all_reduce_s(self) -> float:
        return self.training_s * (100 / self.link - 1)

    @property
    def model_s(self) -> float:
        """The time to send the model once. In an all-reduce, each of M islands sends it 2 (M - 1) / M times."""
        return self.all_reduce_s * self.islands / (2 * (self.islands - 1))

    @property
    def rate(self) -> float:
        """In bit/s of IP packets."""
        return 8 * (MODEL_BYTES / self.model_s / EFFICIENCY + IDLE_BYTES_PER_S)


def ideal(run: Run) -> float:
    """Return the utilization if each byte takes as long as in the all-reduce that defines the link."""
    arm = ARMS[run.arm]
    attempts = 1 / (1 - arm.failing)
    if arm.mix2 is None:
        return run.training_s / (run.training_s + run.all_reduce_s)
    with_mix1_s = max(run.training_s, attempts * run.all_reduce_s)
    mix2_s = attempts * run.model_s if arm.mix2 == "pair" else 0.0
    return run.training_s / (with_mix1_s + mix2_s)


def measured_rounds(run: Run, events: Sequence[Event]) -> list[Event]:
    """Return an island's `round` events, without gossip's final average."""
    return [event for event in events if event["event"] == "round" and event["committed"]][: run.rounds]


def is_under_way(run: Run, events: Sequence[Sequence[Event]]) -> bool:
    """Whether all islands have joined, and one has a measured round left. Otherwise a slow link would only cost time."""
    have_joined = all(any(event["event"] == "join" for event in own) for own in events)
    return have_joined and any(len(measured_rounds(run, own)) < run.rounds for own in events)


def utilization(run: Run, rounds: Sequence[Sequence[Event]]) -> float:
    """Return the share of time spent training, from each island's `measured_rounds`."""
    seconds = sum(own[-1]["t"] - own[0]["t"] for own in rounds)
    return run.training_s * sum(len(own) - 1 for own in rounds) / seconds


def island_words(run: Run, island: int) -> list[str]:
    """Return an island's module and arguments."""
    arm = ARMS[run.arm]
    settings = LOCAL_RUN | {
        "lighthouse.heartbeat_timeout_s": BASE.lighthouse.heartbeat_timeout_s,
        "training.steps": run.rounds * SYNC_EVERY,
        "debug.pace_step_seconds": run.pace_s,
        "lighthouse.address": f"http://{SERVER}",
        "island.id": island,
        "semi_sync.num_islands": run.islands,
        "semi_sync.method": "gossip" if arm.mix2 else "diloco",
    }
    if arm.mix2:
        settings["semi_sync.gossip.mix2"] = arm.mix2
        # The probe's 0.1 MB per peer matter only beside so small a model.
        settings["semi_sync.gossip.js_probe_every"] = 0
    else:
        settings["transport.streams"] = 1
    module = ["torchtitan_diloco.train"]
    if arm.failing:
        module = ["benchmarks.failing_island", str(arm.failing), str(island)]
    return [*module, "--job.config_file", str(CONFIG), *as_arguments(settings)]


def measure(run: Run, folder: Path) -> dict[str, Any]:
    """Train in ``folder``, and return the run's settings and figures. Raises RuntimeError if an island fails."""
    prepare(["bundled:kjv"], BASE.model.hf_assets_path, BASE.training.seq_len, folder / "corpus")
    islands = [island_words(run, island) for island in range(run.islands)]
    lighthouse = ["lighthouse", str(CONFIG), "--bind", SERVER]
    before = psutil.cpu_times()
    with Wan(run.islands + 1, congestion=CONGESTION, shared_uplink=True, queue_s=QUEUE_S) as wan:

        def set_rate(events: list[list[Event]]) -> None:
            wan.set(run.rate if is_under_way(run, events) else UNLIMITED, DELAY_S)

        events = train_on(wan, folder, lighthouse, islands, first_site=1, watch=set_rate)
    rounds = [measured_rounds(run, own) for own in events]
    logs = "".join(path.read_text() for path in folder.glob("island-*.log"))
    figures = {
        "rate_mbit": round(run.rate / 1e6, 3),
        "utilization": round(utilization(run, rounds), 4),
        "ideal": round(ideal(run), 4),
        "missed_partners": sum(len(event.get("missed", ())) for own in rounds for event in own),
        "machine_cpu": round(busy(before, psutil.cpu_times()), 4),
    }
    if ARMS[run.arm].failing:
        figures |= {"failed_transfers": logs.count(FAILED), "intact_transfers": logs.count(INTACT)}
    return asdict(run) | figures


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--links", nargs="+", type=int, choices=LINKS, default=LINKS)
    parser.add_argument("--islands", type=int, default=6, help="an even number; the paper has 8")
    parser.add_argument("--rounds", type=int, default=3, help="of which the first is not measured")
    parser.add_argument("--pace", type=float, default=0.25, help="seconds per inner step")
    parser.add_argument("--results", type=Path, help="write each run's settings and figures here, as JSON")
    options = parser.parse_args(argv)
    if options.islands < 2 or options.islands % 2:
        parser.error("--islands must be even and at least 2, so that every island has a partner")
    if options.rounds < 2:
        parser.error("--rounds must be at least 2")
    if options.pace <= 0:
        parser.error("--pace must be positive")
    return options


def main(argv: Sequence[str]) -> None:
    options = parse(argv)
    setup = {
        "command": shlex.join(["python", "-m", "benchmarks.gossip_utilization", *argv]),
        "machine": machine(),
    }
    print(
        *header("Arm", "Link", "Utilization", "Ideal", "Missed partners", "Processors busy"),
        sep="\n",
        flush=True,
    )
    runs = []
    for arm in options.arms:
        for link in options.links:
            with tempfile.TemporaryDirectory() as folder:
                result = measure(Run(arm, link, options.islands, options.rounds, options.pace), Path(folder))
            shares = (f"{result[key]:.1%}" for key in ("utilization", "ideal"))
            print(
                row(arm, link, *shares, result["missed_partners"], f"{result['machine_cpu']:.0%}"), flush=True
            )
            runs.append(result)
            if options.results is not None:
                options.results.write_text(json.dumps(setup | {"runs": runs}, indent=2) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
