"""The ways in docs/guides/data.md to add files, to repair or drop one, and to retire a source, with the real trainer."""

import json
import shutil
from pathlib import Path

import pytest

from harness.events import events
from tests.helpers import held_out_run, islands, tiny
from tests.helpers.event_schema import problems
from tests.helpers.held_out_run import evaluate, validations, write_run
from tests.helpers.token_files import documents_of, write_folder, write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.history.amendments import WEIGHTS
from torchtitan_diloco.store.amendment_requests import ask

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]

DILOCO = 'method = "diloco", sync_every = 2'
BRANCH = (
    "--checkpoint.initial_load_path=run/island-0/checkpoint/step-8",
    "--checkpoint.initial_load_model_only=false",
)


def flags(steps: int, *more: str, **weights: float) -> list[str]:
    tables = [{"path": path, "weight": weight} for path, weight in ({"web": 1, "news": 1} | weights).items()]
    return [f"--training.steps={steps}", "--model.dim=32", f"--data.sources={json.dumps(tables)}", *more]


def train(run: Path, steps: int, *more: str, **weights: float) -> None:
    with tiny.single_rank(), islands.signals_kept():
        held_out_run.train(run=str(run), overrides=flags(steps, *more, **weights))


def consumed(run: Path) -> dict[str, int]:
    report = audit_run([run])
    assert report.ok
    return {row.path: row.consumed for row in report.epochs}


def score(run: Path) -> float:
    """Return the held-out loss of the last checkpoint, from nothing but its own record."""
    step = max(validations(run))
    name = f"island-0/checkpoint/step-{step}"
    shutil.copytree(run / name, run.with_name("copy") / name)
    return evaluate(run.with_name("copy"))["loss"]


@pytest.fixture
def run(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    write_folder(Path("web"))
    write_tokens(Path("news/0"), documents_of(5, 100))
    return write_run(tmp_path / "run", semi_sync=DILOCO)


def test_a_branch_without_a_file_says_what_repeats_and_keeps_the_amended_mixture(run, capsys):
    (run / "island-0").mkdir()
    ask(run / "island-0", "1", {WEIGHTS: [7, 1]})
    train(run, 8)
    for file in Path("web").glob("part-1.*"):
        file.unlink()
    assert dispatch(["data", "verify", "web", "--update"]) == 0
    branch = write_run(run.with_name("branch"), semi_sync=DILOCO)
    assert dispatch(["validate", str(branch / "config.toml"), *flags(12, *BRANCH)]) == 0
    assert "web continues after 0.1" in " ".join(capsys.readouterr().out.split())
    train(branch, 12, *BRANCH)
    (warning,) = events(branch / "island-0", "branch")[0]["warnings"]
    assert "its files" in warning and "has been trained on" in warning
    train(branch, 16, *BRANCH)
    mixtures = events(branch / "island-0", "mixture")
    assert [event["weights"] for event in mixtures] == [{"web": 7, "news": 1}] * 2 and not problems(mixtures)
    assert consumed(branch)["news"] - consumed(run)["news"] in (1, 2, 3)  # of 16


def test_new_files_as_another_source_repeat_nothing(run):
    train(run, 8)
    write_tokens(Path("more/0"), documents_of(6, 100))
    branch = write_run(run.with_name("branch"), semi_sync=DILOCO)
    train(branch, 16, *BRANCH, more=2)
    assert events(branch / "island-0", "branch")[0]["warnings"] == []
    assert consumed(branch)["more"] in (7, 8, 9) and sum(consumed(branch).values()) == 32


def test_a_run_resumes_with_its_held_out_samples_once_a_file_is_restored(run):
    train(run, 4, "--data.held_out_from=end")
    file = Path("web/part-1.bin")
    whole = file.read_bytes()
    file.write_bytes(bytes(len(whole)))
    with pytest.raises(UserError, match=r"other contents in part-1\.bin"):
        train(run, 8)
    file.write_bytes(whole)
    train(run, 8)
    assert len({event["checksum"] for event in events(run / "island-0", "validation")}) == 1
    assert sum(consumed(run).values()) == 16
    assert score(run) == pytest.approx(validations(run)[8], rel=1e-3)


@pytest.mark.parametrize("assignment", ["shards", "elastic"])
def test_a_retired_source_needs_no_files(run, assignment):
    option = f"--data.assignment={assignment}"
    train(run, 4, option)
    before = consumed(run)
    Path("web/part-1.bin").unlink()
    assert dispatch(["validate", str(run / "config.toml"), *flags(8, option, web=0)]) == 0
    train(run, 8, option, web=0)
    shutil.rmtree("web")
    train(run, 12, option, web=0)
    assert consumed(run) == {"web": before["web"], "news": before["news"] + 16}
    assert score(run) == pytest.approx(validations(run)[12], rel=1e-3)


def test_validation_and_eval_keep_the_files_weights_through_an_amendment(run):
    (run / "island-0").mkdir()
    ask(run / "island-0", "1", {WEIGHTS: [7, 1]})
    train(run, 8, news=3)
    first, *_, last = events(run / "island-0", "validation")
    for event in (first, last):
        web, news = (event["sources"][name]["loss"] for name in ("web", "news"))
        assert event["loss"] == pytest.approx((web + 3 * news) / 4)
    assert score(run) == pytest.approx(last["loss"], rel=1e-5)
