"""The shares that `plan` proposes and `init` writes."""

import json
import tomllib

import pytest

from tests.helpers.divided_corpora import command, write_token_files
from torchtitan_diloco.cli import hub, init, plan
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.divided.index import Division, File
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.samples.assignment import expand
from torchtitan_diloco.workflows.plan.storage import side_by_side

RUN = """
model = { name = "llama3", n_layers = 1, hf_assets_path = "bundled:bpe2048" }
training = { seq_len = 16, tokens = 100000 }
semi_sync = { method = "decoupled", num_islands = 3 }
transport = { kind = "hub", urls = ["http://127.0.0.1:1"] }
data.sources = [{ path = "web", share = "0-99" }]
"""
SPEEDS = "--step-s=1", "--step-s=3.125", "--step-s=5.26"


def proposed(capsys, file, *flags):
    capsys.readouterr()
    assert plan.main([str(file), "--wan=2Gbit,25ms", "--json", *flags]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("corpus", [0.3, 1.51, 1.7, 3.0])
def test_shares_have_a_margin_and_overlap_only_if_they_cover_the_corpus(corpus):
    reads = [1, 0.32, 0.19]
    shares = [expand(share) for share in side_by_side(reads, corpus)]
    for share, read in zip(shares, reads, strict=True):
        assert 0 <= len(share) - 125 * read / max(corpus, 1.51) < 1
    assert set().union(*shares) >= set(range(min(100, int(125 * 1.51 / corpus))))


@pytest.mark.parametrize("files", [5, 12, 64])
@pytest.mark.parametrize("corpus", [1.51, 5.0, 20.0])
def test_the_whole_parts_of_a_share_have_a_margin(files, corpus):
    reads = [1, 0.32, 0.19]
    division = Division.of([File(str(number), 100) for number in range(files)], "text", "")
    for share, read in zip(side_by_side(reads, corpus, division), reads, strict=True):
        assert (len(division.held(share)) - 1) / (files - 1) >= 1.1 * read / corpus


@pytest.mark.slow
def test_plan_follows_the_speeds_the_queues_and_the_size_of_the_corpus(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (file := tmp_path / "run.toml").write_text(RUN)

    def widths(*flags):
        return [
            len(expand(each["share"])) for each in proposed(capsys, file, *SPEEDS, *flags)["corpus_shares"]
        ]

    assert widths() == pytest.approx([83, 27, 16], abs=3)
    assert widths("--queued=0.68", "--queued=0", "--queued=0") == pytest.approx([49, 49, 29], abs=4)
    command("divide", "--input", write_token_files(tmp_path / "whole", 40, 105), "--output", "web")
    assert sum(widths()) == pytest.approx(63, abs=5)  # the corpus is twice the budget
    assert plan.main([str(file), "--wan=2Gbit,25ms", *SPEEDS]) == 0
    assert 'Share of web for island 0: data.share = "0-4' in capsys.readouterr().out
    with pytest.raises(UserError, match="--queued"):
        widths("--queued=1")


@pytest.mark.ci
def test_plan_covers_all_stages(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    sources = '{ path = "web", share = "0-99", weight = 1 }, { path = "math", share = "0-99", weight = 0 }'
    stages = "stages = [{ at_tokens = 60000, weights = { web = 1, math = 3 } }]\ndata.held_out = 0"
    (file := tmp_path / "run.toml").write_text(
        RUN.replace('{ path = "web", share = "0-99" }', sources) + stages
    )
    command("divide", "--input", write_token_files(tmp_path / "whole", 40, 105), "--output", "math")
    result = proposed(capsys, file, *SPEEDS)
    assert [(each["begin"], each["end"]) for each in result["stages"]] == [(0, 60000), (60000, 100000)]
    assert [each["share"] for each in result["sources"]] == pytest.approx([0.7, 0.3])
    math = result["sources"][1]
    assert math["epochs"] == pytest.approx(30000 / math["tokens"], rel=0.05)
    assert [each["path"] for each in result["corpus_shares"]] == 3 * ["web"] + 3 * ["math"]
    assert plan.main([str(file), "--wan=2Gbit,25ms", *SPEEDS]) == 0
    assert "Stage 2: 40,000 tokens from 60,000 on; web 25%, math 75%" in capsys.readouterr().out


@pytest.mark.slow
def test_init_writes_the_shares_and_each_site_gets_its_own(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    sites = "--sites lumi leonardo jupiter --wan 2Gbit,25ms --host 127.0.0.1 --shares"
    queued = "--queued=0", "--queued=0.5", "--queued=0.2"
    assert init.main([*sites.split(), *queued]) == 0
    tables = tomllib.loads((tmp_path / "run.toml").read_text())["islands"]
    shares = [table["data"]["share"] for table in tables]
    result = proposed(capsys, "run.toml", *queued)
    assert shares == [each["share"] for each in result["corpus_shares"]]
    assert [each["bytes"] for each in result["corpus_shares"]] == pytest.approx(
        [sum(each["corpora"].values()) for each in result["storage"]]
    )
    assert hub.main(["init", "run.toml"]) == 0
    for island, share in enumerate(shares):
        config = load_config(f"sites/island-{island}/run.toml", [f"--island.id={island}"]).config
        assert [source.share for source in config.data.sources] == [share]
