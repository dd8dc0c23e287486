"""Send real signals to real trainers, as ``tests.helpers.forked_ranks`` cases. Island jobs fork from the case's process."""

import json
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import psutil
import torch
from torch.utils.data import DataLoader, IterableDataset

from harness.events import events
from harness.ports import free_port
from tests.helpers import tiny
from tests.helpers.jobs import EndlessLoader
from tests.helpers.phase_faults import FaultyDrainFlag, inject_fault
from tests.helpers.random_signals import LONG_S, ended
from torchtitan_diloco.config.schema.diloco import (
    IslandConfig,
    LighthouseConfig,
    SemiSyncConfig,
    TransportConfig,
)
from torchtitan_diloco.errors import Resumable
from torchtitan_diloco.exchange.gloo.control_plane import Outbox
from torchtitan_diloco.exchange.memory import MemoryTransport
from torchtitan_diloco.exchange.peer.messages import Confirm
from torchtitan_diloco.exchange.transport import Hello, Joined, Outcome
from torchtitan_diloco.island.lifecycle.drain import Phase
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.outer.state import OuterState
from torchtitan_diloco.store.commit_marker import last_checkpoint
from torchtitan_diloco.titan import method_setup
from torchtitan_diloco.titan.api import BaseDataLoader
from torchtitan_diloco.titan.checkpoint import saving
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager
from torchtitan_diloco.titan.metrics import IslandMetrics
from torchtitan_diloco.titan.validation import IslandValidator
from torchtitan_diloco.trainer import DiLoCoTrainer
from torchtitan_diloco.util.process import die_with_parent

PHASES: tuple[Phase, ...] = get_args(Phase)
TERM, USR1, KILL = signal.SIGTERM, signal.SIGUSR1, signal.SIGKILL
NOTICE_S = 10.0
"""torch's DataLoader workers check every 5 s whether the trainer is alive."""
SLOW = "slow"
"""While this file exists, the other island delays its confirmation."""


def trainer_of(folder: Path, **options: Any) -> DiLoCoTrainer:
    """Build a trainer that runs indefinitely and saves every third step."""
    chosen: dict[str, Any] = {
        "semi_sync": SemiSyncConfig(sync_every=2),
        "transport": TransportConfig(kind="memory"),
        "checkpoint": IslandCheckpointManager.Config(enable=True, interval=3),
        **options,
    }
    config = tiny.tiny_trainer_config(
        DiLoCoTrainer.Config,
        steps=100_000,
        layers=1,
        vocab=64,
        dump_folder=str(folder),
        metrics=IslandMetrics.Config(log_freq=1, disable_color_printing=True),
        **chosen,
    )
    trainer: DiLoCoTrainer = tiny.build_trainer(config)
    return trainer


def train(folder: Path, **options: Any) -> None:
    """See ``trainer_of``."""
    trainer = trainer_of(folder, **options)
    trainer.train()
    trainer.close()


def start(call: Callable[..., None], *arguments: Any) -> BaseProcess:
    """Start a job as a process in a new session, as torchrun does."""
    process = multiprocessing.get_context("fork").Process(target=_job, args=(call, *arguments))
    process.start()
    return process


def _job(call: Callable[..., None], *arguments: Any) -> None:
    die_with_parent()
    os.setsid()
    os.environ.update(tiny.rank_environment(0, 1, free_port()))
    call(*arguments)
    os._exit(0)


def _session(process: psutil.Process) -> int | None:
    """Return the session id, or None if the process has exited."""
    try:
        return None if process.status() == psutil.STATUS_ZOMBIE else os.getsid(process.pid)
    except (psutil.Error, ProcessLookupError):
        return None


def alive_in(session: int | None) -> list[int]:
    """Return a job's leaked processes, after giving its loader workers time to notice its exit."""
    end = time.monotonic() + NOTICE_S
    while found := [p.pid for p in psutil.process_iter() if _session(p) == session]:
        if time.monotonic() > end:
            break
        time.sleep(0.05)
    return found


def left_behind(folder: Path, process: BaseProcess) -> dict[str, Any]:
    """Return a job's exit status, state, latest checkpoint and the processes remaining in its session."""
    code, state = ended(process), read_state(folder)
    return {
        "code": code,
        "state": state.state if state else "",
        "reason": state.reason if state else "",
        "step": state.step if state else -1,
        "saved": last_checkpoint(folder / "checkpoint") or 0,
        "drain": events(folder, "drain")[-1],
        "alive": alive_in(process.pid),
        "ended": time.time(),
    }


# ---- every phase -----------------------------------------------------------------------------------------------------


def in_every_phase(lighthouse: dict[str, Any], folder: str) -> dict[str, Any]:
    """Run two islands over gloo. Each job of the first gets SIGTERM in a different phase, while the second keeps training."""
    folders, port = [Path(folder) / f"island-{i}" for i in (0, 1)], free_port()
    other = start(_island, folders, 1, lighthouse, 0, None)
    stops = []
    for phase in PHASES:
        process = start(_island, folders, 0, lighthouse, port, phase)
        found = left_behind(folders[0], process)
        signal_time = json.loads((folders[0] / "signal_time").read_text())
        stops.append({**found, "phase": phase, "seconds": found["ended"] - signal_time})
    assert other.pid is not None
    os.kill(other.pid, signal.SIGTERM)
    return {"stops": stops, "other": left_behind(folders[1], other)}


def _island(
    folders: list[Path], island: int, lighthouse: dict[str, Any], port: int, phase: Phase | None
) -> None:
    trainer = trainer_of(
        folders[island],
        semi_sync=SemiSyncConfig(sync_every=2, num_islands=2),
        transport=TransportConfig(exchange_timeout_s=30.0),
        lighthouse=LighthouseConfig(**lighthouse),
        island=IslandConfig(id=island, port=port),
        validator=IslandValidator.Config(enable=True, freq=2, steps=2, dataloader=EndlessLoader(vocab=64)),
    )
    if phase is None:
        _confirm_slowly(folders[island] / SLOW)
    else:
        slow = folders[1] / SLOW
        slow.touch() if phase == "confirm" else slow.unlink(missing_ok=True)
        _signal_in(trainer, phase, folders[island] / "signal_time")
    trainer.train()
    trainer.close()


def _signal_in(trainer: DiLoCoTrainer, phase: Phase, time_file: Path) -> None:
    def fault() -> None:
        time_file.write_text(json.dumps(time.time()))
        os.kill(os.getpid(), signal.SIGTERM)

    drain = inject_fault(trainer.drain, phase, 1, fault)

    threading.Thread(target=_look, args=(drain,), daemon=True).start()


def _look(drain: FaultyDrainFlag) -> None:
    """Poll the slot's phase, since changes are not announced."""
    while drain.nth > 0:
        time.sleep(0.001)
        if callable(drain.doing):
            drain.look()


def _confirm_slowly(slow: Path) -> None:
    send = Outbox.send

    def sending(self: Outbox, to: Any, url: str, message: Any) -> None:
        if isinstance(message, Confirm) and slow.exists():
            time.sleep(0.5)
        send(self, to, url, message)

    Outbox.send = sending  # type: ignore[method-assign]


# ---- Signals to the loader's processes as well ----------------------------------------------------------------


class Rows(IterableDataset[Any]):
    """An infinite stream of random tokens."""

    def __iter__(self) -> Iterator[Any]:
        generator = torch.Generator().manual_seed(0)
        while True:
            tokens = torch.randint(64, (65,), generator=generator)
            yield {"input": tokens[:-1], "positions": torch.arange(64)}, tokens[1:]


class WorkerLoader(DataLoader[Any], BaseDataLoader):
    """A user's loader with PyTorch's worker processes."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        num_workers: int = 0

    def __init__(self, config: Config, *, local_batch_size: int, **_: Any) -> None:
        super().__init__(Rows(), batch_size=local_batch_size, num_workers=config.num_workers)

    def __bool__(self) -> bool:
        """TorchTitan tests the loader before it closes it, for which Python would ask endless rows for their length."""
        return True

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Each job reads the same rows."""


def jobs_in_a_row(
    own: Path, train: Callable[[], None], *warnings: Sequence[signal.Signals]
) -> list[dict[str, Any]]:
    """Run one job per entry of ``warnings``, sending those signals to all its processes after four steps."""
    jobs = []
    for signals in warnings:
        before = len(events(own, "inner"))
        process = start(train)
        until(lambda made=before + 4: len(events(own, "inner")) >= made, process)
        send(process, *signals)
        found = left_behind(own, process)
        steps = [event["step"] for event in events(own, "inner")[before:]]
        jobs.append({**found, "steps": steps, "killed": signal.SIGKILL in signals})
    return jobs


def until(holds: Callable[[], bool], process: BaseProcess) -> None:
    """Wait for the condition, the job's exit or a timeout."""
    end = time.monotonic() + LONG_S
    while not holds() and process.is_alive() and time.monotonic() < end:
        time.sleep(0.01)


def send(process: BaseProcess, *signals: signal.Signals) -> None:
    """Signal all processes of a job."""
    assert process.pid is not None
    for number in signals:
        os.killpg(process.pid, number)


def group_signalled(folder: str, workers: int) -> list[dict[str, Any]]:
    """SIGTERM to the loader's processes as well; then a second job."""
    own, loader = Path(folder), WorkerLoader.Config(num_workers=workers)
    return jobs_in_a_row(own, partial(train, own, dataloader=loader), [TERM], [TERM])


# ---- scheduler warning signals --------------------------------------------------------------------------------


def warned(folder: str) -> list[dict[str, Any]]:
    """Batch systems send one signal or the other, both in either order, or none before they kill."""
    warnings = [[TERM], [USR1], [TERM, USR1], [USR1, TERM], [KILL], [KILL], [KILL], [TERM]]
    return jobs_in_a_row(Path(folder), partial(train, Path(folder)), *warnings)


# ---- a save that outlasts the grace period ---------------------------------------------------------------------------


def slow_writer(folder: str, step: int, kills: bool) -> list[dict[str, Any]]:
    """Send SIGTERM during the save of ``step``, which blocks until this case releases it. Then run a second job.

    With ``kills``, the sender kills the job without waiting for the save, as torchrun does.
    """
    own, original = Path(folder), saving.hashed

    def hashed(path: Path) -> tuple[int, str]:
        with open(path, "rb"):
            if path.parent.name.endswith(f"-{step}") and not (own / "written").exists():
                os.kill(os.getpid(), TERM)
                while not (own / "written").exists():
                    time.sleep(0.01)
        return original(path)

    def slowly() -> None:
        saving.hashed = hashed
        settings = {"interval": step, "enable_first_step_checkpoint": True, "async_mode": "async"}
        train(own, checkpoint=IslandCheckpointManager.Config(enable=True, slow_save_s=0.1, **settings))

    def leaves() -> bool:
        state = read_state(own)
        return state is not None and state.state == "resume" and bool(events(own, "error"))

    process = start(slowly)
    until(leaves, process)
    if kills:
        send(process, KILL)
        process.join()
    (own / "written").touch()
    found = left_behind(own, process)
    steps = [event["step"] for event in events(own, "inner")]
    return [{**found, "steps": steps}, *jobs_in_a_row(own, slowly, [TERM])]


# ---- A signal to one rank -------------------------------------------------------------------------------------


class NobodyComes(MemoryTransport):
    """Simulates peers that never reach the slot."""

    def result(self, slot: int, timeout_s: float) -> Outcome | None:
        time.sleep(0.01)
        return self.outcomes.pop(slot, None) if self.given_up else None

    def withdraw(self) -> None:
        self.given_up = True
        self.outcomes = {slot: Outcome(slot, "withdrawn", reason="asked to stop") for slot in range(100)}

    given_up = False


class NoQuorum(MemoryTransport):
    """Simulates peers that never join."""

    def join(self, hello: Hello, state: OuterState) -> Joined:
        self.stopped.wait()
        raise Resumable("stopped while waiting for 2 islands")

    def stop(self) -> None:
        self.stopped.set()

    stopped = threading.Event()


WAITS: dict[Phase, Any] = {"offer": NobodyComes, "membership wait": NoQuorum}


def one_rank_signalled(folder: str, phase: Phase) -> dict[str, Any]:
    """Send SIGTERM to rank 1 of two while both are blocked indefinitely in this phase."""
    rank, own = int(os.environ["RANK"]), Path(folder)
    endless = IslandValidator.Config(enable=True, freq=2, steps=10**9, dataloader=EndlessLoader(vocab=64))
    options = {"validator": endless} if phase == "validation" else {}
    transport = WAITS.get(phase, MemoryTransport)
    with mock.patch.object(method_setup, "make_transport", lambda *parts: transport(parts[-1])):
        trainer = trainer_of(own, **options)
    if rank == 1:

        def fault() -> None:
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGTERM)).start()

        drain = inject_fault(trainer.drain, phase, 1, fault)
        threading.Thread(target=_look, args=(drain,), daemon=True).start()
    trainer.train()
    trainer.close()
    return {"step": trainer.step, "drained": trainer.drained}
