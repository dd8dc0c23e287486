"""What `validate` and `plan` say about the sources: shares, epochs, and how documents begin and end."""

import json
from pathlib import Path

import numpy as np
import pytest

from tests.helpers.documents import BOS, EOS
from tests.helpers.token_files import documents_of, write_folder, write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.schema.diloco import DataSource
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.framing import IGNORED, reframed, trains_with_bos
from torchtitan_diloco.data.reading.samples import open_samples, open_sources
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.check.inputs import overlap_warnings
from torchtitan_diloco.workflows.plan.shares import estimated_island_tokens, source_uses

SEQ_LEN = 8


@pytest.fixture
def run_file(tmp_path, tokenizer_dir, monkeypatch):
    """Write a run of two islands that read 80 tokens each."""
    monkeypatch.chdir(tmp_path)

    def write(sources: dict[str, float], more: str = "", length: str = "steps = 10") -> str:
        if "held_out" not in more:  # so that the numbers of epochs are round
            more = f"data.held_out = 0\n{more}"
        tables = ", ".join(f'{{path = "{path}", weight = {weight}}}' for path, weight in sources.items())
        Path("run.toml").write_text(
            f'model = {{flavor = "debugmodel", hf_assets_path = "{tokenizer_dir}"}}\n'
            f"training = {{seq_len = {SEQ_LEN}, local_batch_size = 1, {length}}}\n"
            "lr_scheduler.warmup_steps = 1\nsemi_sync = {num_islands = 2, sync_every = 5}\n"
            f"data.sources = [{tables}]\n{more}"
        )
        return "run.toml"

    return write


def write_sequences(name: str, count: int) -> None:
    write_tokens(Path(name), [[5, 6] * (count * SEQ_LEN // 2) + [EOS]])


def uses(file: str, overrides: str = ""):
    config = load_config(file, overrides.split()).config
    found = source_uses(config, estimated_island_tokens(config, None))
    return [(each.path, pytest.approx(each.share), pytest.approx(each.epochs)) for each in found]


def validated(capsys, file: str) -> str:
    assert dispatch(["validate", file]) == 0
    return capsys.readouterr().out


def test_a_small_shard_with_an_equal_share_is_reported(run_file, capsys):
    write_sequences("web/large", 98)
    write_sequences("web/small", 2)
    file = run_file({"web/large": 1, "web/small.bin": 1})
    shown = validated(capsys, file)
    assert "Source web/large: 50% of all tokens, 0.102 epochs of its 784 tokens" in shown
    assert "warning: data.sources: the run repeats web/small.bin for 5 epochs, and" in shown
    assert "does not exist" not in shown

    plan = ["plan", file, "--wan", "1Gbit,1ms", "--slurm.ranks", "1"]
    assert dispatch(plan) == 0
    shown = capsys.readouterr().out
    assert "Source web/small.bin: 50% of all tokens, 5 epochs" in shown and "the run repeats" in shown
    assert dispatch([*plan, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["sources"][1]["epochs"] == pytest.approx(5)

    shown = validated(capsys, run_file({"web/*.bin": 1}))
    assert "100% of all tokens, 0.2 epochs" in shown and "warning: data" not in shown


def test_epochs_follow_weights_the_budget_and_the_held_out_share(run_file):
    write_sequences("a", 20)
    file = run_file({"a": 3, "elsewhere": 1}, "data.held_out = 0.5", "steps = 10, tokens = 1600")
    assert uses(file) == [("a", 0.75, 15), ("elsewhere", 0.25, None)]


@pytest.mark.parametrize(
    "overrides, epochs",
    [
        ("--semi_sync.overlap 1 --data.assignment shards", 3),
        ("--semi_sync.overlap 1", 2),
        ("--data.assignment shards", 2),  # the shards rotate among the islands
        ("--semi_sync.method none", 1.5),  # each island reads all shards, for a model of its own
    ],
)
def test_a_larger_island_repeats_its_own_shards_sooner(run_file, overrides, epochs):
    write_sequences("here/web", 20)
    islands = 'islands = [{id = 0, ranks = 3}, {id = 1, ranks = 1, data.sources = [{path = "there/web"}]}]'
    assert uses(run_file({"here/web": 1}, islands), overrides) == [("here/web", 1, epochs)]


def test_epochs_count_only_the_shards_that_are_present(run_file):
    write_sequences("web", 20)
    tables = (f'{{id = {i}, data.sources = [{{path = "web", present = "0-15"}}]}}' for i in range(2))
    assert uses(run_file({}, f"islands = [{', '.join(tables)}]")) == [("web", 1, 4)]


def test_a_disabled_source_does_not_change_the_remedy(run_file, capsys):
    write_sequences("web", 2)
    assert "shorten the run or add data" in validated(capsys, run_file({"web": 1, "off": 0}))


def test_islands_may_have_only_sources_of_their_own(run_file):
    write_sequences("a/web", 20)
    write_sequences("b/web", 5)
    tables = (f'{{id = {i}, data.sources = [{{path = "{name}/web"}}]}}' for i, name in enumerate("ab"))
    assert uses(run_file({}, f"islands = [{', '.join(tables)}]")) == [("a/web", 0.5, 0.5), ("b/web", 0.5, 2)]
    assert uses("run.toml", "--semi_sync.overlap 1 --data.assignment shards") == [
        ("a/web", 0.5, 1),
        ("b/web", 0.5, 4),
    ]


def test_validate_names_damaged_and_absent_token_files(run_file, capsys):
    assert '"web/*.ds" does not exist' in validated(capsys, file := run_file({"web/*.ds": 1}))
    write_folder(Path("web"), "datatrove")[1].write_bytes(b"cut")
    assert dispatch(["validate", file]) == 2
    assert "data.sources[0].path: web/part-1.ds has 3 bytes" in capsys.readouterr().err


def test_a_validation_file_within_a_source_is_reported(run_file):
    paths = write_folder(Path("web"))
    config = load_config(run_file({"web/part-[01].bin": 1})).config
    assert [len(overlap_warnings(config, str(path), "--data")) for path in paths] == [1, 1, 0]


@pytest.mark.parametrize(
    "kind, end, message",
    [
        ("megatron", None, "do not end with the tokenizer's EOS"),
        ("numpy", None, "do not end with the tokenizer's EOS"),
        ("datatrove", 0, "end with the id 0, which is not the tokenizer's EOS"),
        ("olmo", 2, "end with the id 2, which is ordinary text for this tokenizer ('w2')"),
    ],
)
def test_a_corpus_without_the_end_token_is_reported(run_file, capsys, kind, end, message):
    write_folder(Path("web"), kind, end=end)
    assert f"warning: data.sources[0].path: the documents of web {message}" in validated(
        capsys, run_file({"web": 1})
    )


@pytest.mark.parametrize("kind", ["megatron", "datatrove", "olmo"])
def test_bos_follows_the_larger_share(run_file, capsys, kind):
    write_folder(Path("with"), kind, bos=True)
    write_folder(Path("without"), kind)
    for weight in (0.5, 2):
        file = run_file({"with": weight, "without": 1})
        assert trains_with_bos(load_config(file).config) is (weight > 1)
    assert "documents begin with BOS in with, but not in without" in validated(capsys, file)
    assert "about 50% of them begin with BOS" in validated(capsys, run_file({"with*": 1}))
    assert trains_with_bos(load_config(run_file({"with": 1, "absent": 1})).config) is None


def predictions(samples):
    """The (input, position, label) of all scored tokens of the first sequence."""
    rows = zip(*(array[0].tolist() for array in samples.read(np.array([0]))), strict=True)
    return [row for row in rows if row[2] != IGNORED]


def test_bos_is_removed_from_a_prepared_corpus(tmp_path, tokenizer_dir):
    (tmp_path / "text.txt").write_text("w3 w4\n\nw5 w6 w7\n\nw8 w9")
    prepare([tmp_path / "text.txt"], tokenizer_dir, SEQ_LEN, tmp_path / "corpus")
    samples = open_samples(DataSource(path=str(tmp_path / "corpus")), tokenizer_dir, SEQ_LEN)
    assert reframed(samples, tokenizer_dir, True) is reframed(samples, tokenizer_dir, None) is samples
    expected = [(3, 0, 4), (4, 1, EOS), (5, 0, 6), (6, 1, 7), (7, 2, EOS)]
    assert predictions(reframed(samples, tokenizer_dir, False)) == expected


@pytest.mark.parametrize("bos", [True, False])
def test_token_files_get_the_framing_of_training(tmp_path, tokenizer_dir, bos):
    documents = [[BOS] * (not bos) + ids for ids in ([3, 4, EOS], [5, 6, 7, 8, 9, EOS], *documents_of(0))]
    samples = open_samples(
        DataSource(path=str(write_tokens(tmp_path / "web", documents))), tokenizer_dir, SEQ_LEN
    )
    second = (
        [(BOS, 0, 5), (5, 1, 6), (6, 2, 7), (7, 3, 8), (8, 4, 9)]
        if bos
        else [(5, 0, 6), (6, 1, 7), (7, 2, 8)]
    )
    assert predictions(reframed(samples, tokenizer_dir, bos)) == [(3, 0, 4), (4, 1, EOS), *second]


def test_eos_within_the_documents_of_a_dolma_table_is_reported(run_file, capsys):
    write_tokens(Path("web"), [[20, 21, EOS, 22, EOS]] * 50, "olmo with table")
    assert "50% of these tokens end no document" in validated(capsys, run_file({"web.npy": 1}))


def test_suspect_files_stop_a_new_run_and_only_warn_one_that_has_begun(run_file, capsys):
    write_folder(Path("web"))
    Path("web/part-9.bin.partial").touch()
    file = run_file({"web": 1})
    config = load_config(file).config
    assert dispatch(["validate", file]) == 2
    with pytest.raises(UserError, match=r"part-9\.bin\.partial"):
        open_sources(config)
    island_folder(config).mkdir(parents=True)
    (island_folder(config) / "ledger.jsonl").write_text('{"kind": "start"}\n')
    assert "warning: data.sources[0].path: web may lack files" in validated(capsys, file)
    assert list(open_sources(config)) == ["web"]


def test_a_source_of_weight_0_may_come_later_only_with_elastic_data(run_file, capsys):
    write_folder(Path("web"))
    sources = {"web": 1, "gone": 0}
    assert "bring it here before the run gives it weight" in validated(capsys, run_file(sources))
    with_shards = run_file(sources, 'data.assignment = "shards"')
    assert "gone does not exist, and is needed" in validated(capsys, with_shards)


@pytest.mark.parametrize(
    ("more", "line"),
    [
        ("", "30% of all tokens, its size is not"),
        ("data.max_epochs = 2", "30% by its weight, before data.max_epochs"),
    ],
)
def test_a_written_share_is_shown_before_the_data_is_prepared(run_file, capsys, more, line):
    shown = validated(
        capsys, run_file({"web": '"tokens"', "code": '"30%"'}, more, "steps = 10, tokens = 160")
    )
    assert f"Source code: {line}" in shown and "Source web: its share follows the sizes" in shown
