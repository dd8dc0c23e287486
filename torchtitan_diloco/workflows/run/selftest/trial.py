"""Configure, start, observe and disturb one ``torchtitan-diloco run`` of the tiny model.

The tiny run takes over those of the user's settings that decide which code a run executes.
"""

import os
import re
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import psutil
import tomli
import tomli_w

from torchtitan_diloco import assets
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.titan import graphs_off_note
from torchtitan_diloco.errors import EXIT_DONE, EXIT_RESUMABLE
from torchtitan_diloco.observe.reading import Event, EventTail
from torchtitan_diloco.store.events import INCARNATION
from torchtitan_diloco.store.folder import IslandPaths, RunPaths, island_name
from torchtitan_diloco.util.process import Child, children_of
from torchtitan_diloco.workflows.plan.model_size import approximate_shape, known_shape, tensor_shapes

CONFIG = Path(assets.__file__).parent / "selftest.toml"

SETTINGS = "settings.toml"
"""The file in the output folder that the trials run."""
MUON_LR = 0.02
"""At the tiny run's own rate, Muon would learn too little for the checks."""
MOST_RANKS = 2
"""The ranks of a trial's island, if there are enough GPUs."""
TIED = "model.tie_embeddings"

_OF_THE_UPDATE = ("optimizer.", "loss.z_loss", "training.dtype", "training.max_norm")
_OF_THE_KERNELS = (
    "activation_checkpoint.mode",
    "compile.",
    "model.converters",
    "optimizer.implementation",
    "quantize.linear.",
    "training.disable_cuda_graphs",
    "training.enable_cpu_offload",
    "training.mixed_precision_",
)
"""Prefixes of the keys that apply. The reference run on the CPU leaves out those of the kernels."""


class CheckFailed(Exception):
    """A run failed or gave a wrong result."""


def require(holds: object, problem: str) -> None:
    if not holds:
        raise CheckFailed(problem)


def first_errors(log: str, fallback: str) -> str:
    """Return the first distinct errors in the text of a ``log``, or else the last lines of ``fallback``."""
    errors = [line for line in log.splitlines() if "error: " in line.lower()]
    return "\n".join([*dict.fromkeys(errors)][:5] or fallback.splitlines()[-10:])


@dataclass
class Trial:
    """A run in ``workspace / name``. Trials of one workspace share their corpus. Methods raise CheckFailed.

    Attributes:
        options: Options and settings of the ``run`` command, without the leading dashes.
        environment: Variables added to those of this process.
        timeout_s: Limit for each wait.
        config: The TOML file that the options override.
    """

    workspace: Path
    name: str
    options: Mapping[str, object]
    environment: Mapping[str, str]
    timeout_s: float = 600.0
    config: Path = CONFIG
    _process: Child = field(init=False, repr=False)

    @property
    def folder(self) -> Path:
        return self.workspace / self.name

    @property
    def log(self) -> Path:
        return self.workspace / f"{self.name}.log"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start or resume the run, and kill what is left of it on exit."""
        options = {"job.name": self.name, "max-restarts": 0, **self.options}
        flags = [f"--{name}={value}" for name, value in options.items()]
        with self.log.open("ab") as log:
            self._process = Child(
                [sys.executable, "-m", "torchtitan_diloco", "run", str(self.config), *flags],
                cwd=self.workspace,
                env={**os.environ, "no_proxy": "127.0.0.1", **self.environment},
                stdout=log,
                stderr=log,
                parent_death_signal=signal.SIGKILL,
            )
        try:
            yield
        finally:
            self._process.kill_tree()

    def run(self) -> "Trial":
        """Train to the last step."""
        with self.running():
            self.wait_for_exit(EXIT_DONE)
        return self

    def stop(self) -> None:
        """Make the islands save and exit."""
        self._process.send_signal(signal.SIGTERM)
        self.wait_for_exit(EXIT_RESUMABLE)

    def wait_for_exit(self, code: int) -> None:
        self.wait_for(lambda: self._process.poll() == code, f"exit code {code}")

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + self.timeout_s
        while True:
            code = self._process.poll()
            if condition():
                return
            if code is not None or time.monotonic() > deadline:
                how = f"timed out after {self.timeout_s:g} s" if code is None else f"exited with code {code}"
                raise CheckFailed(f"expected {what}, but the run {how}; see {self.log}\n{self._errors()}")
            time.sleep(0.1)

    def _errors(self) -> str:
        """Return the first errors of the islands, or else the launcher's last lines."""
        return first_errors(self.island_logs(), self.log.read_text(errors="replace"))

    def island_logs(self, island: int | str = "*") -> str:
        logs = self.folder.glob(f"{island_name(island)}/{IslandPaths.logs}/*.log")
        return "".join(path.read_text(errors="replace") for path in sorted(logs))

    def signal_ranks(self, island: int, number: int) -> None:
        """Signal an island's ranks and all their child processes."""
        incarnation = self.events(island, "start")[-1]["incarnation"]
        for process in children_of(self._process.pid, recursive=True):
            with suppress(psutil.Error):  # it has ended
                variables = process.environ()
                if variables.get(INCARNATION) == incarnation and "LOCAL_RANK" in variables:
                    process.send_signal(number)

    def events(self, island: int, kind: str) -> list[Event]:
        written = EventTail(RunPaths(self.folder).island(island).events).read()
        return [dict(event) for event in written if event["event"] == kind]

    def joint_rounds(self, island: int) -> list[Event]:
        """Return the island's committed slots that merged the work of several islands."""
        return [
            one for one in self.events(island, "round") if one["committed"] and len(one["participants"]) > 1
        ]

    def losses(self, kind: str = "inner", island: int = 0) -> dict[int, float]:
        """Return the training or "validation" loss by step."""
        losses = {event["step"]: event["loss"] for event in self.events(island, kind)}
        require(
            losses and all(isinstance(loss, float) for loss in losses.values()),
            f"the {kind} loss is not finite",
        )
        return losses

    @property
    def held_out_loss(self) -> float:
        return max(self.losses("validation").items())[1]


def is_applied_setting(key: str) -> bool:
    """Return whether ``selftest`` takes this key from the user. A large model's rate would be too low for its few steps."""
    return key.startswith((*_OF_THE_UPDATE, *_OF_THE_KERNELS)) and key != "optimizer.lr"


def own_settings(run: RunConfig, written: Collection[str], per_pass: int = 0) -> dict[str, Any]:
    """Return the run's values of the keys that apply, unless the tiny run has them anyway.

    ``per_pass`` is the island's batch without gradient accumulation, by default that of one rank.
    """
    tiny = load_config(CONFIG).config
    values = {key: get(run, key) for key in keys() if is_applied_setting(key)}
    values["training.disable_cuda_graphs"] |= bool(graphs_off_note(run))
    values["model.converters"] = [name for name in run.model.converters if ".linear." in name]  # no experts
    values |= _branches(run, per_pass or run.training.local_batch_size)
    values["optimizer.param_groups"] = _matching_groups(run, tiny, is_tied=TIED in values)
    if run.optimizer.name == "Muon":
        values["optimizer.lr"] = MUON_LR
    # A CPU ignores this default, unless it is written.
    explicit = {"training.mixed_precision_param"}.intersection(written)
    return {key: value for key, value in values.items() if key in explicit or value != get(tiny, key)}


def for_reference(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that define the update, without those that choose how a device computes it."""
    return {key: value for key, value in settings.items() if not key.startswith(_OF_THE_KERNELS)}


def tiny_run(settings: Mapping[str, Any]) -> str:
    """Return the TOML file of the tiny run with these dotted settings."""
    document = tomli.loads(CONFIG.read_text(encoding="utf-8"))
    for key, value in settings.items():
        *parents, name = key.split(".")
        table = document
        for parent in parents:
            table = table.setdefault(parent, {})
        table[name] = value
    return tomli_w.dumps(document)


def _branches(run: RunConfig, per_pass: int) -> dict[str, Any]:
    """Return the smallest batch and model that take the run's branches of TorchTitan.

    With several sequences, FlexAttention compiles another mask function. With several passes, gradients accumulate.
    Tied embeddings share one FSDP unit.
    """
    training = run.training
    local = min(training.local_batch_size, 2)
    values: dict[str, Any] = {"training.local_batch_size": local}
    if training.global_batch_size > per_pass:
        values["training.global_batch_size"] = 2 * MOST_RANKS * local
    shape = approximate_shape(run)
    if shape and shape.tie_embeddings:
        values[TIED] = True
    return values


def _matching_groups(run: RunConfig, tiny: RunConfig, *, is_tied: bool) -> list[dict[str, Any]]:
    """Return the parameter groups that select something in the tiny model, since any other one is an error."""
    shape = known_shape(tiny)
    assert shape is not None
    names = {name for name, _ in tensor_shapes(replace(shape, tie_embeddings=is_tied))}
    groups = []
    for group in run.optimizer.param_groups:
        if selected := {name for name in names if re.search(group.pattern, name)}:
            names -= selected
            groups.append({key: value for key, value in asdict(group).items() if value is not None})
    return groups
