"""Measure exchange time, utilization and slowdown for two islands on an emulated wide-area link.

    python -m benchmarks.wan                                           # as root, Linux; about an hour
    python -m benchmarks.wan --arms plain --rates 100 --repeats 1      # two minutes

The islands train TorchTitan's llama3 debug model (6.16 M parameters) on the bundled text in float32, with 4 x 128 tokens
per step and H = 20. Each is one process in its own network namespace, and a Lighthouse runs in the first. The arms are:

    torchft      TorchTitan's experiments/torchft DiLoCo, fp32
    plain        ours: fp32, one fragment, blocking
    streaming    ours: 4 fragments in turn, fp4, overlapped with a few steps of training
    decoupled    the same with Decoupled DiLoCo, through a hub at the first island (only with --arms)
    gossip       GlobalM1LocalM2 with fp4 (only with --arms)
    sync         fp32 gradient averaging at every step, for three steps (only with --arms)

Every inner step is padded to the same wall time (``debug.pace_step_seconds``), so that islands sharing cores do not
affect each other's timings. The run's total CPU utilization is printed and should stay below 60 %.
"""

import argparse
import contextlib
import json
import os
import secrets
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from benchmarks.emulated_wan import DEVICE, QUEUE_S, Wan
from benchmarks.paired import machine
from torchtitan_diloco.observe.reading import EventTail, read_state

REPO = Path(__file__).parents[1]
CONFIG = REPO / "benchmarks" / "debugmodel.toml"
CORPUS = Path("outputs/data/kjv-bpe2048-128")  # as set in the configuration file
PARAMETERS = 6_163_712
SYNC_EVERY = 20
ISLANDS = 2
SYNC_STEPS = 3  # of the sync arm, in which every step is an exchange
TAIL_STEPS = 20
"""The final loss is the mean over the last steps of both islands: one window, as single batches differ by more than arms."""

Words = dict[str, str]
ARMS: dict[str, Words] = {
    "torchft": {},
    "plain": {"semi_sync.codec.wire": "fp32"},
    "streaming": {"semi_sync.codec.wire": "fp4_e3m0", "semi_sync.fragments": "4"},
}
DEFAULT_ARMS = list(ARMS)
ARMS["decoupled"] = ARMS["streaming"] | {"semi_sync.method": "decoupled", "transport.kind": "hub"}
ARMS["gossip"] = {"semi_sync.method": "gossip", "semi_sync.codec.wire": "fp4_e3m0"}
ARMS["sync"] = {"semi_sync.method": "sync"}


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=DEFAULT_ARMS)
    parser.add_argument("--rates", nargs="+", type=float, default=[100.0, 20.0], help="link rates in Mbit/s")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--steps", type=int, default=100, help="inner steps, a multiple of 20")
    parser.add_argument("--pace", type=float, default=0.9, help="seconds per inner step")
    parser.add_argument("--delay-ms", type=float, default=25.0, help="one-way link delay")
    parser.add_argument("--overlap", type=int, default=2, help="tau of the streaming arm, in steps")
    parser.add_argument("--congestion", help="TCP congestion control (default: the system's)")
    parser.add_argument("--loss", type=float, default=0.0, help="fraction of packets dropped at random")
    parser.add_argument("--streams", type=int, default=1, help="transport.streams of our arms")
    parser.add_argument("--results", type=Path, help="file of finished runs, which are not repeated")
    parser.add_argument("--summary", type=Path, help="write each run's settings and figures here, as JSON")
    parser.add_argument("--limited-only", action="store_true", help="skip the run on an unlimited link")
    arguments = parser.parse_args(argv)
    if arguments.steps % SYNC_EVERY or arguments.steps < 3 * SYNC_EVERY:
        parser.error(f"--steps: a multiple of {SYNC_EVERY}, at least {3 * SYNC_EVERY}")
    if not 0 < arguments.overlap < SYNC_EVERY // 4:
        parser.error(f"--overlap: from 1 to {SYNC_EVERY // 4 - 1}")
    return arguments


# ---- one run ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Run:
    """All parameters that a run's results depend on."""

    arm: str
    rate_mbit: float  # 0 = unlimited, and without delay
    repeat: int
    steps: int
    pace_s: float
    delay_ms: float
    overlap: int
    congestion: str
    loss: float = 0.0
    streams: int = 1


@dataclass(slots=True)
class Result:
    """Measurements of a run. Lists are indexed by island, then by step or slot.

    Attributes:
        cpu: Fraction of all cores used by the run's processes during training.
        machine_cpu: Fraction used by all processes.
        stolen: Fraction taken by other virtual machines. More than a few percent invalidates the results.
        every: Steps per sync interval.
        pace_s: The inner step's duration, used if every step has an exchange.
    """

    seconds: list[list[float]]
    losses: list[list[float]]
    rounds: list[list[dict[str, Any]]]
    wall_s: float
    cpu: float
    machine_cpu: float
    stolen: float
    every: int = SYNC_EVERY
    pace_s: float = 0.0

    def steady(self) -> Iterator[tuple[list[float], list[float]]]:
        """Return each island's step times without and with an exchange, excluding the first (warm-up) window."""
        for steps in self.seconds:
            yield (
                [s for i, s in enumerate(steps, 1) if i > self.every and i % self.every],
                [s for i, s in enumerate(steps, 1) if i > self.every and i % self.every == 0],
            )

    @property
    def step_s(self) -> float:
        """Duration of an inner step without an exchange."""
        return statistics.median([s for without, _ in self.steady() for s in without] or [self.pace_s])

    @property
    def stall_s(self) -> float:
        """Time for which an exchange blocks training."""
        return statistics.mean(s for _, exchanged in self.steady() for s in exchanged) - self.step_s

    @property
    def utilisation(self) -> float:
        """Fraction of time spent in inner steps."""
        every = [s for without, exchanged in self.steady() for s in (*without, *exchanged)]
        return self.step_s * len(every) / sum(every)

    @property
    def sustained(self) -> float:
        """Utilization without the first sync interval (warm-up) and the last, whose exchange no method can overlap."""
        counted = [s for steps in self.seconds for s in steps[self.every : -self.every]]
        return self.step_s * len(counted) / sum(counted)

    @property
    def exchange_s(self) -> float:
        """Time from the later island's offer to the slot's outcome, excluding the first window (our arms only)."""
        slots: dict[int, list[float]] = {}
        for event in (e for mine in self.rounds for e in mine if e["step"] > self.every and e["committed"]):
            slots.setdefault(event["round"], []).append(event["exchange_s"])
        return statistics.mean(min(both) for both in slots.values())

    @property
    def loss(self) -> float:
        return statistics.mean(x for losses in self.losses for x in losses[-TAIL_STEPS:])


def settings_of(run: Run) -> Words:
    """Return the overrides of ``CONFIG`` that both islands share."""
    settings = {
        "job.dump_folder": "outputs",
        "job.name": "wan",
        "training.steps": str(run.steps),
        "metrics.log_freq": "1",
        "metrics.enable_tensorboard": "false",
        "checkpoint.enable": "false",
        "debug.pace_step_seconds": str(run.pace_s),
        "debug.enable_structured_logging": "false",
        **ARMS[run.arm],
    }
    if run.arm != "sync":
        settings["semi_sync.sync_every"] = str(SYNC_EVERY)
    if run.arm in ("streaming", "decoupled"):
        settings["semi_sync.overlap"] = str(run.overlap)
    if run.arm not in ("torchft", "sync"):
        settings["transport.streams"] = str(run.streams)
    return settings


def words_of(run: Run, island: int, lighthouse: str) -> list[str]:
    settings = settings_of(run) | {"island.id": str(island)}
    if run.arm == "decoupled":
        settings |= {"transport.urls": lighthouse, "transport.token_file": f"island-{island}.token"}
    else:
        settings["lighthouse.address"] = lighthouse
    return ["--job.config_file", str(CONFIG), *(w for k, v in settings.items() for w in (f"--{k}", v))]


def server_words(run: Run, folder: Path, bind: str) -> list[str]:
    """Return the command of the Lighthouse, or of the hub after writing its tokens."""
    if run.arm != "decoupled":
        return ["lighthouse", "--bind", bind]
    tokens = {f"island-{i}": secrets.token_hex(32) for i in range(ISLANDS)}
    files = {f"{name}.token": token for name, token in tokens.items()}
    files["tokens.toml"] = "".join(f'{name} = "{token}"\n' for name, token in tokens.items())
    for name, text in files.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(text)
    return [
        "syncer",
        str(CONFIG),
        "--job.name",
        "wan",
        "--syncer.bind",
        bind,
        "--syncer.tokens",
        "tokens.toml",
    ]


def island_environment(address: str) -> dict[str, str]:
    """Return the environment of a single rank. Each island has its own loopback, so ports cannot collide."""
    return {
        **os.environ,
        "PYTHONPATH": str(REPO),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": DEVICE,
        "HF_HUB_OFFLINE": "1",
        "HF_DATASETS_OFFLINE": "1",
        "MASTER_ADDR": address,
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


class CpuMeter:
    """CPU time of some processes, and of the machine, from the first to the latest reading."""

    def __init__(self, processes: Sequence[psutil.Process]) -> None:
        self._processes = processes
        self._first = self._latest = self._read()

    def _read(self) -> tuple[float, float, float, float]:
        own = sum(sum(p.cpu_times()[:2]) for p in self._processes)
        times = psutil.cpu_times()
        return time.monotonic(), own, sum(times) - times.idle - times.iowait - times.steal, times.steal

    def look(self) -> None:
        with contextlib.suppress(psutil.Error):  # a process has exited: keep the previous reading
            self._latest = self._read()

    def shares(self) -> dict[str, float]:
        """Return the CPU fractions under their ``Result`` field names."""
        seconds, *used = (b - a for a, b in zip(self._first, self._latest, strict=True))
        names = ("cpu", "machine_cpu", "stolen")
        return {name: u / seconds / os.cpu_count() for name, u in zip(names, used, strict=True)}


def execute(run: Run, folder: Path) -> Result:
    """Start all processes, wait for them and read their results. Raise RuntimeError if an island fails."""
    limited = run.rate_mbit > 0
    with contextlib.ExitStack() as stack:
        wan = stack.enter_context(
            Wan(
                ISLANDS,
                run.rate_mbit * 1e6,
                run.delay_ms / 1000 if limited else 0.0,
                None if run.congestion == "default" else run.congestion,
                run.loss if limited else 0.0,
            )
        )
        lighthouse = f"http://{wan.address(0)}:29510"
        python = [sys.executable, "-m", "torchtitan_diloco"]
        processes = [
            psutil.Process(wan.pid),
            stack.enter_context(
                started(
                    folder,
                    "lighthouse",
                    wan.command(0, [*python, *server_words(run, folder, f"{wan.address(0)}:29510")]),
                    island_environment(wan.address(0)),
                )
            ),
        ]
        trainer = "benchmarks.torchft_island" if run.arm == "torchft" else "torchtitan_diloco.train"
        islands = [
            stack.enter_context(
                started(
                    folder,
                    f"island-{i}",
                    wan.command(i, [sys.executable, "-m", trainer, *words_of(run, i, lighthouse)]),
                    island_environment(wan.address(i)),
                )
            )
            for i in range(ISLANDS)
        ]
        tails = [
            EventTail(folder / "outputs" / "wan" / f"island-{i}" / "events.jsonl") for i in range(ISLANDS)
        ]
        events: list[list[dict[str, Any]]] = [[] for _ in islands]
        meter = None
        while any(process.poll() is None for process in islands):
            time.sleep(0.25)
            for seen, tail in zip(events, tails, strict=True):
                seen.extend(tail.read())
            if any(process.poll() for process in islands):
                break
            if meter is not None:
                meter.look()
            elif all(any(e["event"] == "inner" for e in seen) for seen in events):
                meter = CpuMeter([*processes, *islands])
        for seen, tail in zip(events, tails, strict=True):
            seen.extend(tail.read())
        for i, process in enumerate(islands):
            state = read_state(folder / "outputs" / "wan" / f"island-{i}")
            if process.poll() or state is None or state.state != "done" or meter is None:
                raise RuntimeError(f"island {i} failed:\n{(folder / f'island-{i}.log').read_text()[-4000:]}")
    return summary(run, events, meter.shares())


def summary(run: Run, events: list[list[dict[str, Any]]], cpu: dict[str, float]) -> Result:
    inner = [[e for e in seen if e["event"] == "inner"] for seen in events]
    kept = ("step", "round", "committed", "exchange_s", "stall_s", "bytes_sent", "tokens")
    return Result(
        seconds=[[e["seconds"] for e in mine] for mine in inner],
        losses=[[e["loss"] for e in mine] for mine in inner],
        rounds=[[{k: e[k] for k in kept} for e in seen if e["event"] == "round"] for seen in events],
        wall_s=max(mine[-1]["t"] - mine[0]["t"] for mine in inner),
        every=1 if run.arm == "sync" else SYNC_EVERY,
        pace_s=run.pace_s,
        **cpu,
    )


# ---- all runs --------------------------------------------------------------------------------------------------------


def plan(arguments: argparse.Namespace) -> list[Run]:
    """Order the runs so that compared runs are adjacent, and reverse their order in each repeat."""
    runs = []
    for repeat in range(arguments.repeats):
        rates = arguments.rates if arguments.limited_only else [0.0, *arguments.rates]
        for rate in reversed(rates) if repeat % 2 else rates:
            for arm in arguments.arms:
                if rate or arm == "streaming":  # the other arms are compared with the link's limit
                    steps = SYNC_STEPS if arm == "sync" else arguments.steps
                    runs.append(
                        Run(
                            arm, rate, repeat, steps, arguments.pace, arguments.delay_ms,
                            arguments.overlap, arguments.congestion or "default", arguments.loss,
                            1 if arm in ("torchft", "sync") else arguments.streams,
                        )
                    )  # fmt: skip
    return runs


def earlier_results(path: Path | None) -> dict[Run, Result]:
    if path is None or not path.exists():
        return {}
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    return {Run(**line["run"]): Result(**line["result"]) for line in lines}


def measure(arguments: argparse.Namespace) -> dict[Run, Result]:
    done = earlier_results(arguments.results)
    with tempfile.TemporaryDirectory() as name:
        corpus = Path(name) / "corpus"
        for run in plan(arguments):
            if run in done:
                continue
            if not corpus.exists():
                prepare_corpus(corpus)
            folder = Path(name) / f"{run.arm}-{run.rate_mbit:g}-{run.repeat}"
            (folder / CORPUS.parent).mkdir(parents=True)
            (folder / CORPUS).symlink_to(corpus)
            done[run] = result = execute(run, folder)
            print(line(run, result), flush=True)
            if arguments.results is not None:
                with arguments.results.open("a") as file:
                    file.write(json.dumps({"run": asdict(run), "result": asdict(result)}) + "\n")
    return {run: done[run] for run in plan(arguments)}


def prepare_corpus(folder: Path) -> None:
    from torchtitan_diloco.data.preparing.prepare import prepare

    prepare(["bundled:kjv"], "bundled:bpe2048", 128, folder)


def wire_limit_s(rate_mbit: float) -> float:
    """Seconds in which the link carries all parameters in float32 once; both directions at the same time."""
    return 4 * PARAMETERS * 8 / (rate_mbit * 1e6)


def line(run: Run, result: Result) -> str:
    link = f"{run.rate_mbit:g} Mbit/s" if run.rate_mbit else "unlimited"
    return (
        f"{run.arm:10} {link:>11} #{run.repeat}  wall {result.wall_s:6.1f} s  stall {result.stall_s:6.2f} s an exchange  "
        f"utilisation {100 * result.utilisation:5.1f} %  loss {result.loss:.4f}  "
        f"CPU {100 * result.cpu:.0f} % (machine {100 * result.machine_cpu:.0f} %, stolen {100 * result.stolen:.0f} %)"
    )


def report(arguments: argparse.Namespace, argv: Sequence[str], results: dict[Run, Result]) -> None:
    versions = ", ".join(f"{name} {version(name)}" for name in ("torch", "torchtitan", "torchft"))
    print(f"\ncommand: {shlex.join(['python', '-m', 'benchmarks.wan', *argv])}")
    print(f"machine: {machine()}; {versions}")
    print(
        f"link: {arguments.delay_ms:g} ms each way, queue {1000 * QUEUE_S:g} ms, TCP {congestion_control(arguments)}; "
        f"{arguments.steps} steps of {arguments.pace:g} s, H = {SYNC_EVERY}, {arguments.repeats} repeats; "
        f"loss {100 * arguments.loss:g} %, {arguments.streams} streams"
    )
    for run, result in results.items():
        print(line(run, result))
    print("\nmedian (lowest to highest):")
    for rate in arguments.rates:
        print(f"{rate:g} Mbit/s, on which an fp32 exchange takes {wire_limit_s(rate):.2f} s at least")
        for arm in arguments.arms:
            for figure, values in figures(arm, rate, results):
                print(f"  {arm:10} {figure:45} {spread(values)}")


def figures(arm: str, rate: float, results: dict[Run, Result]) -> Iterator[tuple[str, list[float]]]:
    """Return an arm's metrics at one rate, each with one value per repeat."""

    def repeats(arm: str, rate: float) -> dict[int, Result]:
        return {run.repeat: r for run, r in results.items() if (run.arm, run.rate_mbit) == (arm, rate)}

    mine, limit = repeats(arm, rate), wire_limit_s(rate)
    yield "s without training, an exchange", [r.stall_s for r in mine.values()]
    yield "utilisation, %", [100 * r.utilisation for r in mine.values()]
    yield "utilisation in steady state, %", [100 * r.sustained for r in mine.values()]
    if arm not in ("torchft", "sync"):  # an event of sync covers several exchanges
        yield "s from offer to outcome", [r.exchange_s for r in mine.values()]
    if arm in ("torchft", "plain", "sync"):
        yield "s without training, over the wire limit", [r.stall_s / limit for r in mine.values()]
    if arm == "plain":
        yield "s from offer to outcome, over the wire limit", [r.exchange_s / limit for r in mine.values()]
    if arm == "streaming":
        free, plain = repeats("streaming", 0.0), repeats("plain", rate)
        if free:
            yield (
                "wall time, over that with an unlimited link",
                [r.wall_s / free[i].wall_s for i, r in mine.items()],
            )
        if plain:
            yield "final loss, over plain's", [r.loss / plain[i].loss for i, r in mine.items()]


def write_summary(arguments: argparse.Namespace, argv: Sequence[str], results: dict[Run, Result]) -> None:
    runs = [
        asdict(run)
        | {"settings": settings_of(run), "utilization": round(result.sustained, 4)}
        | {"utilization_with_last_step": round(result.utilisation, 4)}
        | {name: round(getattr(result, name), 4) for name in ("step_s", "stall_s", "loss", "machine_cpu")}
        | {
            "packet_loss": run.loss,
            "exchange_s": None if run.arm in ("torchft", "sync") else round(result.exchange_s, 4),
        }
        for run, result in results.items()
    ]
    content = {
        "command": shlex.join(["python", "-m", "benchmarks.wan", *argv]),
        "machine": machine(),
        "config": str(CONFIG.relative_to(REPO)),
        "parameters": PARAMETERS,
        "islands": ISLANDS,
        "queue_s": QUEUE_S,
        "tcp": congestion_control(arguments),
        "runs": runs,
    }
    arguments.summary.write_text(json.dumps(content, indent=2) + "\n")


def congestion_control(arguments: argparse.Namespace) -> str:
    return arguments.congestion or Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()


def spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):7.3f} ({min(values):.3f} to {max(values):.3f})"


def main(argv: Sequence[str]) -> int:
    arguments = parse(argv)
    results = measure(arguments)
    report(arguments, argv, results)
    if arguments.summary is not None:
        write_summary(arguments, argv, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
