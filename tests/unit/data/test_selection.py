"""Folders, lists and shares select the same files, refuse the same mistakes, and never ignore a changed option."""

import json
import shutil
import tracemalloc
from pathlib import Path

import pytest

from tests.helpers.divided_corpora import TOKENIZER, command, prepare_share, write_text_files
from tests.helpers.token_files import documents_of, write_tokens
from torchtitan_diloco.assets import resolve
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.divided.building import divide, divide_listed
from torchtitan_diloco.data.divided.index import COMMON, Division, File
from torchtitan_diloco.data.manifest import FILE_NAME, sha256_file
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading import samples
from torchtitan_diloco.data.reading.samples import open_samples, open_sources
from torchtitan_diloco.data.selection import CopiedFiles, copies, repeats
from torchtitan_diloco.errors import UserError


@pytest.fixture(autouse=True)
def in_scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_files(kind: str) -> None:
    if kind == "text":
        write_text_files(Path("raw/data"), 4, 20)
    else:
        for number in range(4):
            write_tokens(Path(f"raw/data/web_{number}"), documents_of(number, 100))


def add(*names: str) -> None:
    for name in names:
        Path("raw", name).parent.mkdir(parents=True, exist_ok=True)
        Path("raw", name).write_text(json.dumps({"text": name}))


def listed(hashes: bool = False) -> Division:
    files = [file for file in Path("raw").rglob("*") if file.is_file()]
    lines = (f"{sha256_file(f) * hashes} {f.stat().st_size} {f.relative_to('raw')}\n" for f in files)
    Path("list").write_text("".join(lines))
    return divide_listed(Path("list"), Path("listed"))


def names_of(division: Division) -> list[list[str]]:
    return [[name for file in part for name in file.names] for part in division.parts]


@pytest.mark.parametrize("kind", ["text", "tokens"])
def test_a_list_selects_the_files_of_its_folder(kind):
    write_files(kind)
    expected = names_of(divide("raw", Path("plain")))
    add("README.md", ".gitattributes", "figure.png", ".cache/huggingface/download/data/0.jsonl.metadata")
    add(
        ".cache/huggingface/x.incomplete",
        "data/.ipynb_checkpoints/0.jsonl",
        "__MACOSX/0.jsonl",
        ".old/web.bin",
    )
    if kind == "tokens":
        add("data/3f2a-GPTDataset-train-shuffle_index.npy")
    assert names_of(listed()) == names_of(divide("raw", Path("folder"))) == expected


@pytest.mark.parametrize(
    "kind, name, message",
    [
        ("text", "data/web.val.jsonl", "evaluation splits"),
        ("text", "data/a.csv", "mixes formats"),
        ("text", "data/.004.jsonl.Ab3dE9", "unfinished copies"),
        ("tokens", "data/web_4.bin.partial", "unfinished copies"),
        ("tokens", "data/web_4.idx", r"web_4\.bin"),
        ("tokens", "data/web_val_text.bin", "evaluation splits"),
    ],
)
def test_a_list_is_refused_like_its_folder(kind, name, message):
    write_files(kind)
    add(name)
    for attempt in (listed, lambda: divide("raw", Path("folder"))):
        with pytest.raises(UserError, match=message):
            attempt()


def test_a_huge_file_is_refused_as_a_list_without_being_read():
    with open("list", "wb") as file:
        file.write(b"5 ")
        file.truncate(1 << 28)
    tracemalloc.start()
    try:
        with pytest.raises(UserError, match="line 1 of list"):
            divide_listed(Path("list"), Path("listed"))
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", ["text", "tokens"])
def test_a_backup_is_refused_before_anything_is_divided(kind):
    write_files(kind)
    shutil.copytree("raw/data", "raw/backup")
    for attempt in (lambda: listed(hashes=True), lambda: divide("raw", Path("listed"))):
        with pytest.raises(UserError, match="repeat another"):
            attempt()
    assert not Path("listed").exists()


def test_a_merged_text_beside_its_parts_is_refused():
    parts = sorted(write_text_files(Path("raw/data"), 4, 6000).iterdir())
    Path("raw/all.jsonl").write_bytes(b"".join(file.read_bytes() for file in parts))
    for attempt in (
        listed,
        lambda: divide("raw", Path("folder")),
        lambda: prepare(["raw"], TOKENIZER, 8, "corpus"),
    ):
        with pytest.raises(CopiedFiles, match=r"all\.jsonl is exactly as large as .*000\.jsonl"):
            attempt()
    assert not repeats([File(f"{size}.bin", size << 20) for size in (1, 2, 3)])


def test_one_copy_among_many_files_is_refused_only_if_it_has_held_out_text():
    files = [File(f"{number}.jsonl", 100, str(number)) for number in range(640)]
    parts = Division.of(files, "text", "").parts
    for part, severity in ((parts[COMMON], "error"), (parts[1], "warning")):
        assert copies([*files, File("copy.jsonl", 100, part[0].sha256)], parts[COMMON]).severity == severity


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["text", "tokens"])
def test_a_site_finds_the_repeats_that_a_list_does_not_show(kind, caplog):
    write_files(kind)
    if kind == "text":
        shutil.copy("raw/data/000.jsonl", "raw/data/again.jsonl")
    else:
        write_tokens(Path("raw/data/web"), [ids for seed in range(4) for ids in documents_of(seed, 100)])
    listed()
    prepare_share(Path("raw"), Path("listed"), "0-99", 8)
    source = DataSource(path="listed", share="0-99")
    assert "counts twice" in caplog.text and "counts twice" in open_samples(source, TOKENIZER, 8).suspicions
    if kind == "tokens":
        with pytest.raises(UserError, match="counts twice"):
            command("verify", "listed", "--share", "0-99")
        command("verify", "listed", "--share", "0-99", "--accept")
        assert not open_samples(source, TOKENIZER, 8).suspicions


def test_equal_shards_stop_only_a_new_corpus_of_a_new_run(monkeypatch):
    write_files("text")
    shutil.copy("raw/data/000.jsonl", "raw/data/again.jsonl")
    Path("run.toml").write_text(
        'model.name = "llama3"\ntraining.seq_len = 8\ndata.sources = [{ path = "corpus", prepare_from = "raw" }]'
    )
    config = load_config("run.toml").config
    with pytest.raises(CopiedFiles, match=r"again\.jsonl equals .*000\.jsonl"):
        open_sources(config)
    messages = []
    chosen = prepare(["raw/data/*.jsonl"], TOKENIZER, 8, "chosen", bos="auto", report=messages.append)
    assert "repeat another" in messages[0]
    monkeypatch.setattr(samples, "is_new", lambda config: False)
    assert open_sources(config)["corpus"].digest == chosen.digest
    assert prepare(["raw"], TOKENIZER, 8, "corpus", bos="auto").digest == chosen.digest


def test_equal_documents_are_no_equal_shards():
    write_files("text")
    shutil.copy("raw/data/000.jsonl", "raw/data/again.jsonl")
    assert prepare(["raw"], TOKENIZER, 8, "corpus", input_format="file").counts.documents == 5


@pytest.mark.parametrize("given, form", [("raw", "file"), ("raw/data/*", None)])
def test_a_divided_source_passes_with_equal_files_where_an_undivided_one_does(given, form, caplog):
    write_files("text")
    shutil.copy("raw/data/000.jsonl", "raw/data/again.jsonl")
    source = DataSource(path="corpus", prepare_from=given, format=form, share="0-99")
    assert not open_samples(source, TOKENIZER, 8).suspicions
    assert "repeat another" in caplog.text


def test_accepted_token_files_can_be_divided():
    write_files("tokens")
    shutil.copytree("raw/data", "raw/backup")
    command("verify", "raw", "--accept")
    assert len(divide("raw", Path("corpus")).files) == 8


def with_added_token() -> str:
    """Return the bundled tokenizer with a change that its hash does not cover."""
    shutil.copytree(resolve(TOKENIZER), "tokenizer")
    config = json.loads(Path("tokenizer/tokenizer_config.json").read_text())
    config["additional_special_tokens"] = ["In the"]
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps(config))
    return "tokenizer"


def as_before_1_0(corpus: Path) -> None:
    for file in corpus.rglob(FILE_NAME):
        manifest = json.loads(file.read_text())
        del manifest["tokenizer"]["settings_sha256"]
        file.write_text(json.dumps(manifest))


@pytest.mark.ci
@pytest.mark.parametrize("share", [(), ("--share", "0-99")])
@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_changed_option_is_refused_and_an_unchanged_one_is_ready(share, is_earlier):
    def run(changes: dict[str, str]) -> None:
        options = {"--tokenizer": TOKENIZER, "--seq-len": "8"} | changes
        words = [word for pair in options.items() for word in pair]
        command("prepare", "--input", "raw", "--output", "corpus", *share, *words)

    write_files("text")
    if share:
        divide("raw", Path("corpus"))
    run({})
    changes = {"--seq-len": "16", "--bos": "always", "--text-key": "body", "--format": "lines"}
    if is_earlier:
        as_before_1_0(Path("corpus"))
    else:
        changes["--tokenizer"] = with_added_token()
    if share:
        shutil.rmtree("raw")
    for flag, value in changes.items():
        with pytest.raises(UserError, match=f"was prepared with (another )?{flag}"):
            run({flag: value})
    run({})


@pytest.mark.parametrize(
    "made, asked",
    [({"text_key": "body"}, {}), ({"format": "lines"}, {}), ({"bos": "tokenizer"}, {"bos": "always"})],
)
def test_a_source_cannot_return_to_a_default_unless_an_earlier_release_accepted_that(made, asked):
    Path("in.jsonl").write_text('{"text": "In the beginning", "body": "was the word"}\n' * 20)
    digest = open_samples(DataSource(path="corpus", prepare_from="in.jsonl", **made), TOKENIZER, 8).digest
    changed = DataSource(path="corpus", prepare_from="in.jsonl", **asked)
    ((key, value),) = made.items()
    with pytest.raises(UserError, match=f'set {key} = "{value}"'):
        open_samples(changed, TOKENIZER, 8)
    as_before_1_0(Path("corpus"))
    assert open_samples(changed, TOKENIZER, 8).digest == digest


def test_a_source_notices_a_token_that_was_added_to_its_tokenizer():
    write_files("text")
    source = DataSource(path="corpus", prepare_from="raw")
    open_samples(source, TOKENIZER, 8)
    with pytest.raises(UserError, match="other added or special tokens"):
        open_samples(source, with_added_token(), 8)
