"""Stopped runs of two islands, started as on clusters from a file that leaves every default alone. See ``scenario``.

Each run has a folder for each machine: NAME/server, NAME/site-0 and NAME/site-1. Only ports are given as flags.
As a program, this is the trainer, which stops cleanly after step ``STOP``.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from tests.helpers.timeouts import HANG_S, port_of
from tests.unit.compat import formats, scenario
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.observe.reading import EventTail
from torchtitan_diloco.train import main

STOP = 10
RUNS = tuple(f"{way}-{edition}" for way in ("hub", "bare", "spool", "lighthouse") for edition in (1, 2))
"""WAY-1 has no edition, and WAY-2 has edition 2. A "bare" hub has only the hub.toml of `hub init FOLDER`."""
FILES = tuple(f"{name}/*/**/*" for name in RUNS)
FILE = "run.toml"
CONFIG = """\
job = { name = "tiny" }
data = { shards = 4, sources = [{ path = "corpus", prepare_from = "text.txt" }] }
training = { local_batch_size = 2, seq_len = 16, steps = 32, mixed_precision_param = "float32" }
optimizer = { lr = 0.02 }
lr_scheduler = { warmup_steps = 2 }
metrics = { log_freq = 1 }
checkpoint = { enable = true, interval = 8 }
comm = { trace_buf_size = 0 }
debug = { seed = 42, enable_structured_logging = false }
# The last two make a run repeatable.
semi_sync = { num_islands = 2, sync_every = 4, fragments = 2, keep_pace = false, found = "wait_all" }

[model]
flavor = "debugmodel"
hf_assets_path = "tokenizer"
vocab_size = 32
n_layers = 1
dim = 8
n_heads = 2
n_kv_heads = 1
ffn_dim = 16
"""
ALONE = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
LOG = "process.log"


def site(name: str, island: int) -> Path:
    return Path(name, f"site-{island}")


def island_folder(name: str, island: int) -> Path:
    return site(name, island) / f"outputs/tiny/island-{island}"


def _tables(name: str) -> dict[str, Any]:
    way, edition = name.split("-")
    tables = tomllib.loads(CONFIG)
    if edition == "2":
        tables["job"]["edition"] = 2
    if way == "lighthouse":
        return tables | {"lighthouse": {"address": "http://127.0.0.1:29510"}}
    tables["transport"] = {"kind": "spool" if way == "spool" else "hub", "urls": ["https://localhost:29520"]}
    if way != "bare":
        tables["hub"] = {"cert": "hub.pem", "key": "hub.key", "tokens": "tokens.toml"}
    if way == "spool":
        tables["transport"]["dir"] = "spool"
        tables["hub"]["spools"] = ["spools/*"]
    return tables


def _set_up(name: str) -> None:
    """Write each machine's files, as an operator would."""
    server = Path(name, "server")
    server.mkdir(parents=True)
    with contextlib.chdir(server):
        if name.startswith("bare"):
            hub_init = ". --host localhost --name tiny --islands 2"
        else:
            hub_init = "" if name.startswith("lighthouse") else FILE
            Path(FILE).write_text(tomli_w.dumps(_tables(name)))
        if hub_init:
            assert dispatch(["hub", "init", *hub_init.split(), "--days", "3600"]) == 0
    for island in (0, 1):
        folder, tables = site(name, island), _tables(name)
        shutil.copytree("tokenizer", folder / "tokenizer")
        # A thousandth of it is still enough to hold out.
        (folder / "text.txt").write_text("\n\n".join([Path("text.txt").read_text()] * 50))
        if hub_init:
            shutil.copytree(server / f"sites/island-{island}", folder, dirs_exist_ok=True)
        if (settings := folder / "settings.toml").exists():
            tables["transport"] = tomllib.loads(settings.read_text())["transport"]
        if not (folder / FILE).exists():
            (folder / FILE).write_text(tomli_w.dumps(tables))


@contextlib.contextmanager
def _process(folder: Path, words: Sequence[str], **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    with open(folder / LOG, "ab") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *words], cwd=folder, env=os.environ | variables, stdout=log, stderr=log
        )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(60)
        finally:
            process.kill()


@contextlib.contextmanager
def _server(name: str) -> Iterator[list[str]]:
    """Serve the run, so that it continues once both islands are there. Yield the flags that lead to the server."""
    folder = Path(name, "server")
    for file in Path(name).rglob("*"):
        file.chmod(0o700)  # the archive has no modes
    if name.startswith("lighthouse"):
        # The stored marks delay the first quorum by this timeout.
        command = f"lighthouse {FILE} --min-replicas 2 --heartbeat-timeout-s 10 --bind"
        flag = "--lighthouse.address http://127.0.0.1"
    else:
        file = "hub.toml" if name.startswith("bare") else FILE
        command = f"hub serve {file} --resume-together --hub.heartbeat_timeout_s 60 --hub.bind"
        flag = "--transport.urls https://localhost"
    for island in (0, 1) if name.startswith("spool") else ():
        mirrored = (folder / f"spools/island-{island}").absolute()
        mirrored.mkdir(parents=True, exist_ok=True)
        (site(name, island) / "spool").symlink_to(mirrored)
    with _process(folder, f"torchtitan_diloco {command} 127.0.0.1:0 --port-file port".split()) as server:
        yield f"{flag}:{port_of(server, folder / 'port', folder / LOG)}".split()
    for link in (folder / "port", *Path(name).glob("site-*/spool")):
        link.unlink()


def train(name: str, *flags: str, module: str = "torchtitan_diloco.train") -> None:
    """Start the server and one job at each site, and wait for the jobs."""
    with _server(name) as address, contextlib.ExitStack() as stack:
        jobs = {}
        for island in (0, 1):
            words = [module, "--job.config_file", FILE, "--island.id", str(island), *address, *flags]
            job = _process(site(name, island), words, **ALONE, SLURM_CLUSTER_NAME=f"cluster-{island}")
            jobs[island] = stack.enter_context(job)
        for island in (1, 0):
            assert jobs[island].wait(HANG_S) == 0, (site(name, island) / LOG).read_text()[-3000:]


def store(names: Sequence[str] = RUNS) -> None:
    """Write ``FILES``."""
    for name in names:
        _set_up(name)
        train(name, module=__name__)
        # These name this machine's paths.
        for pattern in ("*.service", "*.env", "*.sh"):
            for file in Path(name, "server").glob(pattern):
                file.unlink()


def latest_events(name: str, island: int, kind: str) -> list[dict[str, Any]]:
    """Return those of the island's latest job."""
    found = list(EventTail(island_folder(name, island) / "events.jsonl").read())
    return [e for e in found if e["event"] == kind and e["incarnation"] == found[-1]["incarnation"]]


def outcome(name: str, island: int) -> dict[str, Any]:
    """Describe the island's latest job, and the files that it has left."""
    rounds = [event for event in latest_events(name, island, "round") if event["committed"]]
    folder = island_folder(name, island)
    with contextlib.chdir(site(name, island)):
        corpus = scenario.corpus()["digest"]
    return {
        "losses": {event["step"]: event["loss"] for event in latest_events(name, island, "inner")},
        "slots": {e["round"]: [e["participants"], e["tokens"]] for e in rounds},
        "digests": {event["round"]: event["digest"] for event in rounds},
        "validated": [event["step"] for event in latest_events(name, island, "validation")],
        "kept": sorted(str(path.relative_to(folder)) for path in folder.glob("*/step-*")),
        "corpus": corpus,
    }


def resume(name: str) -> list[dict[str, Any]]:
    train(name)
    return [outcome(name, island) for island in (0, 1)]


if __name__ == "__main__":
    with formats.stopping_after(STOP):
        main()
