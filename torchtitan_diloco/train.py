"""The torchrun target: ``torchrun ... -m torchtitan_diloco.train --job.config_file FILE.toml [--section.key value ...]``.

`IslandProcess` also runs the islands that TorchTitan's own entry point starts; see ``config_registry``.
"""

from torchtitan_diloco.island.lifecycle.drain import is_draining, listen
from torchtitan_diloco.net.tokens import fall_back_to
from torchtitan_diloco.util.versions import require_supported_pair

if __name__ == "__main__":
    listen()  # a signal would otherwise kill the process during TorchTitan's ten-second import

import gc
import logging
import os
import shlex
import signal
import sys
import traceback
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self

from torchtitan_diloco.config.folders import island_folder, run_folder
from torchtitan_diloco.config.island_variable import island_setting
from torchtitan_diloco.config.load import Resolved, load_again, load_config, take_config_file
from torchtitan_diloco.config.parsing.overrides import as_arguments
from torchtitan_diloco.config.run_defaults import RunDefaults
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.timeouts import stuck_limit_s, timeouts
from torchtitan_diloco.errors import (
    HubRefusal,
    JobTooShort,
    OtherDefaults,
    Rejected,
    Unanswered,
    UserError,
    may_pass,
)
from torchtitan_diloco.island.accelerator import (
    UnusableAccelerator,
    has_allocated_gpus,
    local_ranks,
    require_allocated_gpus,
)
from torchtitan_diloco.island.lifecycle.failures import classify_failure, threads_watched
from torchtitan_diloco.island.lifecycle.lease import Lease, LeaseHeld
from torchtitan_diloco.island.lifecycle.watchdog import StackWriter, watched
from torchtitan_diloco.net.reachability import await_lighthouse, moved_address
from torchtitan_diloco.observe.callbacks import Callbacks, require_callbacks
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import HANDS_OVER, IslandPublisher, runs_at_island
from torchtitan_diloco.observe.reading import HUB, SHORT_JOB, read_state
from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.store.commit_marker import last_checkpoint
from torchtitan_diloco.store.events import INCARNATION, NOT_JOINED, Trace
from torchtitan_diloco.store.folder import MILESTONES, RunPaths
from torchtitan_diloco.store.milestone_progress import forget_command
from torchtitan_diloco.titan.deferred_imports import deferring_imports
from torchtitan_diloco.util.cores import MORE_CORES, core_shortage
from torchtitan_diloco.util.interfaces import choose_interface
from torchtitan_diloco.util.logs import hush_clients
from torchtitan_diloco.util.process import LAUNCHER_PID, die_with_parent, quick_imports
from torchtitan_diloco.util.runtime import describe_failure
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.hub_defaults import with_defaults_of_hub
from torchtitan_diloco.workflows.check.preflight.software import explain_failure

if TYPE_CHECKING:
    from torchtitan_diloco.trainer import DiLoCoTrainer

TORCHRUN = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
"""Environment variables that torchrun sets and that torch.distributed and TorchTitan require."""


def prepare_environment() -> None:
    """Set up the environment so that TorchFT's variables cannot override the TOML."""
    for name in [name for name in os.environ if name.startswith("TORCHFT_")]:
        del os.environ[name]
    # Without a launcher, generate the incarnation id here so that startup errors carry it too.
    os.environ.setdefault(INCARNATION, uuid.uuid4().hex[:12])
    os.environ.setdefault("RUST_LOG", "warn")  # TorchFT's own logger; at "info" it writes a line per quorum


def require_torchrun(arguments: Sequence[str], module: str = "torchtitan_diloco.train") -> None:
    """Raise UserError if torchrun's environment variables are missing."""
    missing = [name for name in TORCHRUN if name not in os.environ]
    if missing:
        command = shlex.join(["torchrun", "--nproc_per_node", "1", "-m", module, *arguments])
        raise UserError(
            f"this process was not started by torchrun ({', '.join(missing)} not set): start it with `{command}`, "
            "or a whole run on this machine with `torchtitan-diloco run FILE.toml`"
        )


def prepare_node() -> None:
    """Choose Gloo's interface. One rank of each node names it, and warns if the node's GPUs have too few cores."""
    interface = choose_interface()
    if os.environ["LOCAL_RANK"] != "0":
        return
    if interface and os.environ.get("GROUP_WORLD_SIZE", "1") != "1":
        say(f"{os.uname().nodename} sends weights to the island's other nodes over Gloo on {interface}")
    if has_allocated_gpus() and (shortage := core_shortage(local_ranks(), has_gpus=True)):
        say(f"warning: {shortage}; {MORE_CORES}")


def find_lighthouse(resolved: Resolved, folder: Path | None = None) -> None:
    """Follow a Lighthouse that has moved, and raise UserError early if an unfinished island cannot reach it.

    Only rank 0 checks, since it is the rank that connects to the Lighthouse.
    """
    config = resolved.config
    is_first = int(os.environ["RANK"]) == 0
    try:
        moved = moved_address(config)
    except Unanswered:
        if is_first:
            raise
        return  # if this rank exited first, torchrun could end rank 0 before it has recorded the reason
    config.lighthouse.address = moved or config.lighthouse.address
    if is_first and moved:
        say(f"using the Lighthouse at {moved}, which {RunPaths(run_folder(config)).lighthouse_address} names")
    state = read_state(folder or island_folder(config))
    if is_first and (state is None or state.state != "done"):
        await_lighthouse(config, say)


def hold(resolved: Resolved, folder: Path | None = None) -> Lease | None:
    """Acquire the island's lease on rank 0. Raises LeaseHeld if another incarnation is alive."""
    if int(os.environ["RANK"]) != 0:
        return None
    config = resolved.config
    lease = Lease(folder or island_folder(config), config.island.id, os.environ[INCARNATION], lost, leave)
    lease.take(say)
    return lease


def lost(reason: str) -> None:
    """Exit without further writes after losing the lease; torchrun stops the other ranks."""
    say(f"error: {reason}; exiting")
    os._exit(2)


def leave() -> None:
    """Request a drain, as Slurm's warning signal does."""
    os.kill(os.getpid(), signal.SIGUSR1)


def say(words: str) -> None:
    with suppress(OSError):  # a closed pipe must not kill the calling thread
        sys.stderr.write(f"{words}\n")
        sys.stderr.flush()


def say_findings(resolved: Resolved) -> None:
    """Print the warnings about the settings on rank 0, unless `run` has printed them for all islands."""
    if os.environ["RANK"] != "0" or LAUNCHER_PID in os.environ:
        return
    # The other ranks wait for this one to form the process group.
    limit_s = resolved.config.comm.init_timeout_seconds / 10
    for finding in findings.check(resolved, findings.TRAINER, limit_s=limit_s):
        say(finding.line)


def report(
    error: Exception, resolved: Resolved | None, kind: str, message: str, folder: Path | None = None
) -> None:
    """Print and record an error once.

    ``kind`` is the kind of the `error` event; "config" marks an error that a restart would not fix.
    """
    # TorchTitan wrote the stack trace to this file, and torchrun would print it below the error message.
    if trace_file := os.environ.get("TORCHELASTIC_ERROR_FILE"):
        Path(trace_file).unlink(missing_ok=True)
    first = int(os.environ.get("RANK", "0")) == 0
    # A configuration error occurs on all ranks; a full disk or a broken driver may occur on one.
    of_node = isinstance(error, UnusableAccelerator) and os.environ.get("LOCAL_RANK") == "0"
    if first or of_node or kind != "config":
        say(f"error: {message}")
    if first and resolved is not None and not isinstance(error, LeaseHeld):  # not our folder
        with suppress(OSError):  # the folder may be unwritable
            folder = folder or island_folder(resolved.config)
            trace = Trace(folder, resolved.config.island.id, os.environ[INCARNATION])
            trace.event("error", kind=kind, message=message)
            if _waits_for_next_start(error, resolved, folder):
                # As after any other wait in vain, the island has not failed, and its next start may join.
                trace.event("alert", kind=NOT_JOINED, message=f"its job could not join the run: {message}")
                trace.event("drain", reason=message, phase="membership wait", deadline=None, is_planned=False)
            trace.cause = _cause_of(error)
            if isinstance(error, Unanswered):
                trace.state("resume", message, "membership wait")
            elif isinstance(error, Rejected):
                trace.state("fatal", message, "guard")
            elif kind == "config":
                trace.state("fatal", message, "access" if may_pass(error) else "")
            trace.close()


def _cause_of(error: Exception) -> str:
    """Return the ``IslandState.cause`` for an error."""
    if isinstance(error, JobTooShort):
        return SHORT_JOB
    return HUB if isinstance(error, HubRefusal) else ""


def _waits_for_next_start(error: Exception, resolved: Resolved, folder: Path) -> bool:
    """Return whether the island could not join, and is started again. ``slurm.supervisor`` requeues by the same rule."""
    if isinstance(error, HubRefusal):
        return _is_slurm_job() and _has_checkpoint(resolved, folder)
    return isinstance(error, Unanswered)


def _is_slurm_job() -> bool:
    return "SLURM_JOB_ID" in os.environ and LAUNCHER_PID not in os.environ


def _waits_for_commands() -> bool:
    """Return whether an island that has finished stays for ``milestones.command``, rather than leave it to `publish`."""
    if HANDS_OVER in os.environ or (_is_slurm_job() and has_allocated_gpus()):
        return False
    # The other nodes' torchruns would end this rank after five minutes.
    return os.environ.get("GROUP_WORLD_SIZE", "1") == "1"


def _has_checkpoint(resolved: Resolved, folder: Path) -> bool:
    return last_checkpoint(folder / resolved.config.checkpoint.folder) is not None


def end(code: int) -> NoReturn:
    """Exit immediately, so that threads still inside torch or gRPC cannot cause a hang or an abort.

    While Python finalizes, it ends a daemon thread that asks for the GIL with ``pthread_exit``. If that thread is returning
    from TorchFT, the Rust code catches the unwinding, and glibc aborts the process.
    """
    logging.shutdown()
    with suppress(OSError):  # the pipe may be closed
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


def import_trainer() -> None:
    """Import the trainer, TorchTitan and torch.

    On a CPU, TorchTitan never calls FlexAttention (see ``titan.cpu.kernels``) but still wraps it in ``torch.compile``
    at import, which would make torch load its compiler.
    """
    require_supported_pair()
    with quick_imports(), deferring_imports():
        import torch

        switch = "TORCHDYNAMO_DISABLE"  # torch.compile looks at it each time it is called
        before = os.environ.get(switch)
        if not torch.accelerator.is_available():
            os.environ[switch] = "1"
        try:
            import torchtitan_diloco.trainer  # noqa: F401
        finally:
            os.environ.pop(switch, None)
            if before is not None:
                os.environ[switch] = before


def build(trainer_config: Any) -> "DiLoCoTrainer":
    """Set up the logs and build the trainer, as TorchTitan's own entry point does."""
    from torchtitan_diloco.titan.api import init_logger
    from torchtitan_diloco.titan.structured_logs import init_structured_logs

    init_logger()
    logging.getLogger("torchtitan_diloco").setLevel(logging.INFO)
    hush_clients()
    init_structured_logs(
        trainer_config.dump_folder,
        trainer_config.debug.enable_structured_logging,
        getattr(trainer_config, "structured_logs_mb", 0),
    )
    trainer: DiLoCoTrainer = trainer_config.build()
    return trainer


def train(trainer: "DiLoCoTrainer") -> None:
    """Train while watching the threads, the progress and the disk, and then close the trainer."""
    import torch

    from torchtitan_diloco.island.lifecycle.failures import DiskWatch
    from torchtitan_diloco.workflows.check.preflight.paths import left_by_quota

    try:
        limit_s = stuck_limit_s(
            trainer.config.island.stuck_after_s, trainer.config.comm.train_timeout_seconds
        )
        folder = Path(trainer.config.dump_folder)
        disk = DiskWatch(trainer.trace, folder / trainer.config.checkpoint.folder, left_by_quota)
        with (
            threads_watched(trainer.drain, trainer.trace),
            watched(trainer.drain, limit_s, folder, trainer.trace),
            disk.running(),
        ):
            trainer.train()
    finally:
        trainer.close()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


class IslandProcess:
    """What one rank does around its trainer: it holds the island's folder, records errors there, and exits."""

    def __init__(self) -> None:
        self._resolved: Resolved | None = None
        self._folder: Path | None = None
        self._lease: Lease | None = None
        self._callbacks: Callbacks | None = None
        self._has_trainer = False  # which sends its own reports to the hub

    @contextmanager
    def running(self) -> Iterator[Self]:
        """End the process after this context. Only an error that may be a bug is raised instead."""
        die_with_parent()
        prepare_environment()
        code = 0
        try:
            yield self
        except Exception as error:
            code = self._report(error)
            self._tell_hub(error, code)
            if not code:
                raise
        finally:
            if self._lease is not None:
                self._lease.release()
            if self._callbacks is not None:
                self._callbacks.close()
        end(code)

    def claim(self, resolved: Resolved, folder: Path) -> None:
        """Take the island's ``folder``, where errors are recorded from now on. Raises UserError."""
        self._resolved = resolved
        self._folder = folder
        self._lease = hold(resolved, folder)

    def run(self, resolved: Resolved, folder: Path, configure: Callable[[Resolved], Any]) -> None:
        """Train the island. ``configure`` returns the trainer's configuration, once the quick checks have passed."""
        self._prepare(resolved, folder)
        import_trainer()
        trainer_config = configure(resolved)
        say_findings(resolved)
        with self._milestone_command(resolved.config, folder):
            # The loop ends, because an island only yields to defaults of a higher source than its own.
            while True:
                trainer_config.defaults = resolved.defaults
                try:
                    return self._build_and_train(trainer_config)
                except OtherDefaults as refusal:
                    defaults: RunDefaults = refusal.defaults
                del trainer_config  # like the refusal's traceback, it keeps the first trainer alive
                resolved = self._adopt(resolved, defaults)
                trainer_config = configure(resolved)

    def _prepare(self, resolved: Resolved, folder: Path) -> None:
        """Take the folder and make the quick checks, before the slow import of the trainer. Raises UserError."""
        prepare_node()
        self.claim(resolved, folder)
        StackWriter(folder, int(os.environ["RANK"])).start()
        if self._lease is not None and (names := resolved.config.job.callbacks):
            # A broken callback must not end a run, or cancel jobs that have waited in a queue.
            if not (_is_slurm_job() or _has_checkpoint(resolved, folder)):
                require_callbacks(names)
            self._callbacks = Callbacks(names, folder)
        # A Slurm job has passed these checks at its submission, and may be that of a purged site of a begun run.
        if findings.may_have_slips(resolved) and not _is_slurm_job():
            findings.require_no_errors(
                findings.check(with_defaults_of_hub(resolved), findings.UNCHECKED_ISLAND)
            )
        require_allocated_gpus()
        if resolved.config.uses_account_token:
            fall_back_to(resolved.config.job.dump_folder)
        find_lighthouse(resolved, folder)
        if self._lease is not None:
            say("\n  ".join(["timeouts:", *timeouts(resolved.config)]))

    @contextmanager
    def _milestone_command(self, config: RunConfig, folder: Path) -> Iterator[None]:
        """Run ``milestones.command`` beside the trainer. At the run's end, wait for it where that costs little."""
        if self._lease is None or not runs_at_island(config):
            if self._lease is not None:
                forget_command(folder / config.checkpoint.folder / MILESTONES)
            yield
            return
        waits = _waits_for_commands()

        def is_done() -> bool:
            state = read_state(folder)
            return bool(state and state.state == "done" and state.incarnation == os.environ[INCARNATION])

        def is_stopping() -> bool:
            return is_draining() or (not waits and is_done())

        publisher = IslandPublisher(config, folder, is_stopping, hides_gpus=True)
        with following(config.milestones, publisher, ScoreCurves.of(config)) as finish:
            yield
            if is_done():
                finish(is_stopping)

    def _build_and_train(self, trainer_config: Any) -> None:
        trainer = build(trainer_config)
        self._has_trainer = True
        train(trainer)

    def _adopt(self, resolved: Resolved, defaults: RunDefaults) -> Resolved:
        """Return the settings with the run's ``defaults``, and prepare the process for another trainer."""
        from torch.distributed.tensor.debug import _clear_sharding_prop_cache

        _clear_sharding_prop_cache()  # its entries would give the new model the first trainer's mesh
        gc.collect()  # frees the first trainer's model
        self._resolved = load_again(resolved, defaults)
        self._resolved.config.lighthouse.address = resolved.config.lighthouse.address  # it may have moved
        if self._lease is not None:
            say("starting again with the defaults that the run began with")
        return self._resolved

    def _tell_hub(self, error: Exception, code: int) -> None:
        """Report a failure of the start-up, which the hub would otherwise take for a wait in the queue."""
        is_ours = os.environ.get("RANK") == "0" and not isinstance(error, LeaseHeld)
        if is_ours and self._resolved and self._folder and not self._has_trainer:
            from torchtitan_diloco.net.reports import report_failure

            reason = str(error) if code else f"{type(error).__name__}: {error}"
            report_failure(
                self._resolved.config,
                self._folder,
                os.environ[INCARNATION],
                "failed" if code == 2 else "down",
                reason,
            )

    def _report(self, error: Exception) -> int:
        """Report an error and return its exit code, or return 0 if its cause is unknown."""
        if isinstance(error, UserError):
            report(error, self._resolved, "config", str(error), self._folder)
            return 2
        if self._folder is not None and (failure := classify_failure(error, self._folder)):
            report(error, self._resolved, failure.kind, failure.sentence, self._folder)
            return 1
        if lacking := explain_failure(error):
            return self._report(UserError(lacking))
        if in_thread := describe_failure(error):
            say("".join(traceback.format_exception(error)))
            report(error, self._resolved, "thread", f"{in_thread}; see the log", self._folder)
            return 1
        return 0


def _configure(resolved: Resolved) -> Any:
    from torchtitan_diloco.configure import trainer_config

    return trainer_config(resolved, quiet=True)


def main(argv: Sequence[str] | None = None) -> None:
    with IslandProcess().running() as process:
        arguments = list(sys.argv[1:] if argv is None else argv)
        path, overrides = take_config_file(arguments)
        overrides = [*as_arguments(island_setting(overrides)), *overrides]
        resolved = load_config(path, overrides).with_model().one_island()
        require_torchrun(arguments)
        process.run(resolved, island_folder(resolved.config), _configure)


if __name__ == "__main__":
    main()
