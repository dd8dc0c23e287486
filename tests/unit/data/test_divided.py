"""A corpus that is divided by files: its parts, what a site reads of them, and what is refused before the queue."""

import json
import shutil
from collections import Counter

import numpy as np
import pytest

from tests.helpers.divided_corpora import (
    FIRST_MARK,
    TOKENIZER,
    command,
    prepare_share,
    write_text_files,
    write_token_files,
)
from tests.helpers.token_files import write_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.auditing.audit import IslandLedger, audit
from torchtitan_diloco.data.divided.index import INDEX, SHARDS, Division, File, load_division, part_folder
from torchtitan_diloco.data.preparing import writer
from torchtitan_diloco.data.reading.branches import SampleOrder, carry_over, source_entry
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import Placement, open_samples
from torchtitan_diloco.data.reading.streams import Part, Picks, Source, ids_of
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init.transfer import Files

pytestmark = pytest.mark.slow

SEQ_LEN, SHARE = 8, "0-49"
SETTINGS = f"""
model = {{ name = "llama3", hf_assets_path = "{TOKENIZER}" }}
training.seq_len = {SEQ_LEN}
semi_sync.num_islands = 2
data.assignment = "elastic"
"""


@pytest.fixture
def tokens(tmp_path):
    command("divide", "--input", write_token_files(tmp_path / "whole", 12, 40), "--output", tmp_path / "web")
    return tmp_path / "web"


@pytest.fixture
def text(tmp_path):
    command("divide", "--input", write_text_files(tmp_path / "raw", 6, 200), "--output", tmp_path / "books")
    return tmp_path / "books"


def copy_share(corpus, share, site):
    """Copy what `data push` does."""
    for name in Files.of(corpus, share).names:
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(corpus / name, site / name)
    return site


def opened(corpus, share):
    return open_samples(DataSource(path=str(corpus), share=share), TOKENIZER, SEQ_LEN)


def rows(samples, count=None):
    return list(map(bytes, samples.read(np.arange(count or len(samples))).inputs))


def first_epoch(training):
    """Return the sequences of each stored shard."""
    source = Source.cut(training.digest, len(training), shards=SHARDS, seed=0).stored_as(training.layout())
    found = {}
    for part in source.parts:
        shard, position = np.array([(k, at) for k, size in part.sizes().items() for at in range(size)]).T
        ids, epochs = ids_of(Picks(np.zeros_like(shard), shard, position), [source])
        assert not epochs.any()
        for number, row in zip(shard.tolist(), training.read(ids).inputs, strict=True):
            found.setdefault(number, []).append(bytes(row))
    return found


def refusals(corpus, share=SHARE, more=""):
    file = corpus.parent / "run.toml"
    file.write_text(f'{SETTINGS}{more}\ndata.sources = [{{ path = "{corpus}", share = "{share}" }}]')
    return "\n".join(findings.errors_in(findings.check(load_config(file), findings.SUBMIT, island=0)))


def test_a_share_is_a_random_sample_of_a_sorted_corpus():
    files = [File(f"{year}/{k}.parquet", 1000 + k) for year in range(2010, 2020) for k in range(300)]
    division = Division.of(files, "text", "")
    assert division == Division.of(files[::-1], "text", "")
    assert Counter(file for part in division.parts for file in part) == Counter(files)
    years = Counter(file.name[:4] for number in division.held("0-29") for file in division.parts[number])
    assert len(years) == 10 and all(60 < count < 125 for count in years.values())
    assert sorted(division.held("0-29")[1:] + division.held("30-99")) == list(range(len(division.parts)))


def test_sites_agree_on_the_corpus_and_together_train_once_on_all_but_the_held_out_text(tokens, tmp_path):
    shards, held_out, identities = {}, set(), set()
    for share in ("0-59", "40-99"):
        training, held = split(
            opened(copy_share(tokens, share, tmp_path / share), share), 0.01, Placement("blocks")
        )
        own = first_epoch(training)
        assert own.keys() - shards.keys() and len(own) < 0.75 * SHARDS
        assert all(own[shard] == shards[shard] for shard in own.keys() & shards.keys())
        shards |= own
        held_out.add(tuple(rows(held)))
        identities.add((training.digest, len(training), held.digest))
    (held,) = held_out
    assert len(identities) == 1 and len(shards) == SHARDS
    everything = opened(tokens, "0-99")
    stored = sum(map(len, everything.parts.values()))
    assert Counter([*held, *(row for own in shards.values() for row in own)]) == Counter(
        rows(everything, stored)
    )
    assert len(held) == pytest.approx(0.01 * stored, abs=1)
    marks = set(everything.read(np.arange(stored)).inputs.ravel().tolist())
    assert marks >= set(range(FIRST_MARK, FIRST_MARK + 12))


def test_the_shards_of_unequal_files_are_equally_long(tmp_path):
    for number, documents in enumerate([30, 400, 90, 1, 200, 150]):
        write_token_files(tmp_path / "whole" / f"{number}", 1, documents, seed=number)
    command("divide", "--input", tmp_path / "whole", "--output", tmp_path / "web")
    lengths = [part.samples / part.shards for part in opened(tmp_path / "web", "0-99").layout()]
    assert max(lengths) < 1.05 * min(lengths)


def test_a_site_tokenizes_only_its_files_and_later_only_the_added_ones(text, tmp_path, capsys):
    def fetch(share):
        capsys.readouterr()
        command("files", text, "--share", share)
        names = capsys.readouterr().out.split()
        (download := tmp_path / share).mkdir()
        for name in names:
            shutil.copy(tmp_path / "raw" / name, download)
        prepare_share(download, text, share, SEQ_LEN)
        return names

    first = fetch(SHARE)
    before = opened(text, SHARE)
    assert "lacks part-" in refusals(text, "0-99") and not refusals(text)
    assert len(first) < 6 and sorted(first + fetch("0-99")) == sorted(
        f.name for f in (tmp_path / "raw").iterdir()
    )
    assert first_epoch(before).items() < first_epoch(opened(text, "0-99")).items()
    assert opened(text, "0-99").digest == before.digest


def test_a_prepared_corpus_is_divided_without_tokenizing_it_again(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "BLOCK_BYTES", 1 << 11)
    monkeypatch.setattr(writer, "SHARD_BYTES", 1 << 13)
    whole, raw = tmp_path / "whole", write_text_files(tmp_path / "raw", 6, 300)
    command("prepare", "--input", raw, "--output", whole, "--tokenizer", TOKENIZER, "--seq-len", SEQ_LEN)
    expected = Counter(rows(opened(whole, "")))
    command("divide", "--input", whole, "--output", tmp_path / "books")
    shutil.rmtree(whole)
    assert (
        Counter(row for own in first_epoch(opened(tmp_path / "books", "0-99")).values() for row in own)
        == expected
    )
    site = copy_share(tmp_path / "books", SHARE, tmp_path / "site")
    command("verify", site, "--share", SHARE)
    assert not refusals(site)


def test_a_list_divides_files_that_are_elsewhere(text, tmp_path):
    lines = [
        f"{file.sha256} {file.bytes}\t./{file.name}" for part in load_division(text).parts for file in part
    ]
    (listing := tmp_path / "list").write_bytes("\r\n".join(["\ufeff12 README.md", "", *lines]).encode())
    command("divide", "--list", listing, "--output", tmp_path / "listed")
    assert (tmp_path / "listed" / INDEX).read_bytes() == (text / INDEX).read_bytes()


@pytest.mark.parametrize("kind", ["megatron", "datatrove", "datatrove without index", "olmo with table"])
def test_a_site_downloads_the_companions_of_its_token_files(tmp_path, capsys, kind):
    write_folder(whole := tmp_path / "whole", kind, files=4)
    (listing := tmp_path / "list").write_text(
        "".join(f"{f.stat().st_size} {f.name}\n" for f in whole.iterdir())
    )
    command("divide", "--list", listing, "--output", tmp_path / "web")
    capsys.readouterr()
    command("files", tmp_path / "web", "--share", "0-99")
    assert sorted(capsys.readouterr().out.split()) == sorted(file.name for file in whole.iterdir())
    prepare_share(whole, tmp_path / "web", "0-99", SEQ_LEN)
    assert len(opened(tmp_path / "web", "0-99").parts) == 4


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("a.jsonl", "line 5"),
        ("5 ../a.jsonl", "line 5"),
        ("5 /a.jsonl", "line 5"),
        ("5 0.jsonl", "line 5"),
        ("5 a.parquet", "mixes formats"),
        ("5 test.jsonl", "mixes training and evaluation"),
        ("500000 huge.jsonl", "only 1 part"),
    ],
)
def test_a_wrong_list_is_refused(tmp_path, line, message):
    (listing := tmp_path / "list").write_text("".join(f"5 {k}.jsonl\n" for k in range(4)) + line)
    with pytest.raises(UserError, match=message):
        command("divide", "--list", listing, "--output", tmp_path / "listed")
    assert not (tmp_path / "listed").exists()


def test_an_index_is_never_replaced(text, tmp_path):
    command("divide", "--input", tmp_path / "raw" / "*.jsonl", "--output", text)
    with pytest.raises(UserError, match="holds something else"):
        command("divide", "--input", tmp_path / "raw" / "00[0-4].jsonl", "--output", text)


@pytest.mark.parametrize("fault", ["missing", "added", "swapped", "edited", "part", "index"])
def test_a_missing_or_foreign_token_file_is_refused_before_the_queue(tokens, tmp_path, fault):
    site = copy_share(tokens, SHARE, tmp_path / "site")
    assert "data verify" in refusals(site)
    command("verify", site, "--share", SHARE)
    assert not refusals(site)
    file, foreign = next(part_folder(site, 1).rglob("*.bin")), next(part_folder(site, 2).rglob("*.bin"))
    named = file.parent.name
    if fault == "missing":
        file.unlink()
    elif fault in ("added", "swapped"):
        for suffix in (".bin", ".idx"):
            shutil.copy(
                foreign.with_suffix(suffix),
                file.with_stem(fault if fault == "added" else "text").with_suffix(suffix),
            )
    elif fault == "edited":
        file.write_bytes(file.read_bytes()[:2] + b"\x07\x07" + file.read_bytes()[4:])
        with pytest.raises(UserError, match=f"other contents in {named}"):
            command("verify", site, "--share", SHARE)
    elif fault == "part":
        shutil.rmtree(part_folder(site, 1))
        named = "lacks part-01"
    else:
        (site / INDEX).write_text('{"format": 1')
        named = "is damaged"
    assert named in refusals(site)
    if fault != "added":
        command("verify", copy_share(tokens, SHARE, site), "--share", SHARE)
        assert not refusals(site)


@pytest.mark.parametrize("kind", ["text", "tokens"])
def test_a_missing_or_foreign_input_makes_no_part(request, tmp_path, kind):
    corpus, inputs = request.getfixturevalue(kind), tmp_path / ("raw" if kind == "text" else "whole")
    shutil.rmtree(part_folder(corpus, 1), ignore_errors=True)
    file = inputs / load_division(corpus).parts[1][0].name
    original = file.read_bytes()
    file.unlink()
    with pytest.raises(UserError, match=f"lacks .*{file.name}"):
        prepare_share(inputs, corpus, SHARE, SEQ_LEN)
    file.write_bytes(original[:20] + b"\x07" + original[21:])
    with pytest.raises(UserError, match=f"other contents in .*{file.name}"):
        prepare_share(inputs, corpus, SHARE, SEQ_LEN)
    assert not part_folder(corpus, 1).exists()
    file.write_bytes(original)
    prepare_share(inputs, corpus, SHARE, SEQ_LEN)
    assert not refusals(corpus)


def test_a_purged_part_is_named_and_can_be_made_again(text, tmp_path):
    corpus, raw = text, tmp_path / "raw"
    prepare_share(raw, corpus, "0-20", 16)
    for file in (corpus / "part-01").glob("*.arrow"):
        file.unlink()
    with pytest.raises(UserError, match=r"remove \S+part-01"):
        command("files", corpus, "--share", "0-20")
    shutil.rmtree(corpus / "part-01")
    prepare_share(raw, corpus, "0-20", 16)
    command("verify", corpus, "--share", "0-20")


def test_a_part_from_other_inputs_or_options_is_refused(text, tmp_path):
    prepare_share(tmp_path / "raw", text, SHARE, SEQ_LEN)
    with pytest.raises(UserError, match="prepared with --format auto"):
        prepare_share(tmp_path / "raw", text, "0-99", SEQ_LEN, "--format", "lines")
    shutil.rmtree(part_folder(text, 1))
    shutil.copytree(part_folder(text, 2), part_folder(text, 1))
    assert "foreign file" in refusals(text)


@pytest.mark.parametrize(
    ("share", "more", "message"),
    [
        ("", "", "divided: is not set"),
        ("0", "", "widen it"),
        (SHARE, "data.held_out = 0.1", "lower it below"),
    ],
)
def test_settings_that_do_not_suit_the_corpus_are_refused(tokens, share, more, message):
    command("verify", tokens, "--share", SHARE)
    assert message in refusals(tokens, share, more)


@pytest.mark.parametrize(
    ("keys", "flags", "message"),
    [
        ('share = "0-100"', [], "percentiles 0 to 99"),
        ('share = "0-9", present = "3"', [], "excludes present"),
        ('share = "0-9"', ["--data.assignment=shards"], "elastic"),
    ],
)
def test_a_wrong_share_is_refused_on_any_machine(tmp_path, keys, flags, message):
    (file := tmp_path / "run.toml").write_text(f'{SETTINGS}data.sources = [{{ path = "web", {keys} }}]')
    with pytest.raises(UserError, match=message):
        load_config(file, flags)


def test_a_branch_keeps_the_positions_in_all_shards(tokens):
    sources = {"a": source_entry(str(tokens), 5000)}
    positions = {"a/3": 2, "a/1000": 4}
    assert carry_over(positions, SampleOrder(0, 64, sources), SampleOrder(0, 128, sources)) == (positions, [])


def audit_of(parts, consumed):
    """Audit a corpus of 4 shards and about 40 samples, of which each island stores the given ``parts``."""
    accounts = []
    for island, own in enumerate(parts):
        source = Source.cut("a", 40, shards=4, seed=0).stored_as(own)
        start = {"kind": "start", "sources": {"a": source.describe("web")}, "holds": {}}
        commit = {"kind": "commit", "t": 0, "island": island, "slot": 0, "tokens_total": 1, "lineage": "x"}
        commit |= {"parent": "", "consumed": {0: consumed}, "skipped": {}, "members": {}}
        accounts.append(IslandLedger(island, json.loads(json.dumps([start, commit]))))
    return audit(accounts)


def test_the_audit_counts_each_part_at_its_true_size_and_those_that_no_site_stores():
    report = audit_of([(Part(0, 1, 12),), (Part(0, 1, 12), Part(1, 1, 8))], {"a/0": [0, 11], "a/1": [0, 9]})
    counts = [(row.samples, row.consumed, row.unread, row.deferred) for row in report.epochs]
    assert report.ok and counts[0] == (40, 19, 1, 20) and counts[1][1] == 1
    assert [(early.consumed, early.unread) for early in report.early_repeats] == [(1, 21)]


def test_the_audit_fails_if_two_sites_disagree_on_a_part():
    assert "another text" in audit_of([(Part(0, 1, 12),), (Part(0, 1, 13),)], {}).problems[0]
