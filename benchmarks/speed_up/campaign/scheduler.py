"""Start, warn and kill the programs of a campaign by its calendar, as Slurm and a job script would."""

import multiprocessing
import os
import shutil
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

from safetensors.torch import load_file

from benchmarks.speed_up import programs, real
from benchmarks.speed_up.campaign import final_model, jobs
from benchmarks.speed_up.campaign.arms import ALONE, HOUR_S, LIGHTHOUSE, SAVE_EVERY, STOCK, Campaign
from benchmarks.speed_up.comparison import SEEDS
from benchmarks.speed_up.compiled_step import held_out_loss
from benchmarks.speed_up.results import Outcome
from harness.emulated_wan import Wan
from harness.events import events
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.util.files import write_whole

LINK_RATE = 2e9 * (real.PARAMETERS / 14.77e9) * (3600 / HOUR_S)
"""Bit/s at which the small model takes the same part of a job to send as 14B parameters do on 2 Gbit/s."""
WARNING_S = 2.0
"""Our jobs get Slurm's signal this long before their end. TorchTitan has no handler for it, so it trains to the end."""
IDLE_S = 4.0
"""A period without any job is shortened to this time, which outlasts the heartbeat timeout."""
SNAPSHOT_H = 6.0
POLL_S = 0.05


class Site:
    """One site's folder and its current process. A crashed or drained trainer restarts while its job has time left.

    Attributes:
        calls: Why a person was needed, once for each time. That person acts at once.
    """

    def __init__(self, run: Campaign, number: int, wan: Wan, folder: Path) -> None:
        self.number = number
        self.island = folder / f"site-{number}" / "run" / f"island-{number}"
        self.process: BaseProcess | None = None
        self.calls: list[str] = []
        self.starts = 0
        self.probe = jobs.JobProbe(folder, run.pace_s(number), multiprocessing.RawArray("d", 2))
        self._run = run
        self._launch = partial(real.start, wan, number, folder)
        self._kill_h = 0.0
        self._is_warned = False

    @property
    def state(self) -> str:
        state = read_state(self.island)
        return state.state if state else ""

    def advance(self, hour: float, sites: list["Site"]) -> None:
        """Do what is due at this time."""
        if self.process and (hour >= self._kill_h or not self.process.is_alive()):
            self.kill()
            if self.state == "fatal":
                self.calls.append("submit a cancelled chain again")
        end = self._run.calendar.job_end(self.number, hour)
        has_time = end is not None and (end - hour) * HOUR_S > WARNING_S
        if has_time and not self.process and self.state != "done":
            crash = self._run.calendar.crashes[self.number]
            self._kill_h = crash if hour < crash < end else end
            self._start(sites, left_s=(end - hour) * HOUR_S)
        elif self.process and not (has_time or self._is_warned or self._run.arm == STOCK):
            self._is_warned = True
            os.kill(self.process.pid, signal.SIGUSR1)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.join()
        self.process = None

    def _start(self, sites: list["Site"], left_s: float) -> None:
        self.starts += 1
        self._is_warned = False
        words = ["--job.config_file", f"island-{self.number}.toml"]
        program: Callable[..., None] = jobs.our_job
        if self._run.arm == LIGHTHOUSE:  # a site overtakes only if its job is long enough
            program = partial(jobs.our_job, end=time.time() + left_s)
        elif self._run.arm == STOCK:
            program = jobs.stock_job
            # The loader's position is not restored, so each start reshuffles the text.
            words += ["--data.seed", str(10_000 * self._run.seed + 1000 * self.number + self.starts)]
            self._fetch_checkpoint(sites)
        self.process = self._launch(partial(program, words, self.probe))

    def _fetch_checkpoint(self, sites: list["Site"]) -> None:
        """Copy the newest of TorchTitan's checkpoints here, which takes no time.

        Otherwise, a site that starts alone resumes from its own older one, and later sites heal from it. That would
        discard the work in between. The copy counts as a call only in that case, and if more than one save is at stake.
        """
        everywhere = final_model.stock_checkpoints(site.island for site in sites)
        own = max(final_model.stock_checkpoints([self.island]), default=0)
        newest = max(everywhere, default=0)
        if newest > own:
            shutil.copytree(
                everywhere[newest], self.island / "checkpoint" / f"step-{newest}", dirs_exist_ok=True
            )
        if newest > own + SAVE_EVERY and not any(site.process for site in sites):
            self.calls.append("copy a checkpoint from another site")


def train(run: Campaign, keep: Path | None = None) -> Outcome:
    """Follow the calendar until the run or the calendar ends, and score the newest model. Raises UserError.

    The run's folder is made in ``keep`` and stays there, if that is given.
    """
    with ExitStack() as stack:
        prefix = f"{run.arm.name}-{run.seed}-"
        folder = Path(tempfile.mkdtemp(prefix=prefix, dir=keep)).resolve()
        if not keep:
            stack.callback(shutil.rmtree, folder)
        sites, hour = _follow_calendar(run, folder)
        return _score(run, sites, hour, folder)


def _follow_calendar(run: Campaign, folder: Path) -> tuple[list[Site], float]:
    """Return the sites, and the hour at which the first of them had the final model or the calendar ended."""
    count = len(run.arm.slowdowns)
    periods = list(run.calendar.periods(count))
    with ExitStack() as stack:
        rate = 0.0 if run.arm == ALONE else LINK_RATE  # a lone site's hub is at that site
        wan = stack.enter_context(Wan(count + 1, rate, shared_uplink=True, queue_s=1.0))
        settings = [run.all_settings(site) | {"job.dump_folder": f"site-{site}"} for site in range(count)]
        command = real.write_files(run, settings, folder)
        sites = [Site(run, number, wan, folder) for number in range(count)]

        def start_server() -> BaseProcess:
            process = real.start(wan, count, folder, partial(programs.server, command))
            stack.callback(process.join)
            stack.callback(process.kill)
            return process

        for site in sites:
            stack.callback(site.kill)
        server = start_server()
        server_crash = run.calendar.server_crash
        next_snapshot = 0.0
        zero = time.monotonic()
        for _, end, with_job in periods:
            if not with_job:
                zero = min(zero, time.monotonic() + IDLE_S - end * HOUR_S)
            while (hour := (time.monotonic() - zero) / HOUR_S) < end:
                for site in sites:
                    site.advance(hour, sites)
                if any(not site.process and site.state == "done" for site in sites):
                    return sites, hour
                if not server.is_alive():
                    log = (folder / f"site-{count}.log").read_text(errors="replace")[-3000:]
                    raise UserError(f"{run.arm.name}: `{command[0]}` has exited:\n{log}")
                if hour >= server_crash:
                    server_crash = float("inf")
                    server.kill()
                    server.join()
                    server = start_server()
                if hour >= next_snapshot:
                    next_snapshot = hour + SNAPSHOT_H
                    write_whole(folder / jobs.REQUEST, [f"{hour:.1f}".encode()])
                time.sleep(POLL_S)
    return sites, hour


def _score(run: Campaign, sites: list[Site], hour: float, folder: Path) -> Outcome:
    islands = [site.island for site in sites]
    read = final_model.stock_model if run.arm == STOCK else final_model.our_model
    model = read(islands, load_config(folder / "island-0.toml").config)
    snapshots = sorted((float(path.stem), path) for path in folder.glob("*.safetensors"))
    paced_s = sum(site.probe.seconds[0] for site in sites)
    overrun_s = sum(site.probe.seconds[1] for site in sites)
    if run.seed != SEEDS[0]:  # one week is plotted; all save snapshots, to have the same overhead
        snapshots = []
    return {
        "loss": held_out_loss(run.arm.model, model.weights),
        "tokens": model.tokens,
        "calls": Counter(call for site in sites for call in site.calls),
        "hour": round(hour, 1),
        "of_plan": round(model.steps / run.planned_steps, 4),
        "of_possible": round(model.steps / run.possible_steps(hour), 4),
        "starts": [site.starts for site in sites],
        "trained_s": [round(site.probe.seconds[0], 1) for site in sites],
        "overrun": round(overrun_s / paced_s, 4),
        "outliers": sum(len(events(island, "outlier")) for island in islands),
        **real.counts(islands),
        "curve": [[at, round(held_out_loss(run.arm.model, load_file(path)), 4)] for at, path in snapshots],
    }
