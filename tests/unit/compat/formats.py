"""Runs and readers for the stored formats that came after 3be8548. See ``scenario``, whose files these build on.

As a program, this is the tiny trainer, which stops cleanly after the step in the variable ``STOP_AFTER``.
"""

import contextlib
import hashlib
import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from tests.unit.compat import scenario
from torchtitan_diloco.cli import run
from torchtitan_diloco.hub.storage.result_log import ResultLog
from torchtitan_diloco.island.fault_injection import poison
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.observe.summary.folder import load_reports
from torchtitan_diloco.observe.wandb_run import WandbWriter
from torchtitan_diloco.slurm import compile_cache
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.store.tape import read_script, read_tape
from torchtitan_diloco.train import import_trainer, main
from torchtitan_diloco.workflows.run.command import Launch, torchrun_command
from torchtitan_diloco.workflows.run.launch import Dependencies

STOP, STEPS = 10, 24
_PAIR = f"--semi_sync.num_islands 2 --training.steps {STEPS} --checkpoint.interval 100"
RUNS = {
    "sharded": (
        "--island.gateways 2 --ranks 2 --syncer.workers 1 --semi_sync.outer.name adamw --semi_sync.outer.lr 0.01 "
        "--semi_sync.optimizer_state.exp_avg_sq 1"
    ),
    "decoupled": f"{_PAIR} --semi_sync.method decoupled --semi_sync.overlap 1 --debug.pace_step_seconds 0.2",
    "gossip": (
        f"{_PAIR} --semi_sync.method gossip --semi_sync.fragments 1 --semi_sync.codec.error_feedback false "
        "--semi_sync.gossip.js_probe_every 0"
    ),
}
"""Job name -> arguments of `run`. The pairs of islands were stopped after step ``STOP``."""
NAN = ("--job.name", "nan", "--semi_sync.fragments", "1", "--checkpoint.interval", "4")
"""A run whose parameters were not finite at step 4, where it synchronized, saved and stopped."""
FILES = (
    *(f"outputs/{name}/**/*" for name in (*RUNS, "nan")),
    "outputs/taped/*/tape.jsonl", ".torchtitan_diloco/*", "wandb.json", "kernels.zip",
)  # fmt: skip


def _command(launch: Launch) -> list[str]:
    return [__name__ if word == "torchtitan_diloco.train" else word for word in torchrun_command(launch)]


def edges() -> Dependencies:
    """Make a command start the tiny trainer."""
    return Dependencies(command=_command)


def launch(name: str, runs: dict[str, str] = RUNS) -> int:
    """Start or resume one of ``runs`` with the `run` command. Return its exit code."""
    timeouts = "--lighthouse.heartbeat_timeout_s 60 --syncer.heartbeat_timeout_s 60"
    arguments = f"tiny.toml --max-restarts 0 --job.name {name} {runs[name]} {timeouts}"
    return run.main(arguments.split(), edges())


def stopping_after(step: float, nan: bool = False) -> contextlib.AbstractContextManager[Any]:
    """Make trainers drain after ``step``. With ``nan``, that step's parameters are not finite."""
    import_trainer()
    from torchtitan_diloco.trainer import DiLoCoTrainer

    original = DiLoCoTrainer.train_step

    def train_step(trainer: Any, *arguments: Any) -> None:
        if nan and trainer.step == step:
            trainer.trial.after_step = lambda _, parameters: poison(parameters)
        original(trainer, *arguments)
        if trainer.step >= step:
            trainer.drain.request("walltime")

    return mock.patch.object(DiLoCoTrainer, "train_step", train_step)


def store() -> None:
    """Write ``FILES``."""
    with mock.patch.dict(os.environ, STOP_AFTER=str(STOP)):
        assert [launch(name) for name in RUNS] == [0, 75, 75]
    with scenario.hub("taped") as url:
        flags = f"--job.name taped --semi_sync.method decoupled --transport.urls {url}"
        scenario.train("tiny.toml", "taped", *flags.split())
    with scenario.hub("nan") as url, stopping_after(4, nan=True):
        scenario.train("tiny.toml", "nan", *NAN, "--transport.urls", url)
    wandb()
    (kernel := Path("kernels/triton/key")).mkdir(parents=True)
    (kernel / "add.cubin").write_text("code")
    (kernel / "__grp__add.json").write_text('{"child_paths": {"add.cubin": "/job-1/triton/key/add.cubin"}}')
    with mock.patch.object(compile_cache, "version", return_value="2.14.1"):
        compile_cache.save(Path("kernels"), Path("kernels.zip"))


def events(name: str, island: int, kind: str) -> list[dict[str, Any]]:
    found = EventTail(Path(f"outputs/{name}/island-{island}/events.jsonl")).read()
    return [event for event in found if event["event"] == kind]


def run_id(name: str) -> str:
    return json.loads(Path(f"outputs/{name}/run.json").read_text())["run_id"]


def resume_sharded() -> dict[str, Any]:
    """Continue on one rank, and with a hub that has no workers."""
    with scenario.hub(run_id("sharded"), Path("outputs/sharded/syncer")) as url:
        flags = f"--transport.urls {url} --training.steps 12 --island.amend --island.gateways 1"
        return scenario.train("outputs/sharded/config.toml", run_id("sharded"), *flags.split())


def resume_gossip() -> dict[str, Any]:
    code = launch("gossip")
    losses = [{e["step"]: e["loss"] for e in events("gossip", island, "inner")} for island in (0, 1)]
    return {"code": code, "losses": losses}


def outer_checkpoints(names: Iterable[str] = tuple(RUNS)) -> dict[str, Any]:
    found = {}
    for name in names:
        folders = Path(f"outputs/{name}/island-0/checkpoint").glob("step-*")
        description, tensors = OuterParts().read(
            max(folders, key=lambda path: int(path.name.removeprefix("step-")))
        )
        found[name] = [description, {key: scenario.sample(tensor) for key, tensor in tensors.items()}]
    return found


def hub_states() -> dict[str, Any]:
    return {name: scenario.hub_state(Path("outputs", name)) for name in ("sharded", "decoupled")}


def result_logs(names: Iterable[str] = ("sharded", "decoupled")) -> dict[str, Any]:
    """The payloads of "sharded" were written by the hub's worker."""
    found = {}
    for name in names:
        folder = Path("outputs", name, "syncer/results")
        parents = sorted(file.stem for file in folder.glob("*.bin"))
        with contextlib.closing(ResultLog(folder)) as log:
            log.open()
            for entry in map(log.after, parents):
                payload = hashlib.sha256(log.payload(entry.parent).numpy()).hexdigest()
                found[f"{name} {entry.record.slot}"] = [entry.child, entry.record.to_json(), payload]
    return found


def tape() -> dict[str, Any]:
    return {"lines": read_tape("outputs/taped", 0), "script": read_script("outputs/taped")}


def reports() -> dict[str, Any]:
    return msgspec.to_builtins(load_reports(Path("outputs/decoupled/syncer")))


def wandb() -> dict[str, Any]:
    with mock.patch.dict(os.environ, clear=True):
        return WandbWriter(Path(), "tiny", 0, 2).variables()


def kernels() -> dict[str, Any]:
    (caches := Path("job-2")).mkdir()
    with mock.patch.object(compile_cache, "version", return_value="2.14.1"):
        compile_cache.restore(caches, Path("kernels.zip"))
    return {str(file): file.read_text() for file in sorted(caches.rglob("*.*"))}


READERS = {
    read.__name__: read
    for read in (outer_checkpoints, hub_states, result_logs, tape, reports, wandb, kernels)
}

if __name__ == "__main__":
    with scenario.tiny_model(), stopping_after(float(os.environ.get("STOP_AFTER", "inf"))):
        main()
