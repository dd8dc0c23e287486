"""A branch with another sequence length keeps its origin's held-out text and epochs, and reads unread text first."""

import json
import random
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest

from tests.helpers.divided_corpora import TOKENIZER, command, write_token_files
from tests.helpers.held_out_tokens import all_predictions, assert_held_out_is_kept, opened, parts_of
from tests.helpers.seeds import single_seeds
from tests.helpers.token_files import documents_of, write_tokens
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.origin_data import packed, unpacked
from torchtitan_diloco.configure import recorded_settings
from torchtitan_diloco.data.divided.index import SHARDS
from torchtitan_diloco.data.divided.parts import DividedCorpus
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.branches import SampleOrder, branch_positions, source_entry, tokens_read
from torchtitan_diloco.data.reading.held_out import HeldOutSet, run_name
from torchtitan_diloco.data.reading.origin_order import OriginOrder
from torchtitan_diloco.data.reading.permutation import permute, positions_of
from torchtitan_diloco.data.reading.samples import held_out_placement, identities
from torchtitan_diloco.data.reading.streams import Source
from torchtitan_diloco.data.reading.unread_first import UnreadFirst
from torchtitan_diloco.data.reading.walk import Walk
from torchtitan_diloco.store.branch_point import RECORD, BranchPoint
from torchtitan_diloco.store.migrations.settings import RECORDED_DEFAULTS
from torchtitan_diloco.store.model_record import CORPORA, ModelRecord

ROW = 8


class Run:
    """A run's reader of one source, without a model. ``origin`` is a folder from `save`."""

    def __init__(self, name, source, seq_len, *, origin=None, held_out=0.05, where="blocks"):
        text = f"""
            model.name = "llama3"
            training.seq_len = {seq_len}
            data = {{ held_out = {held_out}, held_out_from = "{where}", shards = 4, sources = [{{ {source} }}] }}
        """
        if origin:
            text += f'checkpoint = {{ initial_load_path = "{origin}", initial_load_model_only = false }}'
        Path(f"{name}.toml").write_text(text)
        self.resolved = load_config(f"{name}.toml")
        self.config = self.resolved.config
        (self.table,) = self.config.data.sources
        self.whole, self.training, self.held_out = opened(self.config, self.table)
        is_divided = isinstance(self.training, DividedCorpus)
        cut = Source.cut(self.training.digest, len(self.training), shards=SHARDS if is_divided else 4, seed=0)
        cut = cut.stored_as(self.training.layout()) if is_divided else cut
        unread_first = OriginOrder.of(self.config).unread_first(self.table)
        self.source = replace(cut, unread_first=unread_first)
        entry = source_entry(self.table.path, cut.samples, is_unread_first=bool(unread_first))
        self.order = SampleOrder(0, 4, {cut.name: entry})
        self.walk = Walk([self.source], 1)
        self.warnings = []
        if origin:
            positions, self.warnings = branch_positions(BranchPoint.read(origin), self.order, keep=True)
            self.walk.assign(self.walk.positions() | positions)

    def read(self, count):
        return np.array([self.walk.next_batch(0, 1)[1][0] for _ in range(count)], np.int64)

    def epochs(self):
        own = (at for name, at in self.walk.positions().items() if name.startswith(self.source.name))
        return sum(own) / self.source.samples

    def save(self, *, has_sources=True):
        folder = Path(f"{self.config.job.name}.state")
        settings = recorded_settings(self.config)
        settings[CORPORA] = identities(self.config, {self.table.path: self.whole})
        settings[RECORDED_DEFAULTS] = self.resolved.defaults.values
        ModelRecord({}, settings).write(folder)
        order = asdict(self.order) | ({} if has_sources else {"sources": {}})
        record = {"order": order, "positions": self.walk.positions()}
        (folder / "outer.json").write_text(json.dumps({RECORD: record}))
        return folder


@pytest.fixture(scope="module")
def corpora(tmp_path_factory):
    """Return the keys of a source's table for prepared rows of several sizes, and for a divided corpus."""
    folder = tmp_path_factory.mktemp("corpora")
    found = {}
    for documents in (20, 70, 900):
        text = folder / f"{documents}.txt"
        text.write_text("\n\n".join(f"King {k} had{' many' * (k % 13)} sons." for k in range(documents)))
        prepare([text], TOKENIZER, ROW, folder / str(documents))
        found[documents] = f'path = "{folder / str(documents)}", seq_len = {ROW}'
    command("divide", "--input", write_token_files(folder / "whole", 12, 100), "--output", folder / "web")
    found["divided"] = f'path = "{folder / "web"}", share = "0-99"'
    return found


def token_files(documents, kind="megatron"):
    return f'path = "{write_tokens(Path("tokens/part"), documents_of(0, documents), kind)}"'


@pytest.mark.parametrize("seed", single_seeds(ci=6, slow=12, release=30, sweep=400))
def test_no_held_out_token_is_trained_on_in_a_line_of_branches(seed, corpora):
    rng = random.Random(seed)
    if seed % 3 == 0:
        source = token_files(rng.randrange(30, 1500), rng.choice(["megatron", "numpy"]))
        lengths = [rng.randrange(4, 50) for _ in range(3)]
    elif seed % 3 == 1:
        source = corpora[rng.choice([20, 70, 900])]
        lengths = [ROW * rng.randrange(1, 7) for _ in range(3)]
    else:
        source = corpora["divided"]
        lengths = [rng.randrange(8, 33) for _ in range(3)]
    options = {"held_out": rng.choice([0.0001, 0.01, 0.02]), "where": rng.choice(["blocks", "blocks", "end"])}
    first = latest = Run("main", source, lengths[0], **options)
    for number, length in enumerate(lengths[1:]):
        read = latest.read(rng.randrange(1, min(1500, 2 * len(latest.training))))
        origin = latest.save(has_sources=rng.random() < 0.5)  # a hub's milestone has none
        branch = Run(f"branch{number}", source, length, origin=origin, **options)
        assert_held_out_is_kept(first.config, branch.config)
        assert branch.epochs() == pytest.approx(latest.epochs(), abs=0.51 / len(branch.training))
        (tokens,) = tokens_read(BranchPoint.read(origin), branch.config).values()
        assert tokens == round(latest.epochs() * len(latest.training)) * lengths[number] >= len(read)
        identity = {"digest": branch.whole.digest, "sequences": len(branch.whole)}
        assert (
            run_name(identity, options["held_out"], held_out_placement(branch.config)) == branch.source.name
        )
        latest = branch


@pytest.mark.parametrize("kind", [900, "tokens", pytest.param("divided", marks=pytest.mark.slow)])
@pytest.mark.parametrize("epochs", [0.4, 1.4])
def test_a_longer_branch_reads_unread_text_first(kind, epochs, corpora):
    source = token_files(1500) if kind == "tokens" else corpora[900]
    if kind == "divided":  # positions count whole sequences, so each of its 1,024 shards needs some
        command("divide", "--input", write_token_files(Path("whole"), 12, 1000), "--output", "web")
        source = 'path = "web", share = "0-99"'
    run = Run("main", source, ROW, held_out=0.01)
    ids = run.read(round(epochs * len(run.training)))
    times_read = np.bincount(ids, minlength=sum(map(len, parts_of(run.training))))
    is_read = times_read > int(epochs)
    branch = Run("longer", source, 2 * ROW, origin=run.save(), held_out=0.01)
    assert branch.warnings == []
    # The parts of a divided corpus are joined one by one.
    firsts = np.cumsum([0, *map(len, parts_of(run.training))])
    rows = [
        first + 2 * np.arange(len(part))
        for first, part in zip(firsts, parts_of(branch.training), strict=False)
    ]
    first_rows = np.concatenate(rows)[branch.read(len(branch.training) // 5)]
    # A random order would repeat 40%, and 36% of the pairs of rows are wholly unread.
    assert is_read.take([first_rows, first_rows + 1], mode="clip").mean() < 0.1


def test_a_branch_of_a_longer_branch_goes_on_in_the_same_order(corpora):
    run = Run("main", corpora[900], ROW)
    run.read(500)
    longer = Run("longer", corpora[900], 4 * ROW, origin=run.save())
    longer.read(30)
    cooldown = Run("cooldown", corpora[900], 4 * ROW, origin=longer.save())
    assert cooldown.read(400).tolist() == longer.read(400).tolist()


def test_a_return_to_the_first_length_keeps_the_epochs_of_the_longer_phase(corpora):
    run = Run("main", corpora[900], ROW)
    run.read(100)
    longer = Run("longer", corpora[900], 4 * ROW, origin=run.save())
    longer.read(100)
    shorter = Run("shorter", corpora[900], ROW, origin=longer.save())
    assert shorter.source == run.source
    assert shorter.epochs() == pytest.approx(500 / len(run.training), rel=0.01)


def test_a_corpus_that_is_prepared_for_the_longer_length_keeps_the_held_out_text(corpora):
    run = Run("main", corpora[900], ROW)
    run.read(100)
    prepare([Path(f"{run.table.path}.txt")], TOKENIZER, 5 * ROW, Path("long"))
    branch = Run("longer", 'path = "long"', 5 * ROW, origin=run.save())
    np.testing.assert_array_equal(all_predictions(branch.held_out), all_predictions(run.held_out))
    assert "reshuffled" in branch.warnings[0]


def test_attention_crosses_neither_a_document_nor_a_held_out_block(corpora):
    run = Run("main", corpora[70], ROW, held_out=0.02)
    branch = Run("longer", corpora[70], 4 * ROW, origin=run.save(), held_out=0.02)
    inputs, positions, labels = branch.training.read(np.arange(len(branch.training)))
    goes_on = positions[:, 1:] > 0
    assert (positions[:, 1:][goes_on] == positions[:, :-1][goes_on] + 1).all()
    assert (inputs[:, 1:] == labels[:, :-1])[goes_on].all() and positions.max() > ROW
    eos_id = run.whole.manifest.tokenizer.eos_id
    assert 0 < (labels[:, :-1][~goes_on] != eos_id).sum() <= len(run.held_out) + 1


def test_a_validation_corpus_with_shorter_rows_is_joined(corpora):
    path = Run("main", corpora[70], ROW).table.path
    (short,), (joined,) = (HeldOutSet(corpus=path).open(TOKENIZER, length) for length in (ROW, 2 * ROW))
    assert len(joined) == len(short) // 2


@pytest.mark.parametrize("n", [1, 2, 127, 128, 129, 1000])
def test_the_order_has_each_sequence_once(n):
    places = np.arange(n)
    assert positions_of(permute(places, n, seed=5, epoch=2), n, seed=5, epoch=2).tolist() == places.tolist()
    order = UnreadFirst(3 * n + 1, 7, (n // 2, n), 8, 24)
    assert sorted(order.permute(places, n, seed=1, epoch=0)) == places.tolist()


def test_the_order_never_changes():
    order = UnreadFirst(4000, 7, (700, 700), 8, 32)
    assert order.permute(np.arange(348, 354), 1000, seed=1, epoch=0).tolist() == [301, 37, 417, 691, 198, 248]


def test_positions_that_hardly_differ_take_one_entry():
    streams = {f"web/{shard}": 10**6 + (shard < 20) for shard in range(64)} | {"code/1": 3, "math/0": 0}
    entries = packed(streams, 64)
    assert list(entries) == ["code/0-0", "code/1-1", "code/2-63", "web/0-63"]
    assert unpacked(entries) == {"web": [10**6] * 64, "code": [0, 3, *[0] * 62]}


def test_many_sources_with_uneven_positions_take_one_entry_each():
    streams = {f"s{source}/{shard}": 10 + 20 * (shard % 2) for source in range(200) for shard in range(64)}
    assert packed(streams, 64) == {f"s{source}/0-63": 20 for source in range(200)}
