"""Inject a plan's faults into a local run and record them."""

import contextlib
import json
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil

from torchtitan_diloco.observe.goodput import InjectedFault
from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, island_name
from torchtitan_diloco.util.files import Lines
from torchtitan_diloco.workflows.run.chaos.plan import WITHOUT_ISLAND, Fault, Plan
from torchtitan_diloco.workflows.run.launch import RunHooks
from torchtitan_diloco.workflows.run.server import Kind, LocalServer
from torchtitan_diloco.workflows.run.signals import StopRequests
from torchtitan_diloco.workflows.run.supervisor import Island, Phase, Supervisor


@dataclass(slots=True)
class _Active:
    happened: InjectedFault
    lift: Callable[[], None] | None


class FaultInjector(RunHooks):
    """Run hooks that inject faults on schedule.

    The plan starts once every island has committed a slot. A due fault waits until its island is training and has no other
    active fault.

    Attributes:
        done: Faults injected so far.
        began: Start of the plan in epoch seconds, or None.
        ended: End of the plan in epoch seconds, or None.
    """

    def __init__(
        self, plan: Plan, folder: Path, stop: StopRequests, now: Callable[[], float] = time.time
    ) -> None:
        self._plan, self._folder, self._stop, self._now = plan, folder, stop, now
        self.done: list[InjectedFault] = []
        self.began: float | None = None
        self.ended: float | None = None
        self._due = list(plan.faults)
        self._active: list[_Active] = []
        self._wires: dict[int, LocalServer] = {}
        self._server: LocalServer | None = None

    @property
    def left_over(self) -> int:
        """Number of faults not yet injected."""
        return len(self._due)

    def route(self, island: int, address: str, folder: Path) -> str:
        if not self._plan.needs_hub:
            return address
        if island not in self._wires:
            command = [
                *("chaos", "wire", "--target", address),
                *("--slow-mbit", str(self._plan.slow_mbit)),
            ]
            # Each writes its log to the island's folder.
            kind = Kind("wire", command, "--bind", "transport.urls")
            self._wires[island] = LocalServer(folder / island_name(island), kind, (RUN_ID, "chaos"))
        return self._wires[island].address

    def begin(self, supervisor: Supervisor, server: LocalServer | None, tell: Callable[[str], None]) -> None:
        self._supervisor, self._server, self._notify = supervisor, server, tell

    def tick(self) -> None:
        now = self._now()
        for wire in self._wires.values():
            wire.keep_alive()
        islands = self._supervisor.islands
        if self.began is None:
            if not all(island.figures.committed for island in islands):
                return
            self.began = now
            self._notify(
                f"every island has committed a slot: {len(self._due)} faults in the next {self._plan.duration_s:g} s"
            )
        for active in [a for a in self._active if now >= a.happened.until]:
            self._lift(active, now)
        if self.ended is None and (
            now >= self.began + self._plan.duration_s
            or self._supervisor.draining
            or any(island.phase.over for island in islands)
        ):
            self._end_plan(now)
        if self.ended is not None:
            return
        for fault in [f for f in self._due if now >= self.began + f.at_s]:
            if self._can_inject(fault):
                self._due.remove(fault)
                self._begin(fault, now)

    def end(self) -> None:
        for wire in self._wires.values():
            wire.signal(signal.SIGCONT)
            wire.stop()

    def _island(self, fault: Fault) -> Island:
        return next(i for i in self._supervisor.islands if i.number == fault.island)

    def _can_inject(self, fault: Fault) -> bool:
        if any(a.happened.island == fault.island for a in self._active):
            return False
        if fault.kind in WITHOUT_ISLAND:
            return self._server is not None
        island = self._island(fault)
        back = all(
            island.figures.last_inner > h.until for h in self.done if h.island == fault.island and h.stops
        )
        return island.phase is Phase.RUNNING and back

    def _begin(self, fault: Fault, now: float) -> None:
        until = now + fault.lasts_s
        happened = InjectedFault(now, fault.kind, fault.island, until)
        self.done.append(happened)
        lift = self._inject(fault)
        self._active.append(_Active(happened, lift))
        where = "" if fault.island is None else f" of island {fault.island}"
        self._notify(f"chaos: {fault.kind}{where}, {fault.lasts_s:.1f} s")
        self._write({"t": now, "kind": fault.kind, "island": fault.island, "until": until})

    def _inject(self, fault: Fault) -> Callable[[], None] | None:
        """Inject a fault and return the function that reverts it, if it needs one."""
        if fault.kind == "meeting":
            assert self._server is not None
            self._server.kill(fault.lasts_s)
            return None
        island = self._island(fault)
        assert island.child is not None
        if fault.kind in ("cut", "slow"):
            wire = self._wires[island.number]
            on, off = (
                (signal.SIGSTOP, signal.SIGCONT) if fault.kind == "cut" else (signal.SIGUSR1, signal.SIGUSR2)
            )
            wire.signal(on)
            return lambda: wire.signal(off)
        if fault.kind == "nan":
            IslandPaths(island.folder).inject.write_text("nan\n")
            return None
        workers = island.child.workers()
        if fault.kind == "kill":
            island.held_until = self._now() + fault.lasts_s
            island.child.kill_tree()
        elif fault.kind == "walltime":
            island.held_until, island.returns = self._now() + fault.lasts_s, True
            _to_each(workers, lambda process: process.terminate())
        elif fault.kind == "freeze":
            _to_each(workers, lambda process: process.suspend())
            return lambda: _to_each(workers, lambda process: process.resume())
        elif fault.kind == "disk_full":
            _to_each(workers, lambda process: _limit_files(process, 0))
            return lambda: _to_each(workers, lambda process: _limit_files(process, None))
        return None

    def _lift(self, active: _Active, now: float) -> None:
        if active.lift:
            active.lift()
        self._active.remove(active)
        self._write({"t": now, "kind": active.happened.kind, "island": active.happened.island, "over": True})

    def _end_plan(self, now: float) -> None:
        """Revert all active faults and drain the run."""
        self.ended = now
        for active in list(self._active):
            self._lift(active, now)
        for island in self._supervisor.islands:
            island.held_until = now
        if not self._stop.count:
            self._stop.receive()

    def _write(self, entry: dict[str, object]) -> None:
        with Lines(RunPaths(self._folder).chaos_faults) as file:
            file.write(json.dumps(entry) + "\n")


def _to_each(processes: list[psutil.Process], do: Callable[[psutil.Process], None]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            do(process)


def _limit_files(process: psutil.Process, size: int | None) -> None:
    """Set the process's RLIMIT_FSIZE. None restores the hard limit."""
    _, hard = process.rlimit(psutil.RLIMIT_FSIZE)
    process.rlimit(psutil.RLIMIT_FSIZE, (hard if size is None else size, hard))
