"""The loader of a run and of its branch delivers the mixture that `validate` prints, within the caps."""

import json
import random
import re
from collections import Counter
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import tomli_w
from numpy.lib.stride_tricks import sliding_window_view

from tests.helpers.divided_corpora import TOKENIZER
from tests.helpers.documents import EOS
from tests.helpers.held_out_tokens import assert_held_out_is_kept, opened
from tests.helpers.seeds import single_seeds
from tests.helpers.token_files import write_tokens
from torchtitan_diloco import assets
from torchtitan_diloco.cli.validate import remarks
from torchtitan_diloco.config.load import ConfigError, load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.data.reading.branches import SampleOrder, source_entry
from torchtitan_diloco.outer.budget import Budget
from torchtitan_diloco.outer.history.amendments import adopt
from torchtitan_diloco.outer.history.in_effect import wanted_weights
from torchtitan_diloco.outer.history.weights import fractions
from torchtitan_diloco.outer.samples.leases import LeaseName
from torchtitan_diloco.outer.slots import ENDLESS, SlotClock
from torchtitan_diloco.semi_sync.live_config import LiveConfig, own_mixture
from torchtitan_diloco.store.branch_point import RECORD
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.loaders.dataloader import CorpusDataLoader
from torchtitan_diloco.workflows.check import findings

SEQ_LEN = 8
NAMES = ["web", "code", "math", "wiki"]
IDS = 400
"""Each source draws its tokens from this many ids of its own, so that a sample shows where it is from."""
FIRST_ID = 10
PRINTED = re.compile(r"Source (\w+): (\S+)% of all tokens")


class Job:
    """The loader and the amendments of a lone island, without a model. Its steps have one sample, and merge at once."""

    def __init__(self, name, tables, *, is_elastic):
        Path(f"{name}.toml").write_text(tomli_w.dumps(tables | {"job": {"name": name}}))
        self.resolved = load_config(f"{name}.toml")
        self.config = self.resolved.config
        self.trainer = trainer_config(self.resolved, quiet=True)
        self.seq_len = self.config.training.seq_len
        self.budget = self.trainer.token_budget
        tokenizer = SimpleNamespace(tokenizer_path=str(assets.resolve(TOKENIZER)))
        self.loader = CorpusDataLoader(
            self.trainer.dataloader, dp_world_size=1, dp_rank=0, tokenizer=tokenizer, seq_len=self.seq_len,
            local_batch_size=1,
        )  # fmt: skip
        self.loader.batches_per_step = ENDLESS  # no thread reads ahead
        if is_elastic:
            leases = (LeaseName(each.name, 0b1111, 0, 0, 0) for each in self.loader.sources)
            self.loader.leases.assign({str(lease): (0, ENDLESS) for lease in leases})
        setup = SimpleNamespace(
            settings=self.trainer.agreement, stages=self.trainer.stage_plan, sources=self.loader.listed(),
            tokens=self.budget,
        )  # fmt: skip
        trace = SimpleNamespace(folder=None, event=lambda *_, **__: None)
        self.live = LiveConfig(self.config.semi_sync, trace, own=own_mixture(setup))
        self.merged = self.inherited = self.loader.origin.merged
        self.amended = {}
        self.positions = Counter()
        self.mixtures = []
        self.loader.on_mixture = self.mixtures.append
        self.weighed = Counter()  # each source's parts of all steps
        self.samples = {name: [] for name in NAMES}

    def begin_branch(self, merged):
        self.merged = self.inherited = merged
        self.live.restore(self.live.mixture((), merged).begin_branch(self.loader.origin))

    def read(self, until):
        clock = SlotClock(1, ENDLESS, 1, budget=Budget(self.budget))
        batches = iter(self.loader)
        while self.merged + self.seq_len <= until:
            slot = self.merged // self.seq_len
            requests = self.live.wanted(slot, clock, [], self.merged, self.inherited)
            if requests:
                self.live.follow(adopt(self.live.agreed, requests, slot))
            if self.live.weights(slot) != self.amended:
                self.amended = self.live.weights(slot)
                self.loader.weigh(self.amended)
            ((_, labels),) = islice(batches, 1)
            self.weighed.update(fractions(self.mixtures[-1]))
            tokens = labels[0].numpy()
            self.samples[NAMES[(tokens.max() - FIRST_ID) // IDS]].append(tokens)
            self.positions.update(
                (self.loader.leases or self.loader.walk).latest().counts(self.loader.sources)
            )
            self.merged += self.seq_len

    def save(self):
        """Write what a branch reads of a checkpoint, and return its folder and the weights before the caps."""
        folder = Path(f"{self.config.job.name}.state")
        ModelRecord({}, self.trainer.recorded_settings).write(folder)
        pairs = list(zip(self.loader.sources, self.loader.tables, strict=True))
        order = SampleOrder(0, 4, {one.name: source_entry(table.path, one.samples) for one, table in pairs})
        record = {"order": asdict(order), "positions": self.positions}
        (folder / "outer.json").write_text(json.dumps({"tokens": self.merged, RECORD: record}))
        wanted = wanted_weights(self.live.agreed)
        return folder, {each.path: wanted.get(each.name, each.weight) for each in self.loader.listed()}

    def tokens(self, name):
        return len(self.samples[name]) * self.seq_len

    def validate(self):
        """Return the share that `validate` prints for each source, and whether it warns that a cap cannot hold."""
        found = findings.check(
            self.resolved, findings.Purpose(stops_at=(findings.estimates,)).only_stopping()
        )
        text = "\n".join(line.plain for line in remarks(self.resolved, found))
        assert "failed with" not in text
        return {name: float(percent) / 100 for name, percent in PRINTED.findall(text)}, "cannot fill" in text


def draw_weight(draw, *, may_follow_size=False):
    share = f"{draw.randrange(5, 45)}%"
    return draw.choice(
        [0, share, share, draw.randrange(1, 9), draw.randrange(1, 9), *["tokens"] * may_follow_size]
    )


def draw_run(draw, sizes):
    samples = draw.randrange(300, 700)
    thresholds = sorted(draw.sample(range(10, samples - 10, 10), draw.randrange(4)))
    sources = [{"path": name, "weight": draw_weight(draw, may_follow_size=True)} for name in NAMES]
    data = {"sources": sources, "held_out": draw.choice([0.01, 0.1]), "shards": 4}
    if draw.random() < 0.85:
        data["max_epochs"] = round(draw.uniform(1, 4) * samples / sum(sizes), 2)
    if any(source["weight"] == "tokens" for source in sources):
        data["temperature"] = draw.choice([1, 3.3])
    return {
        "model": {"name": "llama3", "hf_assets_path": TOKENIZER},
        "training": {"seq_len": SEQ_LEN, "local_batch_size": 1, "steps": 1000, "tokens": samples * SEQ_LEN},
        "lr_scheduler": {"warmup_steps": 1},
        "semi_sync": {"num_islands": 1},
        "data": data,
        "stages": [
            {
                "at_tokens": at * SEQ_LEN,
                "weights": {name: draw_weight(draw) for name in draw.sample(NAMES, 2)},
            }
            for at in thresholds
        ],
    }


def draw_branch(draw, run, origin, weights, merged):
    """Go on as the run does, or cool down with the same or with new weights. The sequences may be longer."""
    training = run["training"] | {"seq_len": SEQ_LEN * draw.choice([1, 1, 2, 4])}
    stages = [stage for stage in run["stages"] if stage["at_tokens"] >= merged]
    if draw.random() < 0.6:
        del training["tokens"]
        training["cooldown_tokens"] = draw.randrange(40, 120) * training["seq_len"]
        stages = []
        weights = draw.choice([weights, {name: draw_weight(draw) for name in NAMES}])
    data = run["data"] | {"sources": [{"path": name, "weight": weights[name]} for name in NAMES]}
    checkpoint = {"initial_load_path": str(origin), "initial_load_model_only": False}
    return run | {"training": training, "data": data, "stages": stages, "checkpoint": checkpoint}


def first_valid(name, draw_tables, is_elastic):
    """Draw again while the shares exceed 100%, or no source takes the rest."""
    while True:
        try:
            return Job(name, tables := draw_tables(), is_elastic=is_elastic), tables
        except ConfigError as error:
            if not re.search("shares add up|a weight above 0", str(error)):
                raise


def assert_delivers(job, shares):
    """The loader's weights give the printed shares within 2%, or the one sample within which each mixture ends.

    Its draws follow the golden ratio, which is off by up to 2.6 samples within one mixture of this length.
    """
    total = sum(map(len, job.samples.values()))
    for name in NAMES:
        printed = shares[name] * total
        assert job.weighed[name] == pytest.approx(printed, rel=0.02, abs=min(2, len(job.mixtures))), name
        assert len(job.samples[name]) == pytest.approx(printed, rel=0.02, abs=1 + 2 * len(job.mixtures)), name


def stretches(rows):
    """Return every stretch of six tokens, which is long enough to occur only once in these corpora."""
    return {each.tobytes() for row in rows for each in sliding_window_view(row.astype(np.int64), 6)}


@pytest.mark.parametrize("seed", single_seeds(ci=3, slow=12, release=100, sweep=2000))
def test_a_run_and_its_branch_deliver_what_validate_prints(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    draw = random.Random(seed)
    sizes = [round(10 ** draw.uniform(1.6, 3.2)) for _ in NAMES]
    for number, (name, size) in enumerate(zip(NAMES, sizes, strict=True)):
        ids = np.random.default_rng(seed).integers(IDS, size=size * SEQ_LEN) + FIRST_ID + number * IDS
        write_tokens(Path(name, "text"), [[*ids.tolist(), EOS]])
    is_elastic = draw.random() < 0.5

    run, tables = first_valid("run", lambda: draw_run(draw, sizes), is_elastic)
    shares, may_pass = run.validate()
    run.read(until=draw.randrange(run.budget // 5, run.budget * 4 // 5))
    merged = run.merged
    inherited = {name: run.tokens(name) for name in NAMES}
    origin, weights = run.save()
    run.read(until=run.budget)
    assert_delivers(run, shares)

    branch, _ = first_valid("branch", lambda: draw_branch(draw, tables, origin, weights, merged), is_elastic)
    shares, branch_may_pass = branch.validate()
    branch.begin_branch(merged)
    branch.read(until=branch.budget)
    assert_delivers(branch, shares)

    assert_held_out_is_kept(run.config, branch.config)
    for source in run.config.data.sources:
        name = source.path
        _, training, held_out = opened(run.config, source)
        cap = (run.config.data.max_epochs or np.inf) * len(training) * SEQ_LEN
        assert may_pass or run.tokens(name) <= cap
        assert branch_may_pass or not branch.tokens(name) or inherited[name] + branch.tokens(name) <= cap
        unseen = stretches(held_out.read(np.arange(len(held_out))).labels)
        assert unseen and unseen.isdisjoint(stretches(run.samples[name] + branch.samples[name]))
