"""`torchtitan-diloco branch`: the file that it writes, what that trains on, and the folders of the hub and the sites."""

import json
import os
import re
import shutil
import socket
import stat
import tomllib
import zipfile
from collections import Counter
from contextlib import chdir, closing
from dataclasses import replace
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import islands, tiny
from tests.helpers.held_out_tokens import assert_held_out_is_kept
from tests.helpers.token_files import write_tokens
from tests.unit.compat import scenario
from tests.unit.compat.interface import RELEASED
from tests.unit.slurm.test_command import slurm  # noqa: F401
from torchtitan_diloco import api
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config import stored_defaults
from torchtitan_diloco.config.load import load_config, to_toml
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.observe.milestone_programs import _export_command
from torchtitan_diloco.observe.summary.folder import RunFolder, save_hub_state
from torchtitan_diloco.observe.summary.model import HubState
from torchtitan_diloco.observe.views.completion import budget_fields, stage_fields
from torchtitan_diloco.store.amendment_requests import ask
from torchtitan_diloco.store.commit_marker import read_marker, write_marker
from torchtitan_diloco.store.events import Trace
from torchtitan_diloco.store.folder import step_folders, step_of
from torchtitan_diloco.store.milestones import MilestoneWriter, list_milestones
from torchtitan_diloco.store.model_record import ModelRecord
from torchtitan_diloco.titan.checkpoint.milestones import IslandMilestones

pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

MAIN = """
model = { name = "llama3", n_layers = 1, dim = 32, hf_assets_path = "bundled:bpe2048" }
training = { local_batch_size = 2, seq_len = 16, steps = 32, tokens = 1024 }
optimizer.lr = 1e-3
lr_scheduler = { warmup_steps = 1, decay_ratio = 0.0 }
activation_checkpoint.mode = "none"
metrics.log_freq = 1
validation.enable = false
checkpoint.interval = 5
milestones = { interval = 5, keep = 2, tokens = 512 }
semi_sync = { sync_every = 2, keep_pace = false }
stages = [
  { at_tokens = 192, weights = { web = 3, math = 1, code = 0 }, lr_scale = 0.5 },
  { at_tokens = 704, weights = { web = 0, math = 1, code = 0 } },
]
data.sources = [
  { path = "web", prepare_from = "web.txt", weight = 1 },
  { path = "math", prepare_from = "math.txt", weight = 1 },
  { path = "code", weight = 0 },
]
"""
VALIDATION = 'validation = { enable = true, dataset_path = "test" }'
MILESTONES = Path("outputs/main/island-0/checkpoint/milestones")
HUB = """
transport = { kind = "hub", urls = ["https://127.0.0.1:29520"] }
hub = { dir = "state", mirrors = [{ island = 2, remote = "rclone:store:spools/two" }] }
alerts.ping_file = "ping"
islands = [{ id = 0 }, { id = 1, site = "leonardo" }, { id = 2, site = "lumi" }]
"""


def train(file, *overrides):
    with tiny.single_rank(), islands.signals_kept():
        resolved = load_config(file, overrides)
        resolved.config.transport.kind = "memory"
        resolved.config.semi_sync.keep_pace = False  # a lone island has no peer to keep pace with
        islands.run_to_the_end(trainer_config(resolved))


def branch(options, run="main.toml"):
    assert dispatch(["branch", run, *options.split()]) == 0
    return tomllib.loads(Path("anneal.toml").read_text())


def shares_read():
    consumed = sum(
        (Counter(each.consumed) for each in audit_run([Path("outputs/anneal")]).mixtures), Counter()
    )
    return {name: count / consumed.total() for name, count in consumed.items()}


def printed(capsys):
    return " ".join("".join(capsys.readouterr()).split())


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("main")
    with chdir(folder):
        for name, text in (("web", "And the king had {} sons."), ("math", "The sum is {}, and no more.")):
            Path(f"{name}.txt").write_text("\n\n".join(map(text.format, range(300))))
        Path("main.toml").write_text(MAIN)
        train("main.toml")
    return folder


@pytest.fixture(autouse=True)
def site(trained, tmp_path, monkeypatch):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("RCLONE_CONFIG", str(tmp_path / "rclone.conf"))


def test_an_island_keeps_each_multiple_and_each_end_of_a_stage_beside_the_thinned_ones():
    found = list_milestones(MILESTONES)
    assert [(one.marks.start, one.tokens) for one in found if one.marks] == [
        (tokens, tokens) for tokens in (192, 512, 704, 1024)
    ]
    assert sum(not one.marks for one in found) == 2


def test_the_list_of_a_rollback_says_what_those_milestones_are_kept_for(capsys):
    assert dispatch(["rollback", "main.toml", "--list"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.partition("milestone of island 0, for ")[2] for line in lines if ", for " in line] == [
        *("a stage's end at 192 tokens", "512 tokens", "a stage's end at 704 tokens", "1,024 tokens")
    ]


@pytest.mark.slow
def test_a_cooldown_has_the_mixture_and_the_rate_in_effect_and_outlives_its_run(capsys):
    written = branch("--at 512 --cooldown 1280")
    assert "stages" not in written and written["training"]["cooldown_tokens"] == 1280
    assert [(one["path"], one["weight"]) for one in written["data"]["sources"]] == [("web", 3), ("math", 1)]
    assert written["semi_sync"]["outer"]["fade_ratio"] == pytest.approx(1280 / 1792)
    shutil.rmtree("outputs/main")
    assert dispatch(["validate", "anneal.toml"]) == 0
    assert "Source web: 75% of all tokens" in printed(capsys)
    train("anneal.toml")
    assert shares_read() == pytest.approx({"web": 0.75, "math": 0.25}, abs=0.03)
    rates = [event["lr"] for event in events(Path("outputs/anneal/island-0"), "inner")]
    assert rates == sorted(rates, reverse=True) and rates[0] == pytest.approx(5e-4) and rates[-1] < 5e-5


@pytest.mark.slow
def test_weights_replace_those_of_the_stage_even_if_the_run_began_with_them():
    assert api.branch("main.toml", at=512, cooldown="0.64K", weights={"web": 1, "math": "50%"}) == Path(
        "anneal.toml"
    )
    train("anneal.toml")
    assert shares_read() == pytest.approx({"web": 0.5, "math": 0.5}, abs=0.05)


def test_computed_weights_and_partial_stages_become_the_numbers_before_the_cap():
    text = (
        MAIN[: MAIN.index("stages")]
        + """
        stages = [{ at_tokens = 192, weights = { sums = 2 } }, { at_tokens = 704, lr_scale = 0.5 }]
        data.temperature = 5.0
        data.max_epochs = 0.14
        data.sources = [
          { path = "web", prepare_from = "web.txt" },
          { path = "math", prepare_from = "math.txt", name = "sums" },
        ]
    """
    )
    Path("many.toml").write_text(text)
    train("many.toml")
    with_corpora = branch("--at 512 --cooldown 1280", "many.toml")["data"]
    for corpus in ("web", "math"):
        shutil.rmtree(corpus)
    assert dispatch(["branch", "many.toml", "--at", "512", "--cooldown", "1280", "-o", "at_hub.toml"]) == 0
    assert tomllib.loads(Path("at_hub.toml").read_text())["data"] == with_corpora
    assert with_corpora.keys() == {"sources", "max_epochs"}
    web, sums = (source["weight"] for source in with_corpora["sources"])
    assert (web, sums) == (pytest.approx(1, abs=0.05), 2)


CAPPED = f"""{MAIN[: MAIN.index("stages")].replace("steps = 32, tokens = 1024", "steps = 64, tokens = 2048")}
stages = [{{ at_tokens = 256, weights = {{ few = 1 }} }}, {{ at_tokens = 1280, weights = {{ few = 3 }} }}]
data.max_epochs = 1
data.sources = [
  {{ path = "web", prepare_from = "web.txt", weight = 1 }},
  {{ path = "few", prepare_from = "few.txt", weight = 0 }},
]
"""


@pytest.mark.slow
def test_a_branch_keeps_the_cap_and_counts_the_epochs_of_its_origin(capsys):
    def epochs(run):
        return sum(
            row.consumed / row.samples
            for row in audit_run([Path("outputs", run)]).epochs
            if row.path == "few"
        )

    def last_share(run):
        weights = events(Path("outputs", run, "island-0"), "mixture")[-1]["weights"]
        return weights["few"] / sum(weights.values())

    Path("few.txt").write_text("\n\n".join(map("And the queen had {} sons.".format, range(100))))
    Path("capped.toml").write_text(CAPPED)
    train("capped.toml")
    assert 0.7 < epochs("capped") <= 1 and last_share("capped") < 0.6

    assert dispatch(["branch", "capped.toml", "--at", "1024", "-o", "same.toml"]) == 0
    train("same.toml")
    assert last_share("same") == pytest.approx(last_share("capped"), abs=0.05)

    capsys.readouterr()
    assert branch("--at 1024 --cooldown 2K --seq-len 32", "capped.toml")["data"]["max_epochs"] == 1
    assert re.search(r"warning: data.max_epochs.*few", printed(capsys))
    train("anneal.toml")
    assert last_share("anneal") > 0.05
    assert 0.5 < epochs("anneal") <= 1


def test_longer_sequences_come_from_the_same_corpora(capsys):
    for text in Path().glob("*.txt"):
        text.unlink()
    written = branch("--cooldown 320 --seq-len 32")
    assert "reshuffled" not in printed(capsys)
    assert (written["training"]["seq_len"], written["training"]["local_batch_size"]) == (32, 1)
    assert dispatch(["validate", "anneal.toml"]) == 0
    train("anneal.toml")
    assert shares_read() == {"math": 1}
    assert dispatch(["data", "show", "outputs/anneal", "--island", "0", "--step", "34"]) == 0
    assert "The sum is" in printed(capsys)
    shutil.rmtree("anneal.origin")  # the checkpoint has the same identity of the corpora, and their order
    assert dispatch(["validate", "anneal.toml"]) == 0
    config = load_config("anneal.toml").config
    assert config.data.origin_positions
    assert_held_out_is_kept(load_config("main.toml").config, config)


@pytest.mark.slow
def test_longer_sequences_fit_a_validation_corpus_and_the_models_context():
    text = MAIN.replace("dim = 32", "dim = 32, max_seq_len = 16")
    Path("main.toml").write_text(text.replace("validation.enable = false", VALIDATION))
    Path("test.txt").write_text("\n\n".join(map("In the year {}, it rained.".format, range(20))))
    prepare([Path("test.txt")], "bundled:bpe2048", 16, Path("test"))
    assert branch("--cooldown 320 --seq-len 32")["model"]["max_seq_len"] == 32
    train("anneal.toml")
    assert events(Path("outputs/anneal/island-0"), "validation")


@pytest.mark.slow
def test_eval_scores_the_same_held_out_tokens_with_longer_sequences(capsys):
    branch("--cooldown 320 --seq-len 32")
    train("anneal.toml")
    counts = []
    for name in ("main", "anneal"):
        capsys.readouterr()
        assert dispatch(["eval", f"outputs/{name}", "--config", f"{name}.toml", "--json"]) == 0
        counts.append(json.loads(capsys.readouterr().out)["tokens"])
    assert counts[0] == counts[1] > 0


def test_a_file_that_validate_refuses_is_not_written(capsys):
    Path("main.toml").write_text(MAIN.replace("validation.enable = false", VALIDATION))
    write_tokens(Path("test/part"), [[5] * 20])
    assert dispatch(["validate", "main.toml"]) == 0
    assert dispatch(["branch", "main.toml", "--cooldown", "1K", "--seq-len", "32"]) == 2
    assert "validation.dataset_path" in printed(capsys) and not list(Path().glob("*anneal*"))


def test_an_error_that_the_runs_file_has_on_this_machine_too_is_a_warning(capsys):
    Path("main.toml").write_text(f'{MAIN}transport.ca_file = "$NOT_SET_HERE/ca.pem"\n')
    assert dispatch(["validate", "main.toml"]) == 2
    capsys.readouterr()
    branch("--cooldown 1K")
    assert "warning: transport.ca_file" in printed(capsys)


def test_a_branch_writes_to_nothing_that_its_run_writes_to(capsys):
    outside = """
        job.callbacks = ["json:dumps"]
        metrics.save_tb_folder = "../../curves"
        slurm.directives = ["--output=/logs/run.log", "--error=/logs/%j.err", "--job-name=run", "--exclusive"]
        islands = [{ id = 0, milestones.command = ["cp", "-r", "{export}", "archive"] }]
    """
    text = MAIN.replace("tokens = 512 }", 'tokens = 512, export = true, command = ["true"] }')
    Path("main.toml").write_text(text + outside)
    branch("--cooldown 1K")
    said = printed(capsys)
    assert "It has no milestones.command" in said and "It has no job.callbacks" in said
    config = for_island(load_config("anneal.toml").config, 0)
    assert config.milestones.export and not (config.milestones.command or config.job.callbacks)
    assert config.metrics.save_tb_folder == "../../curves-anneal"
    assert config.slurm.directives == ["--error=/logs/%j.err", "--exclusive"]


@pytest.fixture
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o644])
def test_the_file_has_the_mode_of_the_runs(mode, usual_umask):
    Path("main.toml").chmod(mode)
    branch("--cooldown 1K")
    assert stat.S_IMODE(Path("anneal.toml").stat().st_mode) == mode


def test_a_branch_that_changes_nothing_has_the_runs_rates_and_stages():
    written = branch("--at 512")
    assert [stage["at_tokens"] for stage in written["stages"]] == [704]
    train("anneal.toml")
    for kind, field in (("inner", "lr"), ("mixture", "weights")):
        of_run, of_branch = (events(Path(f"outputs/{name}/island-0"), kind) for name in ("main", "anneal"))
        assert [event[field] for event in of_branch] == [event[field] for event in of_run[-len(of_branch) :]]
    assert len(of_branch) == 2


@pytest.mark.slow
def test_a_branch_ends_where_amend_has_let_its_run_end():
    Path("short.toml").write_text(MAIN)
    Path("outputs/short/island-0").mkdir(parents=True)
    ask(Path("outputs/short/island-0"), "lower", {"training.tokens": 640})
    train("short.toml")
    written = branch("--at 512", "short.toml")
    assert written["training"]["tokens"] == 640 and "stages" not in written


@pytest.mark.slow
def test_a_branch_begins_within_a_stage_whose_shares_leave_nothing_for_a_source():
    stages = 'stages = [{ at_tokens = 192, weights = { math = "100%" } }, { at_tokens = 704, weights = { math = "50%" } }]\n'
    Path("all.toml").write_text(MAIN[: MAIN.index("stages")] + stages + MAIN[MAIN.index("data.sources") :])
    train("all.toml")
    assert [one["weight"] for one in branch("--at 512 --cooldown 1K", "all.toml")["data"]["sources"]] == [
        0,
        "100%",
    ]
    assert dispatch(["branch", "all.toml", "--at", "512", "-o", "same.toml"]) == 0
    assert [source.weight for source in load_config("same.toml").config.data.sources] == [1, "100%", 0]


def test_given_weights_outlast_the_later_stages():
    Path("main.toml").write_text(
        MAIN.replace("math = 1, code = 0 } },", "math = 1, code = 0 }, lr_scale = 0.25 },")
    )
    assert branch("--at 512 --weights web=1")["stages"] == [{"at_tokens": 704, "lr_scale": 0.25}]


@pytest.mark.slow
def test_a_branch_that_began_with_release_1_1_0_keeps_its_order_and_held_out_text(monkeypatch):
    """That release placed the held-out blocks on the longer sequences, and had neither key."""
    branch("--cooldown 320 --seq-len 32")
    with monkeypatch.context() as release:
        release.setattr(stored_defaults, "origin_defaults", lambda config, point: {})
        train("anneal.toml")
    for folder in step_folders(Path("outputs/anneal/island-0/checkpoint")):
        record = ModelRecord.read(folder, {}, "checkpoint.folder")
        for name in ("origin_seq_len", "origin_positions"):
            del record.settings["data"][name], record.settings["defaults"][f"data.{name}"]
        write_marker(
            folder, replace(read_marker(folder), files=read_marker(folder).files | record.write(folder))
        )
    data = load_config("anneal.toml").config.data
    assert (data.origin_seq_len, data.origin_positions) == (None, None)
    train("anneal.toml", "--training.cooldown_tokens=640")
    assert audit_run([Path("outputs/anneal")]).ok
    assert len(events(Path("outputs/anneal/island-0"), "branch")) == 1


@pytest.mark.slow
def test_a_branch_first_reads_the_samples_that_its_run_has_left_in_an_epoch():
    Path("few.txt").write_text("\n\n".join(map("And the king had {} sons.".format, range(120))))
    sources = '[{ path = "few", prepare_from = "few.txt" }]'
    Path("small.toml").write_text(f"{MAIN[: MAIN.index('stages')]}data.sources = {sources}")
    train("small.toml")
    branch("--at 512 --cooldown 512", "small.toml")
    train("anneal.toml")
    report = audit_run([Path("outputs/anneal")])
    assert report.ok and [(row.samples, row.consumed) for row in report.epochs] == [(63, 63), (63, 1)]


def test_a_site_that_was_away_does_not_take_a_much_later_state_for_the_tokens_that_it_has_missed(capsys):
    shutil.rmtree(MILESTONES)
    newest = step_folders(MILESTONES.parent)[-1]
    writer = MilestoneWriter(MILESTONES, interval=5, keep=2, tokens=512)
    with closing(Trace(Path("away"), 0, "away")) as trace:
        IslandMilestones(writer, int, trace, keeps_marks=True).keep_final(step_of(newest))
    assert [one.marks for one in list_milestones(MILESTONES)] == [range(192, 1025)]
    assert dispatch(["branch", "main.toml", "--at", "512", "--cooldown", "1K"]) == 2
    assert "no such state" in printed(capsys)
    branch("--at 1024 --cooldown 1K")


@pytest.mark.slow
def test_a_cooldown_within_the_runs_decay_begins_at_the_rate_there(capsys):
    decaying = MAIN.replace("decay_ratio = 0.0", "decay_ratio = 1.0, min_lr_factor = 0.1")
    Path("decay.toml").write_text(decaying)
    train("decay.toml")
    written = branch("--at 512 --cooldown 320", "decay.toml")
    last = next(
        event["lr"] for event in events(Path("outputs/decay/island-0"), "inner") if event["step"] == 17
    )
    assert written["optimizer"]["lr"] == pytest.approx(last, rel=0.06)
    assert written["optimizer"]["lr"] * written["lr_scheduler"]["min_lr_factor"] == pytest.approx(0.5e-4)
    assert dispatch(["validate", "anneal.toml"]) == 0
    assert "to follow the run" not in printed(capsys)


@pytest.mark.parametrize(
    "options, said",
    [
        ("--at 400 --cooldown 1K", "there are 192 tokens (step 6), 512 tokens (step 16)"),
        ("--at 8x --cooldown 1K", "--at 8x: give a number of tokens"),
        ("--at 512 --step 16", "give only one"),
        ("--cooldown 0", "give a number of tokens"),
        ("--cooldown 20", "a step of the run has 32 on average; give at least 320"),
        ("--cooldown-steps 10", "give --cooldown instead"),
        ("", "--cooldown is missing"),
        ("--cooldown 1K --weights wep=1", "did you mean web?"),
        ("--cooldown 1K --weights web=1,web=2", "given twice"),
        ("--cooldown 1K --weights 1,2", "a number for each of web, math, code"),
        ("--cooldown 1K --weights web=70%,math=40%", "add up to 110%"),
        ("--cooldown 1K --weights web=nan", "at least one above 0"),
        ("--cooldown 1K --seq-len 24", "give a multiple"),
        ("--cooldown 1K --seq-len 1099511627776", "math has only"),
        ("--cooldown 1K --weights web=1e308,math=1e308", "at least one above 0"),
        ("--cooldown 1K --port 1234", "leave it out"),
        ("--cooldown 1K -o main.toml", "is the name of the run"),
        ("--cooldown 1K -o nowhere/anneal.toml", "cannot write"),
    ],
)
def test_a_mistake_names_its_remedy_and_leaves_nothing(options, said, capsys):
    before = set(Path().iterdir())
    assert dispatch(["branch", "main.toml", *options.split()]) == 2
    assert said in printed(capsys) and set(Path().iterdir()) == before


@pytest.mark.parametrize("web", ["$NOT_SET_HERE/web", "elsewhere"])
def test_the_weights_are_found_on_a_host_with_other_paths_and_no_corpora(web):
    for corpus in ("web", "math"):
        shutil.rmtree(corpus)
    Path("main.toml").write_text(MAIN.replace('"web"', f'"{web}"').replace("web =", f"{Path(web).name} ="))
    written = branch("--at 512 --cooldown 1K")
    assert [(one["path"], one["weight"]) for one in written["data"]["sources"]] == [(web, 3), ("math", 1)]


def test_a_file_with_another_model_than_the_runs_is_refused(capsys):
    Path("main.toml").write_text(MAIN.replace("dim = 32", "dim = 64"))
    assert dispatch(["branch", "main.toml", "--cooldown", "1K"]) == 2
    assert "model.dim was 32 and is 64" in printed(capsys) and not list(Path().glob("*anneal*"))


@pytest.mark.slow
def test_a_run_folder_gives_the_same_branch_in_as_short_a_file(capsys):
    def branched(run):
        branch("--step 16 --cooldown 1K", run)
        capsys.readouterr()
        assert dispatch(["validate", "anneal.toml"]) == 0
        warnings = [line for line in "".join(capsys.readouterr()).splitlines() if line.startswith("warning")]
        found = load_config("anneal.toml").config, warnings, len(Path("anneal.toml").read_text().splitlines())
        Path("anneal.toml").unlink()
        shutil.rmtree("anneal.origin")
        return found

    config, warnings, lines = branched("main.toml")
    Path("outputs/main/config.toml").write_text(to_toml(load_config("main.toml").config))
    Path("outputs/main").rename("moved")
    assert branched("moved") == (config, warnings, pytest.approx(lines, rel=0.2))


def test_only_the_other_milestones_are_exported_as_a_mean():
    found = list_milestones(MILESTONES)
    assert {("--average" in _export_command(one), bool(one.marks)) for one in found} == {
        (True, False),
        (False, True),
    }


def test_a_branch_in_the_hubs_folder_uses_the_credentials_and_replaces_no_file_of_a_site(capsys):
    Path("main.toml").write_text(MAIN + HUB)
    assert dispatch(["hub", "init", "main.toml"]) == 0
    before = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    written = branch("--at 512 --cooldown 1K")
    assert "scp -rp FOLDER/* anneal.origin SITE:RUN/" in printed(capsys)
    assert all(path.read_bytes() == content for path, content in before.items())
    port = int(written["hub"]["bind"].rpartition(":")[2])
    assert port > 29520 and written["transport"]["urls"] == [f"https://127.0.0.1:{port}"]
    assert (written["hub"]["dir"], written["alerts"]) == ("state-anneal", {})
    for island in range(3):
        files = Path(f"sites-anneal/island-{island}")
        assert {path.name for path in files.iterdir()} == {"anneal.toml", "commands-anneal.txt"}
        assert (
            tomllib.loads((files / "anneal.toml").read_text())["transport"]["token_file"]
            == "island-main.token"
        )
    assert "cd forward-anneal && " in Path("sites-anneal/island-1/commands-anneal.txt").read_text()
    assert "spools/two-anneal spool-anneal" in Path("sites-anneal/island-2/commands-anneal.txt").read_text()

    assert dispatch(["hub", "revoke", "main.toml", "--island", "2"]) == 0
    assert dispatch(["branch", "main.toml", "--cooldown", "1K", "-o", "second.toml"]) == 0
    assert f":{port}" not in Path("second.toml").read_text()
    assert "island-2" not in Path("tokens.toml").read_text() and not Path("sites-second/island-2").exists()


def test_a_branch_with_a_hub_folder_of_its_own_replaces_no_file_of_a_site():
    names = []
    for run, more in (("main", ""), ("anneal", 'checkpoint.initial_load_path = "origin"\n')):
        Path(f"hub-{run}").mkdir()
        with chdir(f"hub-{run}"):
            Path(f"{run}.toml").write_text(
                MAIN + HUB.replace("urls", 'token_file = "island.token", urls') + more
            )
            for _ in range(2):
                assert dispatch(["hub", "init", f"{run}.toml"]) == 0
            names.append({path.name for path in Path("sites/island-0").iterdir()})
            transport = load_config(f"sites/island-0/{run}.toml").config.transport
            assert {transport.token_file, transport.ca_file} < names[-1]
    assert names[0].isdisjoint(names[1])


def test_a_branch_gets_a_lighthouse_of_its_own(capsys):
    with socket.socket() as reserved:  # it refuses connections, like a Lighthouse that is down
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        Path("main.toml").write_text(f'{MAIN}lighthouse.address = "http://127.0.0.1:{port}"\n')
        written = branch("--cooldown 1K")
    assert int(written["lighthouse"]["address"].removeprefix("http://127.0.0.1:")) > port
    assert "lighthouse anneal.toml --restart" in printed(capsys)


def hand_written(origin, *changes):
    text = MAIN.replace("tokens = 1024", "cooldown_tokens = 1280").replace(", decay_ratio = 0.0", "")
    for old, new in changes:
        text = text.replace(old, new)
    Path("anneal.toml").write_text(f"{text}checkpoint.initial_load_model_only = false\n{origin}\n")


@pytest.mark.slow
@pytest.mark.parametrize("keeps_stages", [True, False])
def test_validate_and_plan_give_a_hand_written_branch_the_shares_of_its_job(keeps_stages, capsys):
    stages = MAIN[MAIN.index("stages") : MAIN.index("data.sources")]
    origin = f'islands = [{{ id = 0, checkpoint.initial_load_path = "{MILESTONES}/step-16" }}]'
    hand_written(origin, (stages, stages * keeps_stages))
    assert dispatch(["plan", "anneal.toml", "--wan", "1Gbit,1ms", "--step-s", "1", "--json"]) == 0
    planned = {each["path"]: each["share"] for each in json.loads(capsys.readouterr().out)["sources"]}
    assert dispatch(["validate", "anneal.toml"]) == 0
    assert f"Source math: {100 * planned['math']:.3g}% of all tokens" in printed(capsys)
    train("anneal.toml", "--island.id=0")
    # A stage begins two sync intervals after its threshold, which is a tenth of this cooldown.
    assert shares_read()["math"] == pytest.approx(planned["math"], abs=0.11 if keeps_stages else 0.03)


@pytest.mark.slow
def test_a_submitted_job_finds_its_origin_after_the_run_has_pruned_it(slurm):  # noqa: F811
    hand_written(
        'checkpoint.initial_load_path = "outputs/main/island-0/checkpoint/step-30"\ntransport.kind = "hub"'
    )
    hub = ("--transport.dir", "spool", "--transport.kind", "spool")
    code, _, said = slurm("submit", "anneal.toml", "--site", "bare", "--slurm.ranks", "1", *hub)
    assert code == 0, said
    shutil.rmtree("outputs/main")
    train("anneal.toml")
    assert events(Path("outputs/anneal/island-0"), "inner")[0]["step"] == 31


def test_a_rollback_shows_its_tokens_and_the_next_stage_before_an_island_starts():
    run = Path("outputs/main")
    (run / "syncer/reports").mkdir(parents=True)
    save_hub_state(run / "syncer", HubState(2e9, 15, merged_tokens=1024, budget_tokens=1024, is_done=True))
    assert dispatch(["rollback", str(run), "--step", "16"]) == 0
    for _ in ("with a hub", "without one"):
        shown = RunFolder(run).read()
        assert budget_fields(shown)["budget_share"] == 0.5
        assert [stage["at_tokens"] for stage in stage_fields(shown).values()] == [192, 704]
        shutil.rmtree(run / "syncer", ignore_errors=True)


def test_a_run_of_release_1_0_0_can_be_branched():
    with zipfile.ZipFile(RELEASED / "fa2fd69c/stored.zip") as archive:
        archive.extractall()
    with scenario.tiny_model():
        branch("--cooldown-steps 8", "tiny.toml")
        train("anneal.toml")
    inner = events(Path("outputs/anneal/island-0"), "inner")
    assert [event["step"] for event in inner] == list(range(9, 17))
    last = events(Path("outputs/tiny/island-0"), "inner")[-1]
    assert inner[-1]["lr"] < last["lr"] / 4 and inner[0]["loss"] < last["loss"] + 0.3


def test_a_line_of_branches_weighs_the_held_out_loss_as_its_run(capsys):
    Path("main.toml").write_text(MAIN.replace("validation.enable = false", "validation.enable = true"))
    written = branch("--cooldown 320")["data"]["sources"]
    assert [(one["weight"], one["held_out_weight"]) for one in written] == [(0, 1), (1, 1)]
    train("anneal.toml")
    capsys.readouterr()
    assert dispatch(["eval", "outputs/anneal", "--json"]) == 0
    scored = json.loads(capsys.readouterr().out)
    mean = sum(one["loss"] for one in scored["sources"].values()) / 2
    validated = events(Path("outputs/anneal/island-0"), "validation")[-1]
    assert [scored["loss"], validated["loss"]] == pytest.approx([mean, mean], rel=1e-5)

    branch("--step 40 --cooldown 320 --output second.toml", "anneal.toml")
    assert [one.held_out_weight for one in load_config("second.toml").config.data.sources] == [1, 1]


@pytest.mark.parametrize(
    ("setting", "sequences"), [("sequences = 33", 17), ("freq = 5", 128), ("steps = 2", 0)]
)
def test_longer_sequences_validate_on_as_many_tokens(setting, sequences):
    validation = f"validation = {{ enable = true, {setting} }}"
    Path("main.toml").write_text(MAIN.replace("validation.enable = false", validation))
    branch("--cooldown 320 --seq-len 32")
    assert load_config("anneal.toml").config.validation.sequences == sequences


def test_eval_scores_the_origin_at_the_length_of_its_branch(capsys):
    branch("--cooldown 320 --seq-len 32")
    counts = []
    for file in ("main.toml", "anneal.toml"):
        capsys.readouterr()
        assert dispatch(["eval", "anneal.origin", "--config", file, "--json"]) == 0
        sources = json.loads(capsys.readouterr().out)["sources"]
        counts.append({name: one["tokens"] for name, one in sources.items()})
    assert counts[0] == counts[1]

    Path("other.toml").write_text(MAIN.replace("seq_len = 16", "seq_len = 32"))
    assert dispatch(["eval", "anneal.origin", "--config", "other.toml"]) == 2
    assert "was trained on sequences of 16 tokens" in printed(capsys)


def test_validate_adds_the_origins_epochs_to_those_of_a_cooldown(capsys):
    branch("--cooldown 320")
    assert dispatch(["validate", "anneal.toml"]) == 0
    line = r"Source web: 0% of all tokens, 0 epochs of its [\d,]+ tokens, 0\.\d+ with those of the origin"
    assert re.search(line, printed(capsys))


@pytest.mark.slow
def test_eval_scores_an_origin_that_is_a_checkpoint_within_its_context_length(capsys):
    Path("short.toml").write_text(MAIN.replace("dim = 32", "dim = 32, max_seq_len = 16"))
    train("short.toml", "--training.tokens=768")
    branch("--step 20 --cooldown 320 --seq-len 32", "short.toml")
    assert dispatch(["eval", "anneal.origin"]) == 0
    assert "held-out loss at step 20" in printed(capsys)
    assert dispatch(["eval", "anneal.origin", "--config", "anneal.toml"]) == 2
    assert "exceeds the model's context length" in printed(capsys)
