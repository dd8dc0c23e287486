"""``init --sites`` writes a file that the later commands accept without a warning."""

import json
import os
import re
import shutil
import tomllib
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest

from torchtitan_diloco.assets import resolve
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.init import RECIPES
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.config.parsing.toml_text import key_lines
from torchtitan_diloco.config.schema.fields import items
from torchtitan_diloco.semi_sync.rewarm import DEFAULT_STEPS
from torchtitan_diloco.slurm.sites.profiles import site_names
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.init.cluster import contents, sources
from torchtitan_diloco.workflows.init.draft import Draft, Inputs

WAN = "--wan 1Gbit,25ms"
USERS_PATHS = re.compile(r"assets/hf/|data/corpus-|is a placeholder")
SPOOL_CAVEATS = ("a spool is modelled", "the hub does not wait for a spool")
"""`plan` states these limits of its model for any run with a spool."""
LONG_INTERVAL = re.compile(r"with a sync every \d+ steps")
"""A spool needs two minutes between syncs, which are hundreds of steps of a small model."""
SITES = sorted(site_names())
PAIRS = [
    *(pytest.param(*pair, marks=pytest.mark.ci) for pair in [("leonardo", "snellius"), ("cloud", "cloud")]),
    pytest.param("juwels", "marenostrum", marks=pytest.mark.slow),
    *(pytest.param(*pair, marks=pytest.mark.slow) for pair in pairwise([*SITES, SITES[0]])),
]
"""Each site is once the first and once the second of a pair."""


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SCRATCH", raising=False)

    def run(line, code=0):
        result = dispatch(line.split(" "))
        printed = "".join(capsys.readouterr())
        assert result == code, printed
        return printed

    return run


def written_run(file="run.toml"):
    return tomllib.loads(Path(file).read_text())


def data_paths(file="run.toml"):
    """Return the text and the tokenizer that a site finds in the file."""
    with mock.patch.dict(os.environ, HOME="/home/site", SCRATCH="/scratch/a b"):
        config = load_config(file).config
    return config.data.sources[0].prepare_from, config.model.hf_assets_path


@pytest.mark.sample(1)
@pytest.mark.parametrize("model", ["", " --model llama3:8B"], ids=["150M", "8B"])
@pytest.mark.parametrize("first, second", PAIRS)
def test_no_pair_of_sites_gets_a_warning(first, second, model, command):
    printed = command(f"init --sites {first} {second} {WAN}{model}")
    files = ["run.toml", "run.toml"]
    if (first, second) != ("cloud", "cloud"):
        printed += command("hub init run.toml")
        files = [f"sites/island-{i}/run.toml" for i in range(2)]
        assert (
            "--island 1 --submit &&\ntorchtitan-diloco slurm submit"
            in Path("sites/island-1/commands.txt").read_text()
        )
    for island, file in enumerate(files):
        printed += command(f"slurm submit {file} --island {island} --dry-run")
    remarks = re.findall(r"^(?:warning|note):.*", printed, flags=re.MULTILINE)
    remarks += findings.check(load_config("run.toml"))
    if "mirrors" in Path("run.toml").read_text() and not model:
        remarks = [each for each in remarks if not LONG_INTERVAL.search(each)]
    assert [each for each in remarks if not USERS_PATHS.search(each)] == []
    plan = json.loads(command(f"plan run.toml {WAN} --json"))
    assert [each for each in plan["warnings"] if not each.startswith(SPOOL_CAVEATS)] == []
    assert plan["merged_share"] >= 0.95 and plan["recommendation"]["flags"] == []


def test_a_site_that_joins_late_at_a_lighthouse_warms_up(command):
    command(f"init --sites cloud cloud {WAN}")
    assert load_config("run.toml").config.island.rewarm_steps == DEFAULT_STEPS


def test_a_large_run_on_two_sites_has_at_most_30_keys(command):
    command(f"init --sites snellius leonardo {WAN} --model llama3:8B")
    paths = {
        tuple(part for part in path if isinstance(part, str))
        for path in key_lines(Path("run.toml").read_text())
    }
    tables = {path[:end] for path in paths for end in range(len(path))}
    assert 20 < len(paths - tables) <= 30


def test_the_small_recipe_is_what_init_writes_for_its_sites(command):
    users = "--host hub.example.org --accounts myproject EUHPC_X00_000 -o llama3_150m.toml"
    command(f"init --sites snellius leonardo {WAN} {users}")
    written, recipe = (
        dict(items(load_config(folder / "llama3_150m.toml").config)) for folder in (Path(), RECIPES)
    )
    assert "fineweb-edu@" in written["data.sources[0].prepare_from"]
    addresses = {"data.sources[0].prepare_from", "model.hf_assets_repo"}
    differing = {key for key in recipe if recipe[key] != written[key]}
    assert differing - addresses <= {"job.description", "training.steps"}
    assert recipe["training.steps"] == pytest.approx(written["training.steps"], rel=0.02)


def test_with_a_lighthouse_each_site_is_told_its_files_and_its_own_command(command):
    Path("sites").mkdir()
    for name in ("alpha", "beta"):
        Path(f"sites/{name}.toml").write_text('gpus_per_node = 4\ngpu = "H100"\nnetwork = "mutual"\n')
    printed = " ".join(command(f"init --sites alpha beta {WAN}").split())
    for island, name in enumerate(("alpha", "beta")):
        files = f"Only at {name}, which is island {island}, with run.toml, run.token, sites/alpha.toml, sites/beta.toml:"
        prepare = f"torchtitan-diloco data prepare run.toml --island {island} --submit &&"
        assert f"{files} {prepare} torchtitan-diloco slurm submit run.toml --island {island} " in printed


@pytest.mark.ci
def test_a_slower_link_gets_a_longer_interval_and_text_stays_text(command):
    command('init --sites lumi lumi --wan 50Mbit,25ms --nodes 1 3 --tokens 5B --text $(a)" --host [::1]:8443')
    run = tomllib.loads(Path("run.toml").read_text())
    assert run["semi_sync"]["sync_every"] > 20 and run["training"]["tokens"] == 5e9
    assert [each["training"]["global_batch_size"] for each in run["islands"]] == [128, 120]
    assert run["transport"]["urls"] == ["https://[::1]:8443"]
    assert data_paths()[0] == '$(a)"'


TWO = f"--sites lumi snellius {WAN}"


def write_model(folder):
    """Write the configuration of Llama 3 8B and a small tokenizer, without weights."""
    shutil.copytree(resolve("bundled:bpe2048"), folder)
    sizes = {"hidden_size": 4096, "num_hidden_layers": 32, "intermediate_size": 14336, "vocab_size": 128256}
    rest = {"num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 8192}
    Path(folder, "config.json").write_text(json.dumps({"model_type": "llama", **sizes, **rest}))


@pytest.mark.parametrize(
    "given, at_the_site",
    [
        ("$SCRATCH/web/*.jsonl", "/scratch/a b/web/*.jsonl"),
        ("~/it's", "/home/site/it's"),
        ("${DATA:-/data}/web", "/data/web"),
        ("/data/`id`", "/data/`id`"),
        (r"/data/\$5", "/data/$5"),
    ],
)
def test_a_path_means_what_it_means_at_the_site(given, at_the_site, tmp_path):
    inputs = Inputs(text=[given], tokenizer=given)
    draft = Draft("", tmp_path / "run.toml")
    contents.choose_model(draft, Draft("model.flavor = '1B'", Path()), inputs)
    sources.add_sources(draft, inputs)
    draft.write()
    assert data_paths(draft.output) == (at_the_site, at_the_site)


@pytest.mark.ci
def test_a_config_trains_from_scratch_with_the_tokenizer_beside_it(command):
    write_model("base")
    command(f"init {TWO} --hf-config base/config.json --text ~/web")
    config = load_config("run.toml").config
    assert (config.model.dim, config.model.vocab_size) == (4096, 128256)
    assert Path(config.model.hf_assets_path) == Path("base") and not config.checkpoint.initial_load_path


@pytest.mark.ci
def test_a_model_may_exist_only_at_the_sites(command, monkeypatch):
    write_model("scratch/base")
    command(f"init {TWO} --model $SCRATCH/base --hf-config scratch/base/config.json --text ~/web")
    assert written_run()["optimizer"]["lr"] == 1e-4
    command("hub init run.toml")
    assert data_paths("sites/island-1/run.toml") == ("/home/site/web", "/scratch/a b/base")
    monkeypatch.setenv("SCRATCH", "/scratch")
    config = load_config("sites/island-1/run.toml").config
    assert config.checkpoint.initial_load_path == config.model.hf_assets_path == "/scratch/base"
    assert (config.model.dim, config.checkpoint.initial_load_in_hf) == (4096, True)


def test_a_tokenizer_that_is_also_here_keeps_its_variable_and_gives_its_size(command, monkeypatch):
    write_model("here/base")
    monkeypatch.setenv("SCRATCH", "here")
    command(f"init {TWO} --tokenizer $SCRATCH/base/tokenizer.json")
    model = written_run()["model"]
    assert (model["hf_assets_path"], model["vocab_size"]) == ("$SCRATCH/base", 2048)
    assert "hf_assets_repo" not in model


@pytest.mark.ci
def test_a_large_model_gets_the_safeguards_of_the_recipe(command):
    printed = command(f"init {TWO} --model qwen3:14B --tokens 2T")
    written, recipe = (load_config(file).config for file in ("run.toml", RECIPES / "14b_decoupled.toml"))
    assert written.loss == recipe.loss and written.lr_scheduler == recipe.lr_scheduler
    assert written.optimizer.param_groups == recipe.optimizer.param_groups
    assert "FSDP's traffic between the nodes at snellius, for lack of fabric_gbit" in printed


def batch_and_interval(command, options):
    """Return the tokens per step of two equal islands together, and their sync interval."""
    command(f"init --sites snellius snellius --model llama3:8B {options}")
    run = written_run()
    Path("run.toml").unlink()
    return 2 * run["training"]["global_batch_size"] * run["training"]["seq_len"], run["semi_sync"][
        "sync_every"
    ]


@pytest.mark.slow
def test_the_batch_grows_before_the_interval_if_the_budget_allows_it(command):
    batch, every = batch_and_interval(command, "--wan 300Mbit,25ms --tokens 50B")
    assert batch == 2**21 and every > 20
    larger, every = batch_and_interval(command, "--wan 300Mbit,25ms --tokens 2T")
    assert batch < larger <= 4 * batch and every == 20


@pytest.mark.slow
def test_the_batch_stays_within_the_published_range_and_fits_a_given_step_time(command):
    assert batch_and_interval(command, "--wan 2Gbit,25ms --tokens 50T") == (2**21, 20)
    batch, every = batch_and_interval(command, "--wan 300Mbit,25ms --tokens 50T --nodes 128")
    assert 2**23 < batch <= 2**24 and every > 20
    batch, every = batch_and_interval(command, "--wan 300Mbit,25ms --tokens 2T --step-s 4")
    assert batch == 2**21 and every > 20


def test_a_long_interval_in_a_short_run_gets_warnings(command):
    printed = command(f"init --sites snellius marenostrum {WAN}")
    assert "every 580 steps, the run has only 9 round(s)" in printed
    assert "added sites may not speed up" in printed and "without a spool" in printed


def test_the_jobs_fit_the_users_own_profile(command):
    Path("sites").mkdir()
    Path("sites/mine.toml").write_text(
        'gpu = "A100 80 GB"\ngpus_per_node = 4\nnetwork = "outbound"\npartition = "gpu"\n'
        'queues = [{ partition = "gpu", max_time = "01:00:00", min_nodes = 2 }]'
    )
    printed = command(f"init --sites mine leonardo {WAN}")
    mine, leonardo = written_run()["islands"]
    assert "warning" not in printed
    assert "slurm" not in mine and mine["nodes"] == 2
    assert leonardo["slurm"] == {"account": "YOUR_ACCOUNT", "time": "02:00:00"}
    assert "--time=01:00:00" in command("slurm submit run.toml --island 0 --dry-run")


@pytest.mark.ci
def test_each_site_may_have_its_own_link_and_step_time(command):
    command(f"init {TWO} --step-s 1 -o equal.toml")
    printed = command(f"init {TWO} --wan 2Gbit,5ms --step-s 1 --step-s 4 -o unequal.toml")
    assert f"plan unequal.toml {WAN} --wan 2Gbit,5ms" in printed
    equal, unequal = (load_config(f"{name}.toml").config.training.steps for name in ("equal", "unequal"))
    assert unequal / equal == pytest.approx(2 / 1.25, rel=0.02)


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    "options, message",
    [
        (WAN, "give --sites too"),
        ("--sites lumi snellius", "--wan is missing"),
        (f"--sites lumi {WAN}", "at least two"),
        (f"--sites lumi snelius {WAN}", "snellius"),
        (f"chat {TWO}", "leave out the recipe"),
        (f"{TWO} --nodes 1 2 3", "--nodes: got 3"),
        (f"{TWO} --nodes 0", "--nodes"),
        (f"{TWO} --model llama3:9B", "no flavor"),
        (f"{TWO} --model 8B", "llama3:8B"),
        (f"{TWO} --model $SCRATCH/base", "add --hf-config"),
        (f"{TWO} --model /scratch/base --hf-config absent.json", "--hf-config: absent.json cannot be read"),
        (f"{TWO} --model owner/name --hf-config config.json", "./ before a relative path"),
        ("--text a.txt --hf-config config.json --model base", "leave out one of the two"),
        (f"{TWO} --text a --text b --weights 3", "each of the 2 --text"),
        (f"{TWO} --text a --text b --weights 3,nan", "each of the 2 --text"),
        (f"{TWO} --text a --text-key x --text-key y", "got 2 keys"),
        (f"{TWO} --text a --text a", "given twice"),
        (f"{TWO} --text hf://web", "hf://datasets/OWNER/NAME"),
        (f"{TWO} --text a.jsonl --shares", "leave out --shares"),
        (f"{TWO} --tokens many", "--tokens"),
        (f"{TWO} --tokens 1000", "before its first sync"),
        (f"{TWO} --host https://a", "--host"),
        (f"{TWO} --step-s 0", "--step-s"),
        (f"{TWO} --text a\nb", "unprintable"),
        (f"{TWO} --accounts a\nb", "slurm.account"),
    ],
)
def test_bad_input_exits_2_and_writes_nothing(options, message, command, tmp_path):
    assert message in command(f"init {options}", code=2)
    assert not list(tmp_path.iterdir())
