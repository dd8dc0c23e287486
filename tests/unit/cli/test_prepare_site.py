"""`data prepare FILE` makes what one island reads, from a mixture that the file gives once."""

import shutil
import tomllib
from pathlib import Path

import pytest

from tests.helpers.hugging_face import COMMIT, add_tokenizer, downloads, serving, write_texts
from tests.helpers.token_files import documents_of, write_tokens
from torchtitan_diloco import api
from torchtitan_diloco.cli import amend, dispatch
from torchtitan_diloco.config.hub_files import HubFiles
from torchtitan_diloco.config.load import load_config, to_toml
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.patterns import Patterns
from torchtitan_diloco.data.divided.index import load_division
from torchtitan_diloco.data.reading import samples
from torchtitan_diloco.data.reading.samples import identities, open_sources
from torchtitan_diloco.data.site.facts import described_corpora
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import WEIGHTS, differing_values
from torchtitan_diloco.outer.spec import CORPUS_FACTS, describe_differences

WEB = f"hf://datasets/org/web@{COMMIT}/train"
RUN = f"""
model = {{ name = "llama3", hf_assets_path = "tokenizer", hf_assets_repo = "org/model" }}
training.seq_len = 16
data.sources = [
    {{ path = "data/web", prepare_from = "{WEB}", divided = true, weight = 3 }},
    {{ path = "data/code", prepare_from = "code", text_key = "content", weight = 1, divided = true }},
    {{ path = "data/notes", prepare_from = "hf://datasets/org/web@{COMMIT}/notes.jsonl", weight = 1 }},
]
islands = [{{ id = 0, data.share = "0-49" }}, {{ id = 1, data.share = "50-99" }}]
"""
FILES = [f"{number}.jsonl" for number in range(5)]
OLD_FORM = """
model.name = "llama3"
data.sources = [{ path = "web", weight = 2 }, { path = "code", weight = 1 }]
islands = [
    { id = 0, data.sources = [{ path = "web", weight = 2, share = "0-49" }, { path = "code", weight = 1 }] },
    { id = 1, data.sources = [{ path = "web", weight = 2, share = "50-99" }, { path = "code", weight = 1 }] },
]
"""


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(RUN)

    def run(line, code=0):
        result = dispatch(line.split())
        printed = "".join(capsys.readouterr())
        assert result == code, printed
        return printed

    return run


@pytest.fixture
def hub(tmp_path, monkeypatch):
    root = tmp_path / "hugging-face"
    write_texts(root / "org/web", "web", ["notes.jsonl", "test/0.jsonl", *(f"train/{n}" for n in FILES)], 80)
    write_texts(tmp_path / "code", "code", FILES, 80, key="content")
    add_tokenizer(root, "org/model")
    with serving(root, monkeypatch) as server:
        yield server


def edit(old, new):
    text = Path("run.toml").read_text()
    assert old in text
    Path("run.toml").write_text(text.replace(old, new))


def parts(corpus):
    return sorted(int(part.name[-2:]) for part in Path(corpus).glob("part-*"))


def island(number):
    return for_island(load_config("run.toml").config, number)


def files_of(share):
    division = load_division("data/web")
    return {f"org/web/{file.name}" for number in division.held(share) for file in division.parts[number]}


def test_a_site_gets_only_its_share_and_needs_nothing_more_the_next_time(command, hub):
    first = command("data prepare run.toml --island 0")
    assert parts("data/web") == parts("data/code") == [0, 1, 2]
    fetched = downloads(hub.root)
    assert {name for name in fetched if "/web/" in name} == files_of("0-49") | {"org/web/notes.jsonl"}
    shutil.rmtree("data/downloads")
    shutil.rmtree("code")
    shutil.rmtree(hub.root / "org")
    assert command("data prepare run.toml --island 0").splitlines() == first.splitlines()[:3]
    assert downloads(hub.root) == fetched


@pytest.mark.ci
def test_a_job_at_another_site_makes_the_same_corpora(command, hub, monkeypatch):
    digests = api.prepare("run.toml", island=0, quiet=True)
    Path("other").mkdir()
    for name in ("run.toml", "code", "tokenizer"):
        Path("other", name).symlink_to(Path(name).absolute())
    monkeypatch.chdir("other")
    assert {path: corpus.digest for path, corpus in open_sources(island(1)).items()} == digests
    assert parts("data/web") == [0, 3, 4]


@pytest.mark.ci
def test_a_damaged_download_is_repeated_and_a_wider_share_fetches_only_its_new_files(command, hub):
    hub.damaged = {"notes.jsonl"}
    assert "notes.jsonl differs" in command("data prepare run.toml --island 0", code=2)
    hub.damaged = set()
    (hub.root / "downloads.log").unlink()
    edit('"0-49"', '"0-74"')
    command("data prepare run.toml --island 0")
    assert set(downloads(hub.root)) == files_of("0-74") - files_of("0-49") | {"org/web/notes.jsonl"}


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "old, new, named",
    [
        ("seq_len = 16", "seq_len = 32", "training.seq_len"),
        ('"content"', '"title"', "text_key"),
        ("divided = true, weight", "weight", "data/web is a divided corpus"),
        ("/train", "/test", "data/web was made from"),
        ("/notes.jsonl", "/test", "data/notes was made from"),
    ],
)
def test_a_change_of_the_file_is_never_ignored(command, hub, old, new, named):
    command("data prepare run.toml --island 0")
    edit(old, new)
    assert named in command("data prepare run.toml --island 0", code=2)
    with pytest.raises(UserError, match=named):
        open_sources(island(0))


@pytest.mark.ci
@pytest.mark.parametrize("name", ["0.jsonl", "new.jsonl"])
def test_a_changed_folder_of_a_divided_source_stops_only_a_new_run(command, hub, monkeypatch, caplog, name):
    command("data prepare run.toml --island 0")
    write_texts(Path("code"), "other", [name], 5, key="content")
    assert f"new or changed files ({name})" in command("data prepare run.toml --island 0", code=2)
    monkeypatch.setattr(samples, "is_new", lambda config: False)
    assert "data/code" in open_sources(island(0))
    assert f"new or changed files ({name})" in caplog.text


def test_a_task_of_an_array_begins_with_its_own_parts_and_ends_with_all(command, hub, monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_TASK_COUNT", "2")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    lines = command("data prepare run.toml --island 0").splitlines()
    order = [line.removeprefix("preparing data/") for line in lines if line.startswith("preparing")]
    own = ["web/part-00", "web/part-02", "code/part-00", "code/part-02"]
    assert order == [*own, "web/part-01", "code/part-01", "notes"]


def test_token_files_of_a_dataset_are_linked_into_the_parts(command, hub):
    (hub.root / "org/web/tokens").mkdir()
    for seed in range(5):
        write_tokens(hub.root / f"org/web/tokens/{seed}", documents_of(seed, 400))
    edit("/train", "/tokens")
    command("data prepare run.toml --island 1")
    fetched = [Path(name).name for name in downloads(hub.root) if "/tokens/" in name]
    assert sorted(fetched) == sorted(file.name for file in Path("data/web").glob("part-*/tokens/[0-9]*"))
    assert len(fetched) == 2 * len(parts("data/web")) < 10


def test_a_folder_of_whole_files_is_divided_whatever_their_types(command, hub):
    Path("code/4.jsonl").rename("code/4.py")
    edit('text_key = "content"', 'format = "file"')
    command("data prepare run.toml --island 1")
    assert sum(map(len, load_division("data/code").parts)) == 5


@pytest.mark.ci
def test_whole_files_of_a_dataset_are_divided_whatever_their_types(command, hub):
    (hub.root / "org/web/train/4.jsonl").rename(hub.root / "org/web/train/4.py")
    edit("weight = 3", 'format = "file"')
    command("data prepare run.toml --island 1")
    assert len(load_division("data/web").files) == 5


@pytest.mark.ci
def test_init_pins_the_dataset_and_divides_the_texts_of_several_files(command, hub):
    texts = "--text hf://datasets/org/web/train --text code --text $HOME/notes.jsonl --weights 3,1,0.5"
    keys = "--text-key text --text-key content --text-key text"
    command(f"init --sites lumi snellius --wan 1Gbit,25ms {texts} {keys} --shares -o new.toml")
    run = tomllib.loads(Path("new.toml").read_text())
    sources = run["data"]["sources"]
    assert [source["prepare_from"] for source in sources] == [WEB, "code", "$HOME/notes.jsonl"]
    assert [(source["weight"], "divided" in source) for source in sources] == [
        (3, True),
        (1, True),
        (0.5, False),
    ]
    assert [list(table["data"]) for table in run["islands"]] == [["share"], ["share"]]
    assert sources[1]["text_key"] == "content"


@pytest.mark.ci
def test_the_refusal_of_another_corpus_names_it_and_what_differs(command, hub):
    def settings():
        command("data prepare run.toml --island 0")
        return described_corpora(island(0), identities(island(0), open_sources(island(0))))

    theirs = settings()
    shutil.rmtree("data/code")
    Path("code/4.jsonl").unlink()
    mine = settings()
    message = describe_differences(differing_values(mine, theirs, ()))
    assert "data/code differs (files: 4 here and 5 there" in message and "data/web" not in message
    del theirs[CORPUS_FACTS]  # as in the run of an earlier release
    assert "data/code differs" in describe_differences(differing_values(mine, theirs, ()))
    assert differing_values(mine, mine | {CORPUS_FACTS: {}}, ()) == {}


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "old, new, options, message",
    [
        ("", "", "", "--island: specify"),
        ("", "", "--island 0 --seq-len 16", "--seq-len: the run's file describes"),
        (f"@{COMMIT}/train", "/train", "--island 0", "so that all sites get the same files"),
        ("/train", "/trian*", "--island 0", "selects no file"),  # codespell:ignore trian
        ("/train", "", "--island 0", "mixes training and evaluation"),
        ("/notes.jsonl", "", "--island 0", "mixes training and evaluation"),
        ("org/model", "org/absent", "--island 0", "model.hf_assets_repo: cannot fetch"),
        ('from = "code"', 'from = "absent"', "--island 0", '"absent" does not exist'),
        ('from = "code"', 'from = "code/0.jsonl"', "--island 0", "without divided = true"),
        (', data.share = "50-99"', "", "--island 0", "needs data.share"),
        (", divided = true", "", "--island 0", "applies to no source"),
        ("weight = 3", 'share = "0-9"', "--island 0", "excludes divided"),
    ],
)
def test_bad_input_exits_2_with_its_remedy(command, hub, old, new, options, message):
    edit(old, new)
    assert message in command(f"data prepare run.toml {options}", code=2)


def test_without_a_file_the_options_are_needed(command):
    assert "--tokenizer, --seq-len, --output: missing" in command("data prepare --input a.txt", code=2)
    assert "--submit: needs the run's file" in command("data prepare --submit", code=2)


@pytest.mark.parametrize(
    "selection, selected",
    [
        ("", "a/b/1.txt a/2.txt 3.txt"),
        ("a", "a/b/1.txt a/2.txt"),
        ("a/*.txt", "a/2.txt"),
        ("**/[13].*", "a/b/1.txt 3.txt"),
        ("{a/b,c}/*", "a/b/1.txt"),
        ("**/{2..3}.txt", "a/2.txt 3.txt"),
    ],
)
def test_a_selection_is_a_folder_or_a_pattern(selection, selected):
    files = HubFiles.parse(f"hf://datasets/org/web/{selection}")
    assert (
        list(filter(Patterns([files.selection]).selects, ["a/b/1.txt", "a/2.txt", "3.txt"]))
        == selected.split()
    )
    assert all(name.startswith(tuple(files.folders)) for name in selected.split())


def test_a_saved_configuration_gives_each_island_its_own_share(command):
    Path("saved.toml").write_text(to_toml(load_config("run.toml", ["--island.id=0"]).config))
    sources = load_config("saved.toml", ["--island.id=1"]).config.data.sources
    assert [source.share for source in sources] == ["50-99", "50-99", ""]


@pytest.mark.parametrize(
    "new, message",
    [
        ('weight = 2 }, { path = "books", weight = 1 }', "no island reads books"),
        ("weight = 5 }", "no island gives web this weight"),
    ],
)
def test_a_mixture_that_the_islands_override_is_refused(command, new, message):
    Path("run.toml").write_text(OLD_FORM)
    command("validate run.toml")
    edit("weight = 2 }", new)
    assert message in command("validate run.toml", code=2)


@pytest.mark.parametrize("is_old", [False, True])
def test_amended_weights_count_the_sources_of_the_islands(command, is_old):
    if is_old:
        Path("run.toml").write_text(OLD_FORM.replace("\ndata.sources", "\n# data.sources"))
    weights = [3, 1] if is_old else [3, 1, 1]
    assert amend.read(Path("run.toml"), [], ",".join(map(str, weights)))[1] == {WEIGHTS: weights}
    with pytest.raises(UserError, match=f"each of the {len(weights)} "):
        amend.read(Path("run.toml"), [], "1")
