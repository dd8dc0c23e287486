"""A corpus or an index is reused only for the same files, and a broken file can be repaired or left out."""

import gzip
import json
import os
import re
import shutil
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from tests.helpers.hugging_face import COMMIT, downloads, write_texts
from torchtitan_diloco import configure
from torchtitan_diloco.data import input_hashes
from torchtitan_diloco.data.divided.index import load_division
from torchtitan_diloco.data.manifest import load_manifest
from torchtitan_diloco.data.reading import samples
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.store.model_record import BOS, CORPORA
from torchtitan_diloco.workflows.check import inputs

NAMES = [f"data/{number}.jsonl.gz" for number in range(6)]
WEB = f"hf://datasets/org/web@{COMMIT}"
DIVIDED = {"share": "0-99"}
PREPARE = "data prepare --input raw --tokenizer bundled:bpe2048 --seq-len 16 --output"


@pytest.fixture
def shards(hub):
    folder = hub.root / "org/web"
    write_texts(folder, "web", NAMES, 80)
    for name in NAMES:
        (folder / name).write_bytes(gzip.compress((folder / name).read_bytes()))
    return folder


@pytest.fixture
def raw(site):
    write_texts(Path("raw"), "web", [f"{number}.jsonl" for number in range(5)], 80)
    return Path("raw")


def cut_off(file):
    file.write_bytes(file.read_bytes()[:-400])


def redact(file):
    """Keep the size and the modification time, as some tools do."""
    before = file.stat()
    file.write_text(file.read_text().replace("king", "XXXX"))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.ci
@pytest.mark.sample(2)
@pytest.mark.parametrize("keys", [{}, DIVIDED], ids=["whole", "divided"])
@pytest.mark.parametrize("is_local", [False, True])
def test_the_error_for_a_broken_file_prints_the_line_that_excludes_it(site, hub, shards, keys, is_local):
    top = str(shards) if is_local else WEB
    (shards / NAMES[3]).rename(shards / "data/[3].jsonl.gz")
    cut_off(shards / "data/[3].jsonl.gz")
    site.write(top, **keys)
    line = tomllib.loads(re.search("exclude = .*", site.prepare(code=2))[0])
    site.write(top, **keys, **line)
    digest = site.digest()
    assert set(Counter(downloads(hub.root)).values()) <= {1}
    (shards / "data/[3].jsonl.gz").unlink()
    site.write(top, path="other/web", **keys)
    assert site.digest() == digest


def test_selections_from_one_commit_share_their_downloads_but_not_their_files(site, hub, shards):
    for path, ending, files in [
        ("data/a", "data/[0-3]*", 4),
        ("data/b", "data/{2..5}.jsonl.gz", 4),
        ("data/c", "", 6),
    ]:
        site.write(f"{WEB}/{ending}", path=path)
        site.prepare()
        assert len(load_manifest(path).sources) == files
    assert sorted(downloads(hub.root)) == [f"org/web/{name}" for name in NAMES]


def test_a_dataset_is_read_in_the_order_of_its_folder(site, hub):
    write_texts(hub.root / "org/web", "web", ["a/0.jsonl", "a-b/0.jsonl", "a.jsonl"], 20)
    site.write(WEB)
    digest = site.digest()
    site.write(str(hub.root / "org/web"), path="local")
    assert site.digest() == digest


@pytest.mark.ci
@pytest.mark.parametrize("is_local", [False, True])
def test_an_exclusion_is_never_ignored(site, shards, is_local):
    top = str(shards) if is_local else WEB
    site.write(top, exclude=["3.jsonl.gz"])
    assert '"3.jsonl.gz" matches no file' in site.prepare(code=0 if is_local else 2)
    site.write(top, path="data/all")
    site.prepare()
    site.write(top, path="data/all", exclude=[NAMES[3]])
    assert "data.sources.exclude: the corpus data/all was made with" in site.prepare(code=2)


@pytest.mark.ci
def test_a_repaired_file_renews_the_index_and_keeps_the_sound_parts(site, shards):
    site.write(str(shards), path="sound", **DIVIDED)
    digest = site.digest()
    # The first file would be tried before any part is made.
    last = [file.name for file in load_division("sound").files if file.name != NAMES[0]][-1]
    sound = (shards / last).read_bytes()
    (shards / last).write_bytes(sound[:-400] + bytes(400))
    site.write(str(shards), **DIVIDED)
    site.prepare(code=2)
    made = {file.stat().st_ino for file in Path("data/web").glob("part-*/manifest.json")}
    (shards / last).write_bytes(sound)
    assert site.digest() == digest
    assert made & {file.stat().st_ino for file in Path("data/web").glob("part-*/manifest.json")}


class Killed(BaseException):
    pass


@pytest.mark.sample(2)
@pytest.mark.ci
@pytest.mark.parametrize("before", ["part", "web", ".web.renewed"])
def test_a_killed_renewal_loses_no_part(site, shards, monkeypatch, before):
    site.write(str(shards), **DIVIDED)
    site.prepare()
    site.write(str(shards), exclude=[NAMES[3]], **DIVIDED)
    made = {
        (file.stat().st_ino, file.stat().st_mtime_ns)
        for file in Path("data/web").glob("part-*/manifest.json")
    }
    rename = Path.rename
    moved = []

    def killing(source, target):
        if source.name.split("-")[0] == before and len(moved) >= 2:
            raise Killed
        moved.append(source)
        return rename(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", killing)
        with pytest.raises(Killed):
            site.prepare()
    site.prepare()
    kept = {
        (file.stat().st_ino, file.stat().st_mtime_ns)
        for file in Path("data/web").glob("part-*/manifest.json")
    }
    assert len(kept) == len(made) - 1 and kept < made
    assert not [*Path("data").glob(".web.renewed"), *Path("data").glob(".web.discarded")]


@pytest.mark.ci
def test_an_index_is_renewed_only_until_a_job_has_opened_it(site, shards):
    site.write(WEB, **DIVIDED)
    site.prepare()
    site.write(WEB, exclude=[NAMES[0]], **DIVIDED)
    digest = site.digest()
    assert len(load_division("data/web").files) == 5
    configure._open_corpora(site.config)
    site.write(WEB, exclude=[NAMES[1]], **DIVIDED)
    assert f'was made with exclude = ["{NAMES[0]}"]' in site.prepare(code=2)
    site.write(WEB, exclude=[NAMES[0]], **DIVIDED)
    assert site.digest() == digest


def test_an_index_is_not_renewed_if_the_inputs_of_its_parts_are_gone(site, raw):
    site.write("raw", **DIVIDED)
    site.prepare()
    (raw / "0.jsonl").unlink()
    site.write("raw", exclude=["1.jsonl"], **DIVIDED)
    site.prepare(code=2)
    assert len(list(Path("data/web").glob("part-*"))) == len(load_division("data/web").parts)


def test_another_address_does_not_discard_the_parts_of_a_finished_share(site, hub, shards):
    site.write(WEB, share="0-40")
    digest = site.digest()
    write_texts(hub.root / "org/other", "other", [f"{number}.jsonl" for number in range(5)], 80)
    site.write(WEB.replace("web", "other"), **DIVIDED)
    assert f"was made from {WEB}" in site.prepare(code=2)
    site.write(WEB, share="0-40")
    assert site.digest() == digest


def test_redacted_text_does_not_stay_in_a_divided_corpus(site, raw, monkeypatch, caplog):
    site.write("raw", **DIVIDED)
    site.prepare()
    redact(raw / "2.jsonl")
    assert "changed files (2.jsonl)" in site.prepare(code=2)
    assert "other contents in 2.jsonl" in site.command(f"{PREPARE} data/web --share 0-99", code=2)
    with pytest.raises(UserError, match="changed files"):
        samples.open_sources(site.config)
    monkeypatch.setattr(samples, "is_new", lambda config: False)
    assert samples.open_sources(site.config) and "changed files (2.jsonl)" in caplog.text


def test_redacted_text_shows_although_the_index_has_no_hashes(site, raw):
    Path("list").write_text("".join(f"{file.stat().st_size} {file.name}\n" for file in raw.iterdir()))
    site.command("data divide --list list --output web")
    site.command(f"{PREPARE} web --share 0-99")
    redact(raw / "2.jsonl")
    assert "other contents in 2.jsonl" in site.command(f"{PREPARE} web --share 0-99", code=2)


@pytest.mark.ci
@pytest.mark.parametrize("keys", [{}, DIVIDED], ids=["whole", "divided"])
def test_a_file_is_hashed_once_and_again_only_after_it_was_touched(site, raw, monkeypatch, keys):
    hashed = []
    sha256_file = input_hashes.sha256_file
    monkeypatch.setattr(
        input_hashes, "sha256_file", lambda path: hashed.append(path.name) or sha256_file(path)
    )
    site.write("raw", **keys)
    assert site.digest() == site.digest()
    assert sorted(hashed) == sorted(file.name for file in raw.iterdir())
    hashed.clear()
    os.utime(raw / "2.jsonl", (1, 1))
    site.prepare()
    site.prepare()
    assert hashed == ["2.jsonl"]


def has_bos(corpus):
    return load_manifest(corpus).tokenizer.bos_id is not None


def test_a_new_corpus_follows_the_tokenizer_and_an_existing_one_keeps_its_bos(site, raw):
    site.command(f"{PREPARE} new")
    site.command(f"{PREPARE} old --bos always")
    assert "up to date" in site.command(f"{PREPARE} old")
    assert has_bos("old") and not has_bos("new")
    site.command("data divide --input raw --output parts")
    site.command(f"{PREPARE} parts --share 0-49 --bos always")
    site.command(f"{PREPARE} parts --share 0-99")
    assert all(map(has_bos, Path("parts").glob("part-*")))


def test_the_command_of_an_older_run_gives_its_corpus_again_after_each_purge(
    site, raw, monkeypatch, tmp_path
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    site.command(f"{PREPARE} data/web --bos always")
    digest = load_manifest("data/web").digest
    for file in (tmp_path / "home").rglob("checked-*.json"):  # as release 1.0.0 wrote them
        stamp = json.loads(file.read_text())
        stamp["value"].pop("bos_of_tokenizer", None)
        file.write_text(json.dumps(stamp))
    for _ in range(2):
        shutil.rmtree("data")
        assert "using --bos always" in site.command(f"{PREPARE} data/web")
        assert load_manifest("data/web").digest == digest


def test_a_run_whose_corpus_has_lost_its_bos_is_told_the_option(site, raw, monkeypatch):
    site.command(f"{PREPARE} old --bos always")
    site.command(f"{PREPARE} data/web")
    site.write("")
    for corpus, count in (("old", 1), ("data/web", 0)):
        settings = {BOS: True, CORPORA: {"data/web": {"sequences": load_manifest(corpus).counts.sequences}}}
        record = type("Record", (), {"settings": settings})
        monkeypatch.setattr(inputs, "resumed_record", lambda config, record=record: record)
        found = list(inputs.lost_bos(site.config))
        assert len(found) == count and all("--bos always" in finding for finding in found)
