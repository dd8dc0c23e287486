"""The caps of a branch whose file the user has written count from what its origin has read."""

import re
import shutil
from contextlib import chdir
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import islands, tiny
from tests.helpers.documents import EOS
from tests.helpers.token_files import write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.outer.history.amendments import WEIGHTS
from torchtitan_diloco.store.amendment_requests import ask

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

SEQ_LEN = 8
STEP = 20 * SEQ_LEN
RUN = f"""
model = {{ name = "llama3", n_layers = 1, dim = 32, hf_assets_path = "bundled:bpe2048" }}
training = {{ local_batch_size = 20, seq_len = {SEQ_LEN}, steps = 100, tokens = {16 * STEP} }}
lr_scheduler.warmup_steps = 1
activation_checkpoint.mode = "none"
validation.enable = false
semi_sync = {{ sync_every = 1 }}
data.held_out = 0
data.max_epochs = 1
data.sources = [{{ path = "web" }}, {{ path = "math", weight = 0 }}]
"""
STAGE = f'stages = [{{ at_tokens = {11 * STEP}, weights = {{ math = "50%" }} }}]\n'
ORIGIN = 'checkpoint = { initial_load_path = "origin", initial_load_model_only = false }\n'
MATH_CAP = 0.98 * 100 - 8
"""In samples, of which the run reads 40, in its last four steps."""


def train(file, *overrides):
    with tiny.single_rank(), islands.signals_kept():
        resolved = load_config(file, overrides)
        resolved.config.transport.kind = "memory"
        resolved.config.semi_sync.keep_pace = False  # a lone island has no peer to keep pace with
        islands.run_to_the_end(trainer_config(resolved))


def trained_shares(name):
    """Return the share of math in each mixture that the run's loader has had."""
    weights = [event["weights"] for event in events(Path(f"outputs/{name}/island-0"), "mixture")]
    return [each["math"] / sum(each.values()) for each in weights]


def validated_share(file, capsys):
    capsys.readouterr()
    assert dispatch(["validate", file]) == 0
    return float(re.search(r"Source math: (\S+)% of all", capsys.readouterr().out)[1]) / 100


def write_cooldown(text, steps, origin=ORIGIN):
    Path("anneal.toml").write_text(
        text.replace(f"tokens = {16 * STEP}", f"cooldown_tokens = {steps * STEP}") + origin
    )


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("capped")
    with chdir(folder):
        for name, token, sequences in (("web", 5, 2000), ("math", 6, 100)):
            write_tokens(Path(name, "text"), [[token] * (sequences * SEQ_LEN) + [EOS]])
        Path("main.toml").write_text(RUN + STAGE)
        train("main.toml")
        shutil.copytree("outputs/main/island-0/checkpoint/step-16", "origin")
    return folder


@pytest.fixture(autouse=True)
def site(trained, tmp_path, monkeypatch):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def test_a_late_source_keeps_its_share_while_its_epochs_last(capsys):
    write_cooldown(RUN.replace("steps = 100", "steps = 200") + STAGE, 4)
    assert validated_share("anneal.toml", capsys) == 0.5
    train("anneal.toml")
    assert trained_shares("anneal") == [0.5]


def test_a_late_source_gets_what_validate_shows_also_once_the_origin_is_gone(capsys):
    write_cooldown(RUN + STAGE, 10)
    shown = validated_share("anneal.toml", capsys)
    assert shown == pytest.approx((MATH_CAP - 40) / 200, abs=0.01)
    train("anneal.toml")
    assert trained_shares("anneal") == [pytest.approx(shown, abs=1e-3)]
    shutil.rmtree("origin")
    assert validated_share("anneal.toml", capsys) == shown
    write_cooldown(RUN + STAGE, 14)  # math has had its epoch, apart from the step before the new plan
    assert validated_share("anneal.toml", capsys) == pytest.approx(shown * 10 / 14, abs=1e-3)
    train("anneal.toml")
    assert trained_shares("anneal")[-1] == pytest.approx(0, abs=1e-6)


def test_a_method_without_amendments_plans_from_the_origin_in_every_job(capsys):
    text = RUN.replace("sync_every = 1", 'method = "none"').replace("weight = 0", 'weight = "50%"')
    write_cooldown(text, 10, ORIGIN.replace("}", ", initial_load_amendments = false }"))
    shown = validated_share("anneal.toml", capsys)
    train("anneal.toml")
    shutil.rmtree("origin")
    assert trained_shares("anneal") == [pytest.approx(shown, abs=1e-3)] and shown < 0.3
    assert validated_share("anneal.toml", capsys) == shown
    origin = trainer_config(load_config("anneal.toml")).dataloader.origin
    assert (origin.merged, origin.read["math"]) == (16 * STEP, pytest.approx(40 * SEQ_LEN, abs=2 * SEQ_LEN))


def test_validate_counts_pending_weights_from_the_runs_present_tokens(capsys):
    trainer_config(load_config("main.toml"))  # it verifies this copy of the corpora
    assert validated_share("main.toml", capsys) == pytest.approx(0.5 * 5 / 16, abs=1e-3)
    Path("main.toml").write_text(RUN.replace(f"tokens = {16 * STEP}", f"tokens = {20 * STEP}") + STAGE)
    ask(Path("outputs/main/island-0"), "1", {WEIGHTS: [9, 1]})
    assert validated_share("main.toml", capsys) == pytest.approx((0.5 * 5 + 0.1 * 4) / 20, abs=1e-3)
