"""Runs and readers for the stored formats that came after 9c3d9bf2. See ``formats_0_4``, whose files these build on.

That module's archive of a later release also has the newer fields of the guard and of the hub's reports.
"""

import contextlib
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from tests.unit.compat import formats, scenario
from torchtitan_diloco.config.schema.run import DataSource
from torchtitan_diloco.data.reading.samples import source_digest
from torchtitan_diloco.observe.reading import HUB, read_state
from torchtitan_diloco.slurm import restarts
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.model_record import BOS, ModelRecord

SOURCES = ("token-files", "token-files/part-*.npy")
RUNS = {
    "rebased": "--semi_sync.apply rebase --semi_sync.sync_every 8 --semi_sync.overlap 3",
    "grouped": '--optimizer.param_groups [{"pattern":"norm","lr_factor":0.5,"weight_decay":0.0}]',
    "listed": '--data.sources [{"path":"token-files"}]',
    "inherited": (
        f"--checkpoint.initial_load_path outputs/amended/island-0/checkpoint/step-{formats.STOP} "
        "--checkpoint.initial_load_model_only false"
    ),
}
"""Job name -> flags of a lone island, which was stopped after step ``STOP``. "rebased" was two steps into an overlap.
"inherited" is a branch of a run whose learning rate was amended."""
STOP = 14
FILES = (*(f"outputs/{name}/**/*" for name in RUNS), "token-files/*", "waited/*")


def _train(name: str) -> dict[str, Any]:
    with scenario.hub(name, Path("outputs", name, "syncer")) as url:
        flags = f"--job.name {name} --training.steps 24 --checkpoint.interval 100 {RUNS[name]}"
        return scenario.train("tiny.toml", name, *flags.split(), "--transport.urls", url)


def digest(path: str) -> str:
    return source_digest(DataSource(path=path), "tokenizer", 16)


def store() -> None:
    """Write ``FILES``."""
    Path(SOURCES[0]).mkdir()
    for part in range(2):
        documents = np.random.default_rng(part).integers(2, scenario.VOCAB, (60, 11), dtype=np.uint16)
        documents[:, -1] = 1  # EOS
        np.save(f"{SOURCES[0]}/part-{part}.npy", documents.ravel())
    token_digests()
    with formats.stopping_after(STOP):
        for name in RUNS:
            _train(name)
    # Their incarnation has the name of the one that resumes.
    for name in RUNS:
        Path("outputs", name, "island-0/events.jsonl").unlink()
    with contextlib.closing(Trace(Path("waited"), 0, "102-1")) as trace:
        trace.cause = HUB
        trace.state("resume", "the hub is down", "never merged")
    for words in [(8, 102), (restarts.WAITED, 102, 0, HUB, 7)]:
        restarts.append_to_starts(Path("waited/starts"), *words)


def resume_runs_of_0_5() -> dict[str, Any]:
    return {name: resume(name) for name in RUNS}


def resume(name: str) -> dict[str, Any]:
    result = _train(name)
    rates = {event["step"]: event["lr"] for event in formats.events(name, 0, "inner")}
    return {key: result[key] for key in ("losses", "slots", "weights")} | {"rates": rates}


def checkpoints_of_0_5() -> dict[str, Any]:
    return formats.outer_checkpoints(RUNS)


def hub_states_of_0_5() -> dict[str, Any]:
    return {name: scenario.hub_state(Path("outputs", name)) for name in RUNS}


def recorded_framing() -> dict[str, Any]:
    found = {}
    for name in ("grouped", "listed"):
        record = ModelRecord.read(Path(f"outputs/{name}/island-0/checkpoint/step-{STOP}"), {}, "RUN")
        found[name] = {key: record.settings[key] for key in (BOS, "optimizer", "pretokenized")}
    return found


def token_digests() -> dict[str, str]:
    return {path: digest(path) for path in SOURCES}


def wait_for_the_hub() -> dict[str, Any]:
    waits = restarts.read_progress(Path("waited/starts"), scenario.CHECKPOINT.parent, "102")
    return {"state": asdict(read_state(Path("waited"))), "starts": asdict(waits)}


READERS = {
    read.__name__: read
    for read in (checkpoints_of_0_5, hub_states_of_0_5, recorded_framing, token_digests, wait_for_the_hub)
}
