"""The processes of ``benchmarks.long_run_cost``. Each imports only what it uses."""

import gzip
import importlib
import json
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import xxhash

TOKENIZER = "bundled:bpe2048"
SEQ_LEN = 4096
JOB_STEPS = 10_000
SOURCE = "0123456789ab"
ISLANDS = range(3)
HOLDS = {island: {SOURCE: "0-63"} for island in ISLANDS}


def command(words: str) -> None:
    from torchtitan_diloco.cli import dispatch

    sys.exit(dispatch(words.split()))


def write_corpus(count: int) -> None:
    """Write one real file and ``count`` links to it, with the stamps that `data verify` would leave."""
    from unittest import mock

    import numpy as np

    from torchtitan_diloco import assets
    from torchtitan_diloco.config.tokenizer import tokenizer_sha256
    from torchtitan_diloco.data import stamp
    from torchtitan_diloco.data.corpus import Corpus
    from torchtitan_diloco.data.manifest import Counts, FileRecord, Manifest, TokenizerRecord
    from torchtitan_diloco.data.preparing.packing import Packer
    from torchtitan_diloco.data.preparing.writer import CorpusWriter, rows_per_block

    folder = Path("corpus")
    folder.mkdir()
    rows = rows_per_block(SEQ_LEN, "uint32")
    (block,) = Packer(SEQ_LEN, rows, "uint32").add([np.full(rows * SEQ_LEN + 1, 5, "uint32")])
    with CorpusWriter(folder, SEQ_LEN, "uint32") as writer:
        for _ in range(257):
            writer.add(block)
    first = folder / "data-00000.arrow"
    record = FileRecord(name="", bytes=first.stat().st_size, sha256=writer.content_sha256)
    sha256 = tokenizer_sha256(assets.resolve(TOKENIZER))

    def describe(files: int) -> Manifest:
        sequences = 257 * rows * files
        manifest = Manifest(
            format_version=1,
            seq_len=SEQ_LEN,
            dtype="uint32",
            tokenizer=TokenizerRecord(sha256=sha256, path=TOKENIZER, vocab_size=2048, bos_id=0, eos_id=1),
            counts=Counts(documents=files, sequences=sequences, tokens=sequences * SEQ_LEN, dropped_tokens=0),
            content_sha256="",
            text_key="text",
            files=tuple(replace(record, name=f"data-{number:05}.arrow") for number in range(files)),
        )
        (folder / "manifest.json").write_text(manifest.to_json())
        return manifest

    describe(1)
    layout = np.tile(Corpus(folder).layout, (count, 1))
    layout[:, 0] = np.arange(len(layout)) * count // len(layout)
    manifest = describe(count)
    for file in manifest.files[1:]:
        os.link(first, folder / file.name)
    stamp.mark_verified(folder, manifest)
    initialize = Corpus.__init__
    with mock.patch.object(Corpus, "__init__", lambda self, path, **_: initialize(self, path, layout=layout)):
        stamp.open_corpus(folder)


def read_corpus() -> None:
    import numpy as np

    from torchtitan_diloco.config.schema.run import DataSource
    from torchtitan_diloco.data.reading.samples import open_samples

    samples = open_samples(DataSource(path="corpus"), TOKENIZER, SEQ_LEN)
    assert (samples.read(np.linspace(0, len(samples) - 1, 8).astype(np.int64)).inputs == 5).all()


def write_texts(files: int, size: int) -> None:
    from torchtitan_diloco import assets
    from torchtitan_diloco.data.preparing.documents import DocumentReader

    with DocumentReader(assets.resolve("bundled:kjv")) as reader:
        text = " ".join(reader)
    text *= size // len(text) + 2
    Path("in").mkdir()
    for number in range(files):
        rows = "".join(json.dumps({"text": text[at : at + 4000]}) + "\n" for at in range(number, size, 4000))
        Path(f"in/{number:02}.jsonl.gz").write_bytes(gzip.compress(rows.encode(), 0, mtime=0))


def write_hubs(slots_by_folder: dict[str, int]) -> None:
    """Write hubs that were saved after their last slot, with records of three islands that lease their data."""

    import torch

    from harness.hub_islands import RUN, fragments_of, settings_of
    from torchtitan_diloco.config.schema.diloco import CodecConfig
    from torchtitan_diloco.hub.storage.store import FileStore, Snapshot
    from torchtitan_diloco.net.hub_messages import RunSpec, SlotRecord
    from torchtitan_diloco.outer.optim.sgd import OuterSGD
    from torchtitan_diloco.outer.state import OuterState

    leases = {i: [f"{SOURCE}/0-63@{10**7 + n}#{i}.30000" for n in range(3)] for i in ISLANDS}
    request = {"term": 80, "turn": 30000, "sources": {SOURCE: [10**8, 64, 10**5]}}
    fields: dict[str, Any] = {
        "participants": tuple(ISLANDS),
        "takers": tuple(ISLANDS),
        "weights": (1 / 3,) * 3,
        "members": HOLDS,
        "positions": {i: {leases[i][0]: 50_000} for i in ISLANDS},
        "requests": {i: request | {"keep": leases[i]} for i in ISLANDS},
    }
    stored = SlotRecord(status="committed", slot=0, digest="0" * 97, **fields).to_stored()
    spec = RunSpec(RUN, settings_of(3, CodecConfig(), 10**8), (5, 8), False)
    anchors = [torch.zeros(5), torch.zeros(8)]
    state = OuterState.found(fragments_of((5, 8)), OuterSGD(0.7, 0.9, True), anchors, 3, hand_over=False)
    for folder, slots in slots_by_folder.items():
        Path(folder).mkdir()
        template = json.dumps({"number": -7, "record": stored | {"slot": -7}, "members": list(ISLANDS)})
        with open(Path(folder, "journal.jsonl"), "w") as file:
            for slot in range(slots):
                body = template.replace("-7", str(slot))
                file.write(f'{body[:-1]}, "xxh3_128": "{xxhash.xxh3_128_hexdigest(body.encode())}"}}\n')
        state.slot = slots
        store = FileStore(Path(folder))
        store.save(Snapshot(spec, state))
        store.close()


def start_hub(folder: str) -> None:
    importlib.import_module("torchtitan_diloco.hub.server")
    from torchtitan_diloco.hub.core.coordinator import Hub
    from torchtitan_diloco.hub.core.membership import Timeouts
    from torchtitan_diloco.hub.storage.store import FileStore

    assert Hub(Timeouts(5.0), FileStore(Path(folder))).run.state is not None


def write_events(slots: int) -> None:
    from harness.event_logs import EventLog

    log = EventLog(sync_every=3).start().join().train(3 * slots)
    log.write(Path("run")).with_name("state.json").write_text(
        json.dumps({"state": "resume", "step": log.step})
    )
    Path("squeue").write_text("#!/bin/sh\n")
    Path("squeue").chmod(0o755)


def write_long_log(folder: str, steps: int) -> None:
    """Write the log of an island that syncs after every step, as with the 14B recipes."""
    from harness.event_logs import EventLog

    log = EventLog(sync_every=1)
    for _ in range(0, steps, JOB_STEPS):
        done = log.step
        log.start(60).join(done).train(min(JOB_STEPS, steps - done)).event("drain").write(Path(folder))


def summarize_as_job(folder: str) -> None:
    """Write the CPU seconds of a job's first summary to `job_s`."""
    from torchtitan_diloco.observe.summary.island_log import IslandLog

    began = time.process_time()
    IslandLog(Path(folder, "island-0"), 0, is_own=True).update()
    Path("job_s").write_text(str(time.process_time() - began))


def train_job(island: int, steps: int, overrides: list[str]) -> None:
    """Run a job of one rank that is stopped after ``steps``, and write its file traffic to `traffic.json`."""
    from unittest import mock

    import psutil

    from harness.ports import free_port
    from torchtitan_diloco import train

    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", GLOO_SOCKET_IFNAME="lo")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    train.import_trainer()
    from torchtitan_diloco.trainer import DiLoCoTrainer

    counters = psutil.Process().io_counters
    marks = []  # before the load, and before each step

    whole_job, one_step = DiLoCoTrainer.train, DiLoCoTrainer.train_step

    def marked_job(self: DiLoCoTrainer) -> None:
        marks.append(counters())
        whole_job(self)
        traffic = {
            "start_read": marks[1].read_chars - marks[0].read_chars,
            "start_written": marks[1].write_chars - marks[0].write_chars,
            "stop_read": counters().read_chars - marks[-1].read_chars,
        }
        Path("traffic.json").write_text(json.dumps(traffic))

    def marked_step(self: DiLoCoTrainer, batches: Any) -> None:
        marks.append(counters())
        if len(marks) > steps:
            self.drain.request("the benchmark's job is over")
        one_step(self, batches)

    with mock.patch.multiple(DiLoCoTrainer, train=marked_job, train_step=marked_step):
        train.main(["--job.config_file", "trial.toml", "--island.id", str(island), *overrides])


def write_ledger(folder: str, slots: int, island: int = 0) -> None:
    """Write an island's ledger. In each term of 100 slots, every island reads one lease."""
    from harness.event_logs import EventLog

    samples = 10**10
    term = 100
    per_slot = 1344
    with open(EventLog(island).start().write(Path(folder)).with_name("ledger.jsonl"), "w") as file:

        def write(kind: str, slot: int, **fields: Any) -> None:
            common = {
                "t": slot + island / 10,
                "kind": kind,
                "island": island,
                "slot": slot,
                "tokens_total": slot,
            }
            file.write(json.dumps(common | fields) + "\n")

        for slot in range(slots):
            done = slot % term
            free = (slot - done) * per_slot * len(ISLANDS)
            parent = f"{slot:064}" if slot else ""
            if slot % 3300 == 0:
                sources = {SOURCE: {"path": "web", "samples": samples, "shards": 64}}
                write("start", slot, sources=sources, holds=HOLDS[0])
                pool = [samples, 64, list({0: "", free: "0-63"}.items()), {}]
                write(
                    "head", slot, lineage=parent, positions={}, leases={"turn": slot, "pools": {SOURCE: pool}}
                )
            if slot % 3300 < 2200:
                span = [done * per_slot, (done + 1) * per_slot]
                consumed = {
                    i: {f"{SOURCE}/0-63@{free + i * term * per_slot}#{i}.{slot - done}": span}
                    for i in ISLANDS
                }
                write(
                    "commit",
                    slot,
                    parent=parent,
                    lineage=f"{slot + 1:064}",
                    consumed=consumed,
                    skipped={},
                    members=HOLDS,
                )


if __name__ == "__main__":
    globals()[sys.argv[1]](*json.loads(sys.argv[2]))
