"""Runs and readers for the stored formats that came after 20a7717. See ``formats``, whose files these build on.

The run "acme" needs ``scenario.PLUGIN`` on ``sys.path``.
"""

import contextlib
import hashlib
import os
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import torch

from tests.unit.compat import formats, scenario
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.monitoring import AlertsConfig
from torchtitan_diloco.config.stored_defaults import trained_config
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.net.alerts import AlertPush
from torchtitan_diloco.net.tokens import read_token, read_token_table
from torchtitan_diloco.observe.summary.folder import load_hub_state
from torchtitan_diloco.observe.wandb_run import MetricHistory
from torchtitan_diloco.slurm import restarts
from torchtitan_diloco.store.folder import StepPaths
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.store.tape import has_fused_rda, read_script, read_tape

ADAPTIVE = (
    "--semi_sync.num_islands 2 --training.steps 24 --checkpoint.interval 100 --milestones.interval 8 "
    "--semi_sync.method decoupled --semi_sync.overlap 1 --debug.pace_step_seconds 0.3 --semi_sync.decoupled.grace 0 "
    "--semi_sync.outer.adaptive true --syncer.result_log_size 100"
)
"""Arguments of `run` for a required feature. Without a grace window, the later island's deltas are stale."""
RUNS = {
    "acme": "--semi_sync.outer.name acme --semi_sync.outer.options.decay 0.5",
    "amended": "",
    "probation": "--island.rewarm_steps 8",
}
"""Job name -> flags of a lone island, which was stopped after step ``formats.STOP``. "amended" has one adopted and one
pending amendment at its hub. The guard of "probation" has just rejected its progress, so the island is warming up."""
BUDGETED = (
    "--job.name budgeted --semi_sync.method decoupled --semi_sync.merge.method rda --semi_sync.overlap 1 "
    "--training.steps 32 --training.tokens 256"
)
"""A run that waited for the merges that completed its token budget."""
HUB_FILE = """\
model = { name = "llama3", flavor = "debugmodel", hf_assets_path = "tokenizer" }
data = { sources = [{ path = "corpus" }] }
semi_sync = { method = "decoupled", num_islands = 2 }
transport = { kind = "hub", urls = ["https://localhost:29520"] }
hub = { bind = "127.0.0.1:29520", cert = "hub.pem", key = "hub.key", tokens = "tokens.toml" }
"""
FILES = (
    *(f"outputs/{name}/**/*" for name in ("adaptive", *RUNS)),
    "outputs/budgeted/*/tape.jsonl", "alerts.json", "wandb.jsonl", "starts", "record.bin",
    "hub/*.toml", "hub/*.pem", "hub/*.key", "hub/*.token", "hub/sites/**/*",
)  # fmt: skip


def _train(name: str, url: str) -> dict[str, Any]:
    flags = (
        f"--job.name {name} --training.steps 16 --checkpoint.interval 100 {RUNS[name]} --transport.urls {url}"
    )
    return scenario.train("tiny.toml", name, *flags.split())


def _hub(name: str) -> contextlib.AbstractContextManager[str]:
    return scenario.hub(name, Path("outputs", name, "syncer"))


@contextlib.contextmanager
def _before_step(step: int, action: Any) -> Iterator[None]:
    """Call ``action`` with the trainer."""
    from torchtitan_diloco.trainer import DiLoCoTrainer

    original = DiLoCoTrainer.train_step

    def train_step(trainer: Any, *arguments: Any) -> None:
        if trainer.step == step:
            action(trainer)
        original(trainer, *arguments)

    with mock.patch.object(DiLoCoTrainer, "train_step", train_step):
        yield


@torch.no_grad()
def _damage(trainer: Any) -> None:
    for parameter in trainer.model_parts[0].parameters():
        parameter.mul_(-8)


def store() -> None:
    """Write ``FILES``."""
    with mock.patch.dict(os.environ, STOP_AFTER="16"):
        assert formats.launch("adaptive", {"adaptive": ADAPTIVE}) == 75
    with formats.stopping_after(formats.STOP):
        with _hub("acme") as url:
            _train("acme", url)
        with _hub("probation") as url, _before_step(4, _damage):
            _train("probation", url)
        with _hub("amended") as url:
            amend = lambda *changes: dispatch(["amend", url, "--no-wait", *changes])
            with _before_step(3, lambda _: amend("--lr-scale", "0.5")):
                _train("amended", url)
            amend("--semi_sync.outer.lr", "0.3")
    with scenario.hub("budgeted") as url:
        scenario.train("tiny.toml", "budgeted", *BUDGETED.split(), "--transport.urls", url)
    _store_small_files()


def _store_small_files() -> None:
    alerts = AlertPush(AlertsConfig(command=["false"]), "tiny", Path("alerts.json"))
    alerts.add("hub_crashed", "the hub has stopped")
    alerts.close()
    with contextlib.closing(MetricHistory(Path("wandb.jsonl"))) as history:
        for step, metrics in [(1, {"loss": 3.5}), (2, {"loss": 3.25}), (2, {"validation/loss": 3.0})]:
            history.add(metrics, step)
    for words in [(4, 100), (8, 101), (8, 102), (restarts.WAITED, 102, 600, restarts.HUB), (8, 102)]:
        restarts.append_to_starts(Path("starts"), *words)
    Path("record.bin").write_bytes(ModelRecord.read(scenario.CHECKPOINT, {}, "RUN").pack())
    Path("hub").mkdir()
    with contextlib.chdir("hub"):
        Path("run.toml").write_text(HUB_FILE)
        assert dispatch(["hub", "init", "run.toml"]) == 0


def _resume(name: str) -> dict[str, Any]:
    (
        Path("outputs", name, "island-0") / "events.jsonl"
    ).unlink()  # its incarnation has the name of the new one
    with _hub(name) as url:
        result = _train(name, url)
    return result | {"rates": {event["step"]: event["lr"] for event in formats.events(name, 0, "inner")}}


def resume_with_outer_plugin() -> dict[str, Any]:
    return _resume("acme")


def resume_amended() -> dict[str, Any]:
    return _resume("amended")


def resume_on_probation() -> dict[str, Any]:
    """Later losses are left out, because they depend on the guard's rules, which may improve."""
    result = _resume("probation")
    return {"first loss": result["losses"][formats.STOP + 1], "rates": result["rates"]}


def checkpoints_with_features() -> dict[str, Any]:
    return formats.outer_checkpoints(("adaptive", *RUNS))


def hub_states_with_features() -> dict[str, Any]:
    return {name: scenario.hub_state(Path("outputs", name)) for name in ("adaptive", *RUNS)}


def discounted_slots() -> dict[str, Any]:
    return formats.result_logs(["adaptive"])


def model_records() -> dict[str, Any]:
    """Those of checkpoints and of the islands' and hubs' milestones, and one as an island sends it."""
    folders = sorted(file.parent for file in Path("outputs/adaptive").rglob(StepPaths.model_record))
    records = {str(folder): ModelRecord.read(folder, {}, "RUN") for folder in folders}
    records["packed"] = ModelRecord.unpack(Path("record.bin").read_bytes())
    return {
        place: {
            "identity": record.identity,
            "model": asdict(trained_config(record, Path()).model),
            "tokenizer": {name: hashlib.sha256(data).hexdigest() for name, data in record.tokenizer.items()},
        }
        for place, record in records.items()
    }


def budgeted_tape() -> dict[str, Any]:
    run = "outputs/budgeted"
    return {"lines": read_tape(run, 0), "script": read_script(run), "fused": has_fused_rda(run)}


def requests() -> list[Any]:
    with contextlib.closing(FileStore(Path("outputs/amended/syncer"))) as store:
        return msgspec.to_builtins(store.load_requests())


def reported_hub_state() -> dict[str, Any]:
    return msgspec.to_builtins(load_hub_state(Path("outputs/adaptive/syncer"), now=0.0))


def undelivered_alerts() -> str:
    """The alert is open, so it is delivered once although it is raised again."""
    alerts = AlertPush(AlertsConfig(command=["sh", "-c", "cat >> delivered"]), "tiny", Path("alerts.json"))
    alerts.add("hub_crashed", "the hub has stopped again")
    alerts.close()
    return Path("delivered").read_text()


def metric_history() -> dict[int, Any]:
    return MetricHistory(Path("wandb.jsonl")).read()


def job_starts() -> dict[str, Any]:
    return asdict(restarts.read_progress(Path("starts"), scenario.CHECKPOINT.parent, "102"))


def site_folders() -> dict[str, Any]:
    """The copies at the sites still load, and their credentials stay valid when `hub init` is repeated."""
    for file in Path("hub").rglob("*.*"):
        file.chmod(0o600)  # the archive has no modes
    found = {}
    for folder in sorted(Path("hub/sites").glob("island-*")):
        with contextlib.chdir(folder):
            transport = load_config("run.toml").config.transport
            found[folder.name] = [
                transport.urls,
                read_token(transport.token_file),
                Path(transport.ca_file).read_text(),
            ]
    with contextlib.chdir("hub"):
        assert dispatch(["hub", "init", "run.toml"]) == 0
        return found | {"tokens": read_token_table("tokens.toml"), "ca": Path("ca.pem").read_text()}


READERS = {
    read.__name__: read
    for read in (
        checkpoints_with_features, hub_states_with_features, discounted_slots, model_records, budgeted_tape, requests,
        reported_hub_state, undelivered_alerts, metric_history, job_starts, site_folders,
    )
}  # fmt: skip
RESUMES = {run.__name__: run for run in (resume_with_outer_plugin, resume_amended, resume_on_probation)}
