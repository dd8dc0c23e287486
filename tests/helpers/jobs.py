"""In-process islands with the real trainer, corpus and checkpoints, run as jobs that stop and restart.

The islands share a single-rank process group and take turns on the in-memory network's virtual clock, so runs are bitwise
reproducible.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, get_args
from unittest import mock

from tests.golden.turns import Turns, TurnsTransport
from tests.helpers import tiny
from tests.helpers.phase_faults import FaultyDrainFlag, inject_fault
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.exchange.memory import Boundary, Delivery, MemoryNet
from torchtitan_diloco.island.lifecycle.drain import DrainFlag, Phase
from torchtitan_diloco.semi_sync.methods.diloco import DiLoCo
from torchtitan_diloco.titan import method_setup
from torchtitan_diloco.trainer import DiLoCoTrainer

TOML = """
[job]
dump_folder = "{folder}"
name = "run"
[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
[[data.sources]]
path = "{corpus}"
[training]
local_batch_size = 1
seq_len = 64
mixed_precision_param = "float32"
[optimizer]
lr = 1e-2
[activation_checkpoint]
mode = "none"
[metrics]
log_freq = 1
disable_color_printing = true
[checkpoint]
enable = true
interval = 1000
last_save_model_only = false
[debug]
seed = 42
[comm]
trace_buf_size = 0
[semi_sync]
num_islands = 2
keep_pace = false # the in-memory transport cannot
"""


STREAMING = {
    "semi_sync.sync_every": 4,
    "semi_sync.fragments": 2,
    "semi_sync.overlap": 1,
    "semi_sync.codec.wire": "int8",
    "semi_sync.codec.error_feedback": True,
}
"""H = 4, P = 2, tau = 1, and residuals."""


@contextlib.contextmanager
def one_world() -> Iterator[None]:
    """Set up the process group shared by all trainers in this process, keeping the test runner's signal handlers."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(DrainFlag, "install", lambda flag: flag))
        stack.enter_context(tiny.single_rank())
        yield


@dataclass(kw_only=True, slots=True)
class EndlessLoader(tiny.SyntheticDataLoader.Config):
    """A validation loader, for which TorchTitan specifies whether it is infinite."""

    infinite: bool = True


class Killed(BaseException):
    """Simulates kill -9 of all islands."""


class Cluster:
    """Islands on one network. ``settings`` holds dotted TOML keys that apply to all of them."""

    def __init__(self, corpus: Path, **settings: Any) -> None:
        self.corpus, self.settings = corpus, settings
        self.turns = Turns(MemoryNet(self._boundary))
        self.founders = 2
        self.faulty_flags: dict[int, FaultyDrainFlag] = {}
        self.latest: dict[int, DiLoCoTrainer] = {}  # by island

    def _boundary(self, boundary: Boundary) -> Delivery:
        for drain in self.faulty_flags.values():
            if callable(drain.doing):  # the phase of its slot
                drain.look()
        return Delivery()

    def inject_fault(self, trainer: DiLoCoTrainer, phase: Phase, nth: int, kills: bool = False) -> None:
        """Signal the island when it enters the phase for the nth time. With ``kills``, simulate SIGKILL of all islands."""

        def fault() -> None:
            if kills:
                raise Killed
            trainer.drain.request("SIGTERM")

        self.faulty_flags[trainer.config.island.id] = inject_fault(trainer.drain, phase, nth, fault)

    def start(self, island: int, folder: Path, **settings: Any) -> DiLoCoTrainer:
        """Build the island's trainer, which resumes from its run folder under ``folder``."""
        folder.mkdir(parents=True, exist_ok=True)
        file = folder / f"island-{island}.toml"
        file.write_text(TOML.format(folder=folder, corpus=self.corpus))
        chosen = {"island.id": island, **self.settings, **settings}
        words = [w for key, value in chosen.items() for w in (f"--{key}", str(value))]
        config = trainer_config(load_config(file, words).one_island())
        tiny.use_model(config, tiny.tiny_model_spec(layers=1, dim=16, heads=2, kv_heads=1))
        config.validator.dataloader = EndlessLoader()
        make = lambda *parts: TurnsTransport(parts[-1], self.turns.net, turns=self.turns)
        with mock.patch.object(method_setup, "make_transport", make):
            trainer: DiLoCoTrainer = config.build()
        self._meet(trainer)
        self.latest[island] = trainer
        return trainer

    def _meet(self, trainer: DiLoCoTrainer) -> None:
        """Wait for all initial members before the first exchange, since the in-memory transport has no rendezvous."""
        method = trainer.method
        assert isinstance(method, DiLoCo)
        take = method.run_entry.load

        def met() -> bool:
            assert isinstance(method.loop.session.transport, TurnsTransport)
            epoch = method.loop.session.transport.protocol.epoch
            return epoch is not None and len(epoch.members) >= self.founders

        def entered(*arguments: Any) -> int:
            step = take(*arguments)
            while not met() and not trainer.drain.is_set():
                self.turns.hand_over()
            self.founders = 1  # the run is now bootstrapped
            return step

        method.run_entry.load = entered  # type: ignore[method-assign]


def asked_when(trainer: DiLoCoTrainer, holds: Callable[[], bool]) -> None:
    """Deliver a signal in the first inner step in which the condition holds."""
    backward = trainer.method.after_backward

    def looking() -> None:
        if holds():
            trainer.drain.request("SIGTERM")
        backward()

    trainer.method.after_backward = looking  # type: ignore[method-assign]


Moment = Literal["before it is sent", "when it is sent", "when it has committed"]
MOMENTS: tuple[Moment, ...] = get_args(Moment)


def asked_after(cluster: Cluster, trainer: DiLoCoTrainer, step: int, moment: Moment) -> None:
    """Deliver a signal after this step. ``moment`` is the point within the slot, if one is due."""
    exchange = trainer.method.after_inner_step

    def asked(made: int, tokens: int) -> int:
        if made == step and moment == "before it is sent":
            trainer.drain.request("SIGTERM")
        following = exchange(made, tokens)
        if made == step:
            for _ in range(100 if moment == "when it has committed" else 0):
                cluster.turns.hand_over()
            trainer.drain.request("SIGTERM")
        return following

    trainer.method.after_inner_step = asked  # type: ignore[method-assign]
