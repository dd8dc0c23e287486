"""One source made of many token files: Megatron's, datatrove's and OLMo's."""

import hashlib
import json
import os
import shutil
from pathlib import Path

import numpy as np
import psutil
import pytest

from tests.helpers.documents import EOS, numbered_documents
from tests.helpers.token_files import SUFFIXES, documents_of, write_folder, write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.config.stages import names_of_paths
from torchtitan_diloco.config.tokenizer import tokenizer_sha256
from torchtitan_diloco.data import stamp
from torchtitan_diloco.data.manifest import sha256_file
from torchtitan_diloco.data.reading.branches import text_identity
from torchtitan_diloco.data.reading.samples import is_verified, open_samples, require_embeddings
from torchtitan_diloco.data.tokens import reader, source
from torchtitan_diloco.errors import Absent, UserError
from torchtitan_diloco.workflows.init.transfer import Files

SEQ_LEN = 8


@pytest.fixture
def opened(tokenizer_dir):
    return lambda path, seq_len=SEQ_LEN: open_samples(DataSource(path=str(path)), tokenizer_dir, seq_len)


def everything(samples):
    return samples.read(np.arange(len(samples)))


def windows(documents, seq_len):
    """The inputs, positions and labels of the joined documents, computed token by token."""
    flat = [(token, place) for ids in documents for place, token in enumerate(ids)]
    rows = [flat[begin : begin + seq_len + 1] for begin in range(0, len(flat) - seq_len, seq_len)]
    return (
        [[token for token, _ in row[:-1]] for row in rows],
        [[min(place, column) for column, (_, place) in enumerate(row[:-1])] for row in rows],
        [[token for token, _ in row[1:]] for row in rows],
    )


@pytest.mark.sample(10)
@pytest.mark.parametrize("width", [2, 4])
@pytest.mark.parametrize("kind", SUFFIXES)
def test_files_are_read_as_one_stream_of_documents(tmp_path, opened, kind, width):
    parts = [documents_of(seed, count) for seed, count in enumerate([40, 1, 2, 25, 1])]
    written = {
        write_tokens(tmp_path / "web" / f"{i % 2}" / f"{i}", p, kind, width): p for i, p in enumerate(parts)
    }
    documents = [ids for path in sorted(written, key=sha256_file) for ids in written[path]]
    for seq_len in (1, 8, 100):  # the longest windows span several files
        found = everything(opened(tmp_path / "web", seq_len))
        assert tuple(array.tolist() for array in found) == windows(documents, seq_len)


@pytest.mark.parametrize("kind", ["megatron", "datatrove", "olmo"])
def test_sites_with_other_names_and_orders_read_the_same_samples(tmp_path, opened, kind):
    write_folder(tmp_path / "here", kind)
    for seed in range(3):
        write_tokens(tmp_path / "there [1]" / f"{9 - seed}_text", documents_of(seed), kind)
    here = opened(tmp_path / "here")
    for path in ("there [1]", f"there [1]/*{SUFFIXES[kind]}", "th*", "there [1]/**/?_text*"):
        there = opened(tmp_path / path)
        assert there.digest == here.digest and np.array_equal(everything(there), everything(here))
        assert text_identity(str(tmp_path / path)) == text_identity(str(tmp_path / "here")) != ""
    assert opened(tmp_path / "here" / "part-[01]*").digest != here.digest


def test_one_megatron_file_keeps_its_released_digest_and_stamp(tmp_path, tokenizer_dir, opened, monkeypatch):
    path = write_tokens(tmp_path / "web" / "text", documents_of(0))
    hashes = {"idx": sha256_file(path.with_suffix(".idx")), "bin": sha256_file(path)}
    stamp.Stamp(path.with_suffix(""), [path.with_suffix(".idx"), path]).write(hashes | {"largest": 98})
    monkeypatch.setattr(source, "scan", lambda *_: pytest.fail("the file was read again"))
    record = ["megatron", SEQ_LEN, *hashes.values(), tokenizer_sha256(tokenizer_dir)]
    digest = hashlib.sha256(json.dumps(record).encode()).hexdigest()
    assert is_verified(path)
    assert {opened(name).digest for name in (path, path.parent, path.parent / "t*t")} == {digest}


def test_one_token_for_bos_and_eos_starts_one_document(tmp_path, opened):
    documents = [[EOS, *ids] for ids in documents_of(0)]
    found = everything(opened(write_tokens(tmp_path / "web", documents, "olmo")))
    assert found.positions.tolist() == windows(documents, SEQ_LEN)[1]


@pytest.mark.parametrize(
    "kept", [lambda size: size - 1, lambda size: size - 4, lambda size: size // 2, lambda _: 0]
)
@pytest.mark.parametrize("kind", SUFFIXES)
@pytest.mark.parametrize("files", [1, 3])
def test_a_truncated_file_is_named(tmp_path, opened, kind, kept, files):
    path = write_folder(tmp_path / "web", kind, 4, files)[-1]
    os.truncate(path, kept(path.stat().st_size))
    with pytest.raises(UserError, match=path.name):
        opened(tmp_path / "web")


@pytest.mark.parametrize("kind", SUFFIXES)
def test_mixed_widths_and_large_ids_are_named(tmp_path, opened, kind):
    write_folder(tmp_path / "web", kind)
    path = write_tokens(tmp_path / "web" / "odd", documents_of(7), kind, 4)
    with pytest.raises(UserError, match=rf"{path.name} has 4 bytes per token, but \S+part-0\S+ has 2"):
        opened(tmp_path / "web")
    write_tokens(tmp_path / "web" / "odd", [*documents_of(7), [100, EOS]], kind)
    with pytest.raises(UserError, match=rf"{path.name} holds the id 100, but the tokenizer .* 100 entries"):
        opened(tmp_path / "web")
    write_tokens(tmp_path / "web" / "odd", [*documents_of(7), [99, EOS]], kind)
    with pytest.raises(UserError, match=rf"has 99 entries, .*{path.name}"):
        require_embeddings(opened(tmp_path / "web"), "web", size=99, written=False)


@pytest.mark.parametrize(
    "kind, removed",
    [
        ("megatron", "part-1.bin"),
        ("megatron", "part-1.idx"),
        ("datatrove", "part-1.ds"),
        ("datatrove", "part-1.ds.index"),
        ("olmo with table", "part-1.npy"),
    ],
)
def test_half_of_a_pair_is_missed_without_a_file_list(tmp_path, opened, kind, removed):
    write_folder(tmp_path / "web", kind)
    (tmp_path / "web" / removed).unlink()
    with pytest.raises(Absent, match=removed):
        opened(tmp_path / "web")


@pytest.mark.parametrize("selection", ["", "*.npy"])
def test_a_copy_is_compared_with_the_file_list(tmp_path, opened, capsys, selection):
    write_folder(tmp_path / "web", "olmo")
    digest = opened(tmp_path / "web" / selection).digest
    pushed = Files.of(tmp_path / "web" / selection)
    assert pushed.below == "/web" and len(pushed.lists) == 1 and len(pushed.names) == 4
    (copy := tmp_path / "copy").mkdir()
    for name in pushed.names:
        shutil.copy(pushed.root / name, copy)
    assert opened(copy / selection).digest == digest
    for change, message in [
        ((copy / "part-1.npy").unlink, "lacks part-1.npy"),
        (
            lambda: write_tokens(copy / "part-1", documents_of(1)[:-1], "olmo"),
            "has other contents in part-1.npy",
        ),
        (lambda: write_tokens(copy / "part-3", documents_of(3), "olmo"), "has gained part-3.npy"),
    ]:
        change()
        with pytest.raises(UserError, match=message):
            opened(copy / selection)
        assert dispatch(["data", "verify", str(copy / selection)]) == 2
        assert message in capsys.readouterr().err
    assert dispatch(["data", "verify", str(copy / selection), "--update"]) == 0
    assert opened(copy / selection).digest != digest


def test_the_list_of_a_read_only_folder_is_kept_in_the_cache(tmp_path, opened, monkeypatch):
    paths, write = write_folder(tmp_path / "web", "olmo"), source.write_whole

    def refusing(path, pieces):
        if path.parent == tmp_path / "web":
            raise PermissionError
        write(path, pieces)

    monkeypatch.setattr(source, "write_whole", refusing)
    opened(tmp_path / "web")
    paths[0].unlink()
    with pytest.raises(Absent, match=r"lacks part-0\.npy"):
        opened(tmp_path / "web")


@pytest.mark.parametrize("content", ["", "[]", '{"format": 2}', '{"format": 1, "files": [1]}'])
def test_a_damaged_list_is_refused_until_it_is_replaced(tmp_path, opened, content):
    write_folder(tmp_path)
    (tmp_path / "token_files.json").write_text(content)
    with pytest.raises(UserError, match=r"token_files\.json is damaged"):
        opened(tmp_path)
    assert dispatch(["data", "verify", str(tmp_path), "--update"]) == 0
    assert len(opened(tmp_path)) > 0


@pytest.mark.parametrize(
    "kind, add, message",
    [
        ("megatron", lambda at: write_tokens(at / "web.val", documents_of(9)), r"evaluation splits.*web\.val\.bin"),
        ("olmo", lambda at: write_tokens(at / "eval" / "0", documents_of(9), "olmo"), r"evaluation splits.*eval/0"),
        ("numpy", lambda at: write_tokens(at / "held_out", documents_of(9), "numpy"), r"evaluation splits.*held_out"),
        ("megatron", lambda at: write_tokens(at / "more", documents_of(9), "datatrove"), "mixes formats"),
        ("datatrove", lambda at: (at / "part-1.ds.loss").write_bytes(b"\1\0\1"), r"part-1\.ds\.loss excludes"),
        ("olmo", lambda at: np.ones(64, bool).tofile(at / "mask.npy"), r"mask\.npy .* label mask"),
        ("numpy", lambda at: np.save(at / "rows", np.ones((4, 9), "u2")), r"rows\.npy holds uint16 of shape"),
        ("numpy", lambda at: np.save(at / "real", np.ones(9)), r"real\.npy holds float64"),
        ("olmo", lambda at: (at / "gone.npy").symlink_to("nowhere"), r"gone\.npy is missing"),
    ],
)  # fmt: skip
def test_files_that_would_be_misread_are_refused(tmp_path, opened, kind, add, message):
    write_folder(tmp_path, kind)
    add(tmp_path)
    with pytest.raises(UserError, match=message):
        opened(tmp_path)


def test_a_loss_mask_that_arrives_after_the_verification_is_refused(tmp_path, opened):
    write_folder(tmp_path, "datatrove")
    opened(tmp_path)
    (tmp_path / "part-1.ds.loss").write_bytes(b"\1\0\1")
    with pytest.raises(UserError, match=r"part-1\.ds\.loss excludes"):
        opened(tmp_path)


def test_what_other_tools_leave_in_a_folder_is_skipped(tmp_path, opened):
    write_folder(tmp_path / "web")
    digest = opened(tmp_path / "web").digest
    np.save(tmp_path / "web" / "3f2a-GPTDataset-train-shuffle_index.npy", np.arange(9))
    for name in ("README.md", ".part-7.bin"):
        (tmp_path / "web" / name).write_text("other")
    (tmp_path / "web" / "loop").symlink_to(".")
    assert opened(tmp_path / "web").digest == digest


def test_a_few_copies_within_a_source_are_reported_and_more_are_suspect(tmp_path, opened, caplog):
    write_tokens(tmp_path / "large", documents_of(7, 4000), "olmo")
    shutil.copy(write_tokens(tmp_path / "small-0", documents_of(8, 2), "olmo"), tmp_path / "small-1.npy")
    assert not opened(tmp_path).suspicions
    assert f"small-1.npy equals {tmp_path}/small-0.npy" in caplog.text
    shutil.copy(tmp_path / "large.npy", tmp_path / "large_backup.npy")
    assert f"large_backup.npy equals {tmp_path}/large.npy" in opened(tmp_path / "*.npy").suspicions


def test_a_pattern_without_matches_is_absent(tmp_path, opened):
    with pytest.raises(Absent, match=r"\*\.ds has no token files"):
        opened(tmp_path / "none" / "*.ds")


def test_a_corpus_to_prepare_may_have_brackets_in_its_path(tmp_path, text_file, tokenizer_dir):
    table = DataSource(path=str(tmp_path / "corpus[1]"), prepare_from=str(text_file))
    assert (
        len(open_samples(table, tokenizer_dir, SEQ_LEN))
        == len(open_samples(table, tokenizer_dir, SEQ_LEN))
        > 0
    )


def test_a_verified_source_opens_without_its_files_and_holds_no_descriptors(tmp_path, opened, monkeypatch):
    write_folder(tmp_path / "web", files=20)
    assert not is_verified(tmp_path / "web")
    assert dispatch(["data", "verify", str(tmp_path / "web")]) == 0
    for name in ("scan", "read_header"):
        monkeypatch.setattr(source, name, lambda *_: pytest.fail("a file was read"))
    assert is_verified(tmp_path / "web") and everything(opened(tmp_path / "web")).inputs.size
    assert not [file for file in psutil.Process().open_files() if str(tmp_path) in file.path]


def test_verification_resumes_with_the_large_files_that_it_has_not_read(tmp_path, opened, monkeypatch):
    paths, scanned, scan = write_folder(tmp_path / "web"), [], source.scan
    monkeypatch.setattr(source, "OWN_STAMP_BYTES", 1)
    opened(tmp_path / "web" / "part-[01].bin")
    monkeypatch.setattr(
        source, "scan", lambda file, setting: scanned.append(file.path) or scan(file, setting)
    )
    opened(tmp_path / "web")
    assert scanned == paths[2:]


def test_a_file_that_shrinks_during_the_run_is_named(tmp_path, opened):
    paths = write_folder(tmp_path, "datatrove")
    samples = opened(tmp_path)
    os.truncate(paths[1], 10)
    with pytest.raises(Absent, match=r"part-1\.ds had \d+ bytes"):
        everything(samples)


def test_the_tokenizer_is_loaded_once_until_it_changes(tmp_path, make_tokenizer, monkeypatch):
    folder, loads, load = make_tokenizer(), [], reader.load_tokenizer
    monkeypatch.setattr(reader, "load_tokenizer", lambda *given: loads.append(given) or load(*given))
    paths = write_folder(tmp_path)
    for path in paths:
        open_samples(DataSource(path=str(path)), folder, SEQ_LEN)
    assert len(loads) == 1
    shutil.copy(make_tokenizer(words=20) / "tokenizer.json", folder)
    with pytest.raises(UserError, match="has only 22 entries"):
        open_samples(DataSource(path=str(paths[0])), folder, SEQ_LEN)


def test_a_pattern_is_named_after_its_folder():
    assert names_of_paths(["/a/web/**/*.ds", "/a/code/*", "b/maths.npy"]) == ["web", "code", "maths"]


@pytest.mark.slow
@pytest.mark.parametrize("words, width", [(98, 2), (70_000, 4)])
def test_the_files_of_the_real_datatrove_give_the_tokens_of_its_reader(
    tmp_path, make_tokenizer, words, width
):
    pytest.importorskip("datatrove", reason="needs the `datatrove` extra")
    from datatrove.data import Document
    from datatrove.pipeline.tokens import (
        DocumentTokenizer,
        DocumentTokenizerMerger,
        MegatronDocumentTokenizer,
    )
    from datatrove.utils.dataset import DatatroveFileDataset

    folder = make_tokenizer(words=words)
    common = {"tokenizer_name_or_path": str(folder / "tokenizer.json"), "eos_token": "<eos>"}
    texts = [f"{text} w{words + 1}" for text in numbered_documents(90)]
    for rank in range(3):
        documents = [
            Document(text, str(i)) for i, text in enumerate(texts[30 * rank : 30 * rank + 20 + rank])
        ]
        DocumentTokenizer(str(tmp_path / "ds"), shuffle_documents=False, **common).run(documents, rank, 3)
        MegatronDocumentTokenizer(str(tmp_path / "bin"), **common).run(documents, rank, 3)
    DocumentTokenizerMerger(str(tmp_path / "ds"), str(tmp_path / "merged"), "web", 300, seed=0).run()

    def by_datatrove(path: Path):
        """Read a whole file as one sample, and split it into documents by the reader's positions."""
        sample = DatatroveFileDataset(str(path), path.stat().st_size // width - 1, width, True)[0]
        starts = np.flatnonzero(sample["positions"].numpy() == 0)
        return [ids.tolist() for ids in np.split(sample["input_ids"].numpy(), starts[1:])]

    for name in ("ds", "merged"):
        paths = sorted((tmp_path / name).glob("*.ds"), key=sha256_file)
        documents = [ids for path in paths for ids in by_datatrove(path)]
        assert len(paths) > 1 and len(documents) == 63 and max(map(max, documents)) == words + 1
        found = everything(open_samples(DataSource(path=str(tmp_path / name)), folder, SEQ_LEN))
        assert tuple(array.tolist() for array in found) == windows(documents, SEQ_LEN)
        if name == "ds":  # datatrove cannot read its Megatron files, but they hold the same documents
            megatron_files = open_samples(DataSource(path=str(tmp_path / "bin")), folder, SEQ_LEN)
            assert np.array_equal(everything(megatron_files), found)
