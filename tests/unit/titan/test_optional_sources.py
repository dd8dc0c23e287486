"""Sources of weight 0 whose files come later, with the real trainer."""

import json
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from harness.events import events
from tests.helpers import forked_ranks, held_out_run, islands, tiny
from tests.helpers.divided_corpora import command, prepare_share, write_token_files
from tests.helpers.held_out_run import evaluate, validations
from tests.helpers.token_files import documents_of, write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.site import due_sources
from torchtitan_diloco.data.stamp import TRUST
from torchtitan_diloco.errors import Absent
from torchtitan_diloco.island.lifecycle.walltime import Walltime
from torchtitan_diloco.outer.history.amendments import WEIGHTS
from torchtitan_diloco.store.amendment_requests import ask
from torchtitan_diloco.store.events import MISSING_SOURCE

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

STEP = 32
"""Tokens, in two samples."""
SETTINGS = """
job = { dump_folder = ".", name = "run" }
model = { name = "llama3", n_layers = 1, dim = 32, hf_assets_path = "bundled:bpe2048" }
training = { local_batch_size = 2, seq_len = 16, steps = 100 }
lr_scheduler.warmup_steps = 1
activation_checkpoint.mode = "none"
metrics.log_freq = 1
checkpoint = { enable = true, interval = 4, keep_latest_k = 0 }
validation = { enable = true, freq = 2, sequences = 4 }
semi_sync = { method = "diloco", sync_every = 2 }
[data]
held_out = 0.005
assignment = "elastic"
[[data.sources]]
path = "web"
"""
MATH = '[[data.sources]]\npath = "math"\nweight = 0\n'
RUN = Path("run")
FILE = RUN / "config.toml"
ISLAND = RUN / "island-0"


def write(steps: int, more: str = "") -> None:
    FILE.write_text(SETTINGS.replace("steps = 100", f"steps = 100, tokens = {steps * STEP}") + more)


def with_stage(step: int, table: str = MATH) -> str:
    """The stage applies one sync interval after ``step``."""
    return f"{table}[[stages]]\nat_tokens = {step * STEP}\nweights = {{ web = 0, math = 1 }}\n"


def bring_math(seed: int = 5) -> None:
    shutil.rmtree("math", ignore_errors=True)
    write_tokens(Path("math/0"), documents_of(seed, 200))
    command("verify", "math")


def train() -> tuple[str, int]:
    """Run a job, and return why and at which step it has ended."""
    with tiny.single_rank(), islands.signals_kept():
        held_out_run.train(run=str(RUN), overrides=[])
    state = json.loads((ISLAND / "state.json").read_text())
    return state.get("phase") or state["state"], state["step"]


def consumed() -> dict[str, int]:
    report = audit_run([RUN])
    assert report.ok
    return {row.path: row.consumed for row in report.epochs if row.consumed}


def alerts() -> list[str]:
    return [event["message"] for event in events(ISLAND, "alert") if event["kind"] == MISSING_SOURCE]


def said(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    capsys.readouterr()
    assert dispatch([words[0], str(FILE), *words[1:]]) == 0
    return " ".join("".join(capsys.readouterr()).split())


@pytest.fixture(autouse=True)
def site(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    RUN.mkdir()
    write_tokens(Path("web/0"), documents_of(0, 2000))


def test_a_job_stops_for_a_source_whose_files_are_late_or_purged_and_the_next_reads_it(capsys):
    write(12, with_stage(4))
    assert "math does not exist" in said(capsys, "validate")
    assert train() == (MISSING_SOURCE, 6) == train()
    assert "at 128 tokens" in alerts()[0] and "lacks" in said(capsys, "status")
    assert evaluate(RUN)["loss"] < validations(RUN)[2]
    bring_math()
    assert "math does not exist" not in said(capsys, "validate")
    assert train() == ("done", 12) and consumed() == {"web": 12, "math": 12}
    assert evaluate(RUN)["loss"] == pytest.approx(validations(RUN)[12], rel=1e-3)
    shutil.rmtree("math")
    write(16, with_stage(4))
    assert train() == (MISSING_SOURCE, 12)
    bring_math()
    assert train() == ("done", 16) and consumed() == {"web": 12, "math": 20}


@pytest.mark.parametrize("is_small", [True, False])
def test_without_data_prepare_a_job_prepares_a_large_source_only_once_it_is_due(monkeypatch, is_small):
    if not is_small:
        monkeypatch.setattr(due_sources, "SMALL_BYTES", 1000)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setattr(TRUST, "compared", None)  # a job sets it for the rest of its process
    Path("math.txt").write_text("One and one are two.\n\n" * 2000)
    write(12, with_stage(4, f'{MATH}prepare_from = "math.txt"\n'))
    if not is_small:
        assert train() == (MISSING_SOURCE, 6) and not Path("math").exists()
    assert train() == ("done", 12) and consumed() == {"web": 12, "math": 12}


def test_an_appended_source_must_be_the_copy_that_amend_has_seen(capsys):
    write(14)
    with mock.patch.object(
        Walltime, "due", side_effect=lambda *_: "walltime" * (len(events(ISLAND, "inner")) >= 4)
    ):
        train()
    bring_math()
    write(14, with_stage(8))
    assert "sequences" in said(capsys, "amend", "--stages", "--no-wait")
    bring_math(seed=6)
    assert "other tokens" in said(capsys, "validate")
    assert train() == (MISSING_SOURCE, 10) and "other tokens" in alerts()[0]
    bring_math()
    assert train() == ("done", 14) and consumed() == {"web": 20, "math": 8}
    first, *_, last = events(ISLAND, "validation")
    assert first["tokens"] == last["sources"]["web"]["tokens"], "the first source keeps its held-out sample"


def test_the_user_can_go_on_without_a_source_that_never_arrives(capsys):
    write(10, with_stage(2).replace("web = 0", "web = 1"))
    assert train() == (MISSING_SOURCE, 4)
    said(capsys, "amend", "--weights=1,0", "--no-wait")
    assert train() == ("done", 10) and consumed() == {"web": 20}
    assert "lacks" not in said(capsys, "status")


def test_the_user_can_go_on_without_the_only_source_of_a_stage():
    bring_math()
    write(8, with_stage(2))
    train()
    shutil.rmtree("math")
    write(12, with_stage(2))
    ask(ISLAND, "1", {WEIGHTS: [1.0, 0.0]})
    assert train() == ("done", 12) and consumed() == {"web": 16, "math": 8}


def test_validate_warns_of_a_purged_source_that_a_stage_needs_with_fixed_shards(capsys):
    bring_math()
    write(4, with_stage(3))
    FILE.write_text(FILE.read_text().replace('"elastic"', '"shards"'))
    train()
    assert "math is missing" not in said(capsys, "validate")
    shutil.rmtree("math")
    assert "math is missing" in said(capsys, "validate")


def test_a_branch_stops_for_a_source_of_the_inherited_stage_that_its_site_has_never_had():
    bring_math()
    stage = with_stage(2).replace("web = 0", "web = 1")
    write(8, stage)
    train()
    shutil.move(ISLAND, "origin")
    write(12, stage.replace('"math"', '"here/math"'))
    start = 'initial_load_path = "origin/checkpoint/step-8", initial_load_model_only = false, keep_latest_k'
    FILE.write_text(FILE.read_text().replace("keep_latest_k", start))
    assert train() == (MISSING_SOURCE, 8)
    shutil.copytree("math", "here/math")
    assert train() == ("done", 12) and "here/math" in consumed()


def test_a_rollback_to_before_the_addition_needs_neither_the_table_nor_the_files(capsys):
    write(4)
    train()
    bring_math()
    write(12, with_stage(6))
    assert train() == ("done", 12) and consumed() == {"web": 16, "math": 8}
    assert dispatch(["rollback", str(RUN), "--step", "4"]) == 0
    shutil.rmtree("math")
    write(12)
    said(capsys, "validate")
    assert train() == ("done", 12) and consumed() == {"web": 24}


def test_a_divided_source_is_appended_with_the_share_of_the_site(capsys):
    write(4)
    train()
    write(12, with_stage(6, f'{MATH}share = "0-49"\n'))
    write_token_files(Path("tokens"), files=100, documents=40)
    command("divide", "--input", "tokens", "--output", "whole")
    Path("math").mkdir()
    shutil.copy("whole/divided_corpus.json", "math")
    assert "math cannot be read" in said(capsys, "validate")
    assert train() == (MISSING_SOURCE, 8)
    prepare_share(Path("tokens"), Path("math"), "0-49", 16)
    assert train() == ("done", 12) and consumed() == {"web": 16, "math": 8}


def train_in(*, folders: list[str]) -> str:
    """Train with each rank in one of the ``folders``, and return any error. A case of ``forked_ranks``."""
    os.chdir(folders[int(os.environ["RANK"])])
    try:
        held_out_run.train(run=f"{folders[0]}/run", overrides=[f"--job.dump_folder={folders[0]}"])
    except Absent as error:
        return str(error)
    return ""


def test_all_ranks_stop_together_and_none_trains_without_a_source_that_the_others_have(tmp_path):
    write(20, with_stage(8))
    shutil.copytree("web", "node/web")

    def job(*folders: Path) -> list[str]:
        case = {
            "size": 2,
            "call": "tests.unit.titan.test_optional_sources:train_in",
            "folders": list(map(str, folders)),
        }
        forked_ranks.run_cases(tmp_path, {"job": case})
        return forked_ranks.facts(tmp_path, "job")

    assert job(tmp_path, tmp_path) == ["", ""] and consumed() == {"web": 24}
    bring_math()
    assert all("different files" in error for error in job(tmp_path, tmp_path / "node"))


def test_validate_judges_the_ends_of_the_documents_that_only_a_stage_reads(capsys):
    write_tokens(Path("math/0"), documents_of(5, 200, end=None))
    write(12, MATH)
    assert "math do not end with" not in said(capsys, "validate")
    write(12, with_stage(4))
    assert "math do not end with" in said(capsys, "validate")
