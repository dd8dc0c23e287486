"""Commands refuse an edit that a job would be refused for. The run here is real: a hub, and one of its two sites."""

import shutil
import signal
import socket
import subprocess
import sys
import tomllib
from contextlib import chdir
from pathlib import Path

import pytest
import tomli_w

from harness.ports import free_port
from harness.real_run import RunFolder, offline
from tests.helpers.doc_pages import running
from tests.helpers.timeouts import HANG_S, until
from tests.unit.slurm.test_chain import Slurm
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.checks import option_problems
from torchtitan_diloco.net import hub_commands
from torchtitan_diloco.slurm import client

pytestmark = pytest.mark.ci

RUN = """
model = { name = "llama3", n_layers = 2, dim = 32, n_heads = 2, ffn_dim = 64, hf_assets_path = "bundled:bpe2048" }
data = { sources = [{ path = "corpus" }], held_out = 0.01 }
training = { seq_len = 64, local_batch_size = 1, steps = 5000, tokens = 300_000 }
transport = { kind = "hub", urls = ["https://127.0.0.1:PORT"] }
island = { found_after_s = 1 }
debug = { pace_step_seconds = 0.05 }
semi_sync = { method = "diloco", sync_every = 4 }

[[islands]]
id = 0
site = "own"

[[islands]]
id = 1
site = "own"
"""
THIRD = '\n[[islands]]\nid = 2\nsite = "own"\n'
SUBMIT = "slurm submit run.toml --island 0 --chain 2"
TRAIN = "-m torch.distributed.run --standalone --nproc_per_node 1 -m torchtitan_diloco.train"
JOB = [sys.executable, *TRAIN.split(), "--job.config_file", "run.toml", "--island.id", "0"]
FIXED_BY_A_CHECKPOINT = [
    ("model.ffn_dim", 96, "holds another model: model.ffn_dim was 64 and is 96"),
    ("semi_sync.fragments", 2, "set semi_sync.fragments back, to 1"),
    ("data.seed", 7, "data.seed: was"),
    ("data.held_out", 0.02, "made with another corpus"),
    ("data.sources", [{"path": "other"}], "made with another corpus"),
    ("training.tokens", "none", "set training.tokens back, to 300000"),
]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A folder with ``hub``, whose hub is running, and ``site``, whose island has stopped after some merges."""
    root = tmp_path_factory.mktemp("run")
    (root / "hub/sites").mkdir(parents=True)
    (root / "hub/sites/own.toml").write_text('accelerator = "none"\nnetwork = "outbound"\n')
    (root / "hub/run.toml").write_text(RUN.replace("PORT", str(free_port())))
    with chdir(root / "hub"):
        assert dispatch(["hub", "init", "run.toml"]) == 0
    shutil.copytree(root / "hub/sites/island-0", root / "site")
    for name in ("corpus", "other"):
        (root / "text.txt").write_text("\n\n".join(f"The {name} had {n} sons. " * 9 for n in range(900)))
        prepare([root / "text.txt"], "bundled:bpe2048", 64, root / "site" / name)
    run = RunFolder(root / "site/outputs/run")
    with running("torchtitan-diloco hub serve run.toml", root / "hub"):
        with running(" ".join(JOB), root / "site") as job:
            until(lambda: len(run.digests(0)) > 2 or job.poll() is not None, "three merges")
            until(
                lambda: "300000]" in "".join((root / "hub/outputs/run/syncer/state.json").read_text().split())
            )
            run.trainers(0)[0].send_signal(signal.SIGUSR1)
            job.wait(HANG_S)
        yield root


@pytest.fixture
def command(trained, tmp_path, monkeypatch, capsys):
    """Return a function that runs a command in a copy of the site's folder, where two jobs are queued."""
    for name in ("hub", "site"):
        # The running hub replaces its reports through temporary files.
        shutil.copytree(trained / name, tmp_path / name, ignore=shutil.ignore_patterns(".*.json.*"))
    monkeypatch.chdir(tmp_path / "site")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    slurm = Slurm(capsys)
    monkeypatch.setattr(client, "_call", slurm.call)

    def command(words, code=0):
        before = dict(slurm.jobs), sorted(tmp_path.rglob("*.next"))
        got = dispatch(words.split())
        said = "".join(capsys.readouterr())
        assert got == code, said
        assert not code or before == (slurm.jobs, sorted(tmp_path.rglob("*.next")))
        return said

    said = command(SUBMIT)
    assert "the hub" not in said and "must agree" not in said and len(slurm.jobs) == 2
    return command


def edit(key, value):
    run = tomllib.loads(Path("run.toml").read_text())
    *tables, name = key.split(".")
    table = run
    for each in tables:
        table = table.setdefault(each, {})
    table[name] = value
    Path("run.toml").write_text(tomli_w.dumps(run))


def lose_the_hub():
    edit("transport.urls", [f"https://127.0.0.1:{free_port()}"])


def add_a_table():
    Path("run.toml").write_text(Path("run.toml").read_text() + THIRD)


@pytest.mark.slow
@pytest.mark.parametrize("key, value, message", FIXED_BY_A_CHECKPOINT)
def test_a_checkpoint_refuses_an_edit_without_the_hub(command, key, value, message):
    lose_the_hub()
    edit(key, value)
    assert message in command(SUBMIT, code=2) and message in command("validate run.toml", code=2)
    assert message in command(f"{SUBMIT} --dry-run")


@pytest.mark.slow
@pytest.mark.parametrize("key, value, message", FIXED_BY_A_CHECKPOINT)
def test_the_job_refuses_the_same_edits_in_the_same_words(command, key, value, message):
    edit(key, value)
    done = subprocess.run(JOB, env=offline(), capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode and message in " ".join(done.stderr.split())


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "key, value",
    [
        ("semi_sync.sync_every", 8),
        ("training.steps", 4000),
        ("data.sources", [{"path": "corpus"}, {"path": "new"}]),
    ],
)
def test_the_hub_refuses_an_edit_at_its_host_and_at_a_site(command, key, value):
    edit(key, value)
    for words in (SUBMIT, "validate run.toml --island 0"):
        assert "the hub would refuse this file" in command(words, code=2)
    with chdir("../hub"):
        edit(key, value)
        before = Path("sites/island-0/run.toml").read_text()
        for words in ("hub init run.toml", "validate run.toml"):
            assert "changes.md#other-settings" in command(words, code=2)
        assert Path("sites/island-0/run.toml").read_text() == before


def test_the_hub_knows_that_a_purged_site_has_other_tokens(command):
    shutil.rmtree("outputs")
    shutil.rmtree("corpus")
    Path("other").rename("corpus")
    assert "must agree on data.manifest" in command(SUBMIT, code=2)


@pytest.mark.parametrize(
    "edits", [{"training.steps": 6000}, {"semi_sync.sync_every": 8, "island.amend": True}]
)
def test_an_edit_that_needs_a_stopped_run_says_so(command, edits):
    for key, value in edits.items():
        edit(key, value)
    assert "`slurm drain` at every site" in command(SUBMIT)
    lose_the_hub()
    assert "`slurm drain` at every site" in command(SUBMIT)


def test_a_higher_budget_is_accepted_and_a_lower_one_is_not_ignored_silently(command):
    edit("training.tokens", 400_000)
    assert "warning: training.tokens" not in (said := command(SUBMIT)) and "updated jobs" in said
    edit("training.tokens", 200_000)
    said = command(SUBMIT, code=2)
    assert "has no effect, because the run has adopted 300,000" in said
    assert "amend run.toml --training.tokens 200000`" in said


def test_an_edit_that_an_amendment_overrides_passes_once_it_is_requested_too(command):
    lose_the_hub()
    command("amend outputs/run --semi_sync.outer.lr 0.3 --no-wait")
    said = command("validate run.toml")
    assert "has no effect, because the run has adopted 0.3 from `amend`" in said
    assert "amend run.toml" not in said, "that command would undo the amendment"
    edit("semi_sync.outer.lr", 0.4)
    said = command(SUBMIT)  # without the hub, the checkpoint does not speak for the other site
    assert "amend run.toml --semi_sync.outer.lr 0.4`" in said and "unless another site has amended" in said
    command("amend run.toml --semi_sync.outer.lr 0.4 --no-wait")
    assert "semi_sync.outer.lr: 0.4 has no effect" not in command(SUBMIT)


def test_a_request_that_waits_at_the_hub_counts_at_the_sites_and_on_its_host(command, trained):
    with chdir(trained / "hub"):
        command("amend run.toml --training.tokens 250000 --no-wait")
    try:
        assert "adopted 250,000 from `amend`" in command(SUBMIT)
        shutil.copy(trained / "hub/outputs/run/syncer/amendments.json", "../hub/outputs/run/syncer")
        with chdir("../hub"):
            edit("training.tokens", 200_000)
            assert "amend run.toml --training.tokens 200000`" in command("hub init run.toml", code=2)
    finally:  # the other tests share this hub
        with chdir(trained / "hub"):
            command("amend run.toml --training.tokens 300000 --no-wait")


def test_a_corpus_may_move_and_may_be_absent(command):
    Path("corpus").rename("moved")
    assert "does not exist" in command(SUBMIT, code=2)
    for folder in ("corpus", "later"):  # their copies have begun
        Path(folder).mkdir()
    assert "another corpus" not in command(SUBMIT)
    edit("data.sources", [{"path": "moved"}])
    assert "cannot be compared" not in command(SUBMIT)
    edit("data.sources", [{"path": "later"}])
    assert "later is new, and cannot be compared" in command(SUBMIT)


@pytest.mark.sample(1)
@pytest.mark.parametrize("words", ["hub init run.toml", "hub add run.toml 2"])
def test_an_added_table_is_a_later_site(command, words):
    command("slurm cancel run.toml")  # an island has only one chain
    with chdir("../hub"):
        add_a_table()
        command("validate run.toml")
        command(words)
    with chdir("../hub/sites/island-2"):
        assert load_config("run.toml").config.semi_sync.num_islands == 2
        shutil.copy(
            "../island-0/island-run.token", "."
        )  # the running hub has the tokens of the original folder
        Path("corpus").mkdir()
        assert "hub" not in command(SUBMIT)


def test_a_table_that_is_added_at_a_site_names_the_missing_key(command):
    edit("islands", [{"id": island, "site": "own"} for island in range(3)])
    assert "write num_islands = 2 under [semi_sync]" in command(SUBMIT, code=2)
    lose_the_hub()
    assert "write num_islands = 2 under [semi_sync]" in command(SUBMIT, code=2)
    edit("semi_sync.num_islands", 2)
    command(SUBMIT)


def test_a_hub_that_is_silent_or_refuses_the_token_stops_no_site(command, monkeypatch):
    Path("island-run.token").write_text("0" * 32)
    assert "refuses island 0: the hub does not know this token" in command(SUBMIT)
    monkeypatch.setattr(hub_commands, "TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        edit("transport.urls", [f"https://127.0.0.1:{silent.getsockname()[1]}"])
        assert "was not compared with the hub's run" in command(SUBMIT)


@pytest.mark.sample(1)
@pytest.mark.parametrize("content", [b"", b"[]", b'{"own": 1, "terms": {"settings": 1}}', b"\xff\xfe{"])
@pytest.mark.parametrize("name", ["outer.json", "model_record.json", "complete.json", "state.json"])
def test_a_file_that_cannot_be_read_stops_no_site(command, name, content):
    files = [
        *Path("outputs").glob(f"run/*/checkpoint/*/{name}"),
        *Path("../hub").glob(f"outputs/*/syncer/{name}"),
    ]
    assert files
    for file in files:
        file.write_bytes(content)
    command(SUBMIT)
    command("validate run.toml")
    with chdir("../hub"):
        command("hub init run.toml")


def test_an_address_file_that_hides_an_edit_is_named(command):
    edit("transport", {"kind": "gloo"})
    edit("lighthouse.address", "http://127.0.0.1:2")
    edit("islands", [{"id": 0}, {"id": 1}])
    Path("outputs/run/lighthouse.address").write_text("http://127.0.0.1:1\n")
    assert "lighthouse.address: has no effect" in command("validate run.toml")


def test_a_corpus_with_another_bos_than_its_source_asks_for_is_refused(tmp_path):
    text = tmp_path / "text.txt"
    text.write_text("And the king had seven sons in the land. " * 200)
    prepare([text], "bundled:bpe2048", 16, tmp_path / "corpus", bos="always")
    source = f'{{ path = "{tmp_path / "corpus"}", prepare_from = "{text}", bos = "tokenizer" }}'
    (tmp_path / "run.toml").write_text(f"training = {{ seq_len = 16 }}\ndata = {{ sources = [{source}] }}\n")
    (problem,) = option_problems(load_config(tmp_path / "run.toml").config)
    assert 'set bos = "always"' in problem
