"""A tiny run, and readers for what it stores. The release executes this to record values, and the tests to compare them.

All paths are relative to the working directory. As a program, this is the trainer with the tiny model.
"""

import contextlib
import gc
import json
import os
import sys
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import asdict
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.corpus import Corpus
from torchtitan_diloco.hub.core.membership import Timeouts
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.hub.server import HubServer
from torchtitan_diloco.hub.storage.store import FileStore
from torchtitan_diloco.island.parameters import canonical_tensors
from torchtitan_diloco.net.spool_files import Inbox, folders
from torchtitan_diloco.net.tokens import digest
from torchtitan_diloco.observe.reading import EventTail, read_island, read_state
from torchtitan_diloco.store.commit_marker import broken, read_marker
from torchtitan_diloco.store.outer_state import OuterParts
from torchtitan_diloco.titan import cpu
from torchtitan_diloco.train import import_trainer, main
from torchtitan_diloco.workflows.run.folder import RunFolder

RUN = Path("outputs/tiny")
ISLAND = RUN / "island-0"
CHECKPOINT = ISLAND / "checkpoint/step-8"
PLUGIN = Path(__file__).parent / "plugin"
VOCAB = 32
TOKEN = "token-of-the-test-island"


@contextlib.contextmanager
def tiny_model() -> Iterator[None]:
    """Shrink TorchTitan's llama3 debug model to about a thousand parameters."""
    import_trainer()
    cpu.install()
    from torchtitan.models import llama3

    if hasattr(llama3, "MODEL_FLAVORS"):  # TorchTitan 0.4 and 0.5
        from tests.helpers.tiny import tiny_model_spec

        model = tiny_model_spec(layers=1, dim=8, vocab=VOCAB, heads=2, kv_heads=1).model
        with mock.patch.dict(llama3.MODEL_FLAVORS, debugmodel=(lambda **_: deepcopy(model), 64)):
            yield
        return
    from torchtitan.models.common import ComplexRoPE, Embedding, Linear, RMSNorm

    def build(attn_backend: str, dim: int = 8, **_: Any) -> Any:
        rope = ComplexRoPE.Config(dim=dim // 2, max_seq_len=64, theta=500000, scaling="llama")
        return llama3.Llama3Model.Config(
            dim=dim,
            vocab_size=VOCAB,
            tok_embeddings=Embedding.Config(
                num_embeddings=VOCAB, embedding_dim=dim, param_init=llama3._EMBEDDING_INIT
            ),
            norm=RMSNorm.Config(normalized_shape=dim, param_init=llama3._NORM_INIT),
            lm_head=Linear.Config(
                in_features=dim, out_features=VOCAB, param_init=llama3._output_linear_init(dim)
            ),
            layers=llama3._build_llama3_layers(
                n_layers=1,
                dim=dim,
                n_heads=2,
                n_kv_heads=1,
                hidden_dim=2 * dim,
                rope=rope,
                attn_backend=attn_backend,
            ),
        )

    with mock.patch.dict(llama3.llama3_configs, debugmodel=build):
        yield


@contextlib.contextmanager
def hub(run_id: str, folder: Path | None = None, lease_s: float = 60, **options: Any) -> Iterator[str]:
    """Serve a hub on loopback and yield its URL."""
    server = HubServer("127.0.0.1", 0, run_id, Timeouts(lease_s=lease_s), folder, **options)
    thread = server.in_thread()
    try:
        yield server.url
    finally:
        server.stop()
        thread.join()


def access() -> Access:
    return Access({"island-0": digest(TOKEN)})


def train(file: Path | str, run_id: str, *overrides: str) -> dict[str, Any]:
    """Train one island in this process. Return its losses, final parameters and the fields of its new events."""
    environment = {
        "RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "0", "TORCHTITAN_DILOCO_RUN_ID": run_id, "TORCHTITAN_DILOCO_INCARNATION": "in-process",
    }  # fmt: skip
    with mock.patch.dict(os.environ, environment), tiny_model():
        config = trainer_config(load_config(file, overrides))
        try:
            with contextlib.closing(config.build()) as trainer:
                trainer.train()
                weights = {
                    name: sample(p.full_tensor() if hasattr(p, "full_tensor") else p)
                    for name, p in canonical_tensors(trainer.model_parts)
                }
        finally:
            gc.enable()  # TorchTitan disables it
            if torch.distributed.is_initialized():
                torch.distributed.destroy_process_group()
    folder = Path(config.dump_folder)
    events = [e for e in EventTail(folder / "events.jsonl").read() if e["incarnation"] == "in-process"]
    return {
        "losses": {e["step"]: e["loss"] for e in events if e["event"] == "inner"},
        "slots": [[e["round"], e["committed"]] for e in events if e["event"] == "round"],
        "weights": weights,
        # "waiting" depends on timing.
        "events": {e["event"]: dict.fromkeys(e, True) for e in events if e["event"] != "waiting"},
        "state.json": dict.fromkeys(json.loads((folder / "state.json").read_text()), True),
    }


def resume(file: Path = RUN / "config.toml") -> dict[str, Any]:
    """Continue the stored run from step 8 to 12, with its stored config.toml and hub state."""
    run_id = json.loads((RUN / "run.json").read_text())["run_id"]
    with hub(run_id, RUN / "syncer") as url:
        result = train(file, run_id, "--transport.urls", url, "--training.steps", "12", "--island.amend")
    return result | {"ledger": ledger()}


def train_with_plugin() -> dict[str, Any]:
    """Train with the method, transport and codec of plugin/, which must be on ``sys.path``."""
    with hub("plugin") as url:
        result = train(
            "tiny.toml", "plugin", "--job.name", "plugin", "--transport.urls", url, "--training.steps", "4",
            "--job.edition", "1",
            "--semi_sync.method", "acme", "--transport.kind", "acme", "--semi_sync.codec.wire", "acme",
        )  # fmt: skip
    return result | {"payloads": sys.modules["acme_transport"].SENT}


def train_with_minimal_method() -> dict[str, Any]:
    """Train with a method of plugin/ that implements only the abstract methods."""
    return train(
        "tiny.toml", "minimal", "--job.name", "minimal", "--training.steps", "4", "--semi_sync.method", "acme_minimal",
        "--job.edition", "1",
    )  # fmt: skip


def sample(tensor: torch.Tensor) -> list[float]:
    flat = tensor.detach().flatten().double()
    return [flat[0].item(), flat[-1].item(), flat.norm().item()]


def _fields(value: Any, names: str) -> dict[str, Any]:
    return {name: getattr(value, name) for name in names.split()}


def checkpoint() -> dict[str, Any]:
    seal, (description, tensors) = read_marker(CHECKPOINT), OuterParts().read(CHECKPOINT)
    return _fields(seal, "step number states readers") | {
        "damage": broken(CHECKPOINT, seal.files, seal.files),
        "outer": description,
        "tensors": {name: sample(tensor) for name, tensor in tensors.items()},
    }


def hub_state(run: Path = RUN) -> dict[str, Any]:
    with contextlib.closing(FileStore(run / "syncer")) as store:
        found = store.load()
    return {
        "state": {key: value for key, value in found.state.describe().items() if key != "format"},
        "slots": [record.slot for record in found.records],
        "tensors": {
            name: sample(tensor) for name, tensor in {**found.state.tensors(), **found.residuals}.items()
        },
    }


def spool() -> dict[str, Any]:
    up, down, refused = folders(Path("spool"), "spooled")
    return {
        f"{way} {message.name.kind} {message.name.sequence}": {
            "proven": message.proven,
            "body": sorted(message.body),
            "parts": {label: file.stat().st_size for label, file in message.parts.items()},
        }
        for way, inbox in {
            "up": Inbox(up, refused, proves=access().proves),
            "down": Inbox(down, refused),
        }.items()
        for message in inbox.scan()
    }


def corpus() -> dict[str, Any]:
    opened = Corpus("corpus")
    rows = _fields(opened.read(np.array([0, len(opened) - 1])), "inputs positions labels")
    return {"sequences": len(opened), "digest": opened.digest} | {
        name: row.tolist() for name, row in rows.items()
    }


def ledger(run: Path = RUN) -> dict[str, Any]:
    report = audit_run([run])
    epochs = [_fields(row, "epoch samples consumed lost repeated in_flight unread") for row in report.epochs]
    return _fields(report, "ok slot problems") | {"epochs": epochs}


def events() -> dict[str, Any]:
    return _fields(read_island(ISLAND), "step tokens first_loss last_loss committed failed ended digests")


def state_json() -> dict[str, Any]:
    return _fields(read_state(ISLAND), "state step reason incarnation")


def run_json() -> dict[str, Any]:
    with contextlib.closing(RunFolder(RUN)) as folder:
        earlier = folder.earlier()
    return _fields(earlier, "run_id created states begun") | asdict(earlier.data)


READERS = {
    read.__name__: read
    for read in (checkpoint, hub_state, spool, corpus, ledger, events, state_json, run_json)
}

if __name__ == "__main__":
    with tiny_model():
        main()
