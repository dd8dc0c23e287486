"""The study through the real trainer: its arms are valid, and its checks and verdicts follow the figures."""

import gzip
import json
import random
import shutil
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch

from benchmarks.study import __main__ as study
from benchmarks.study import corpus, report, tables, tuning
from benchmarks.study import runs as stored_runs
from benchmarks.study.arms import ALONE, VARIANTS
from benchmarks.study.lockstep import measure_timing
from harness.event_logs import BYTES, EventLog
from harness.settings import semi_sync_config
from harness.virtual_run import VirtualRun
from torchtitan_diloco.data.auditing.audit import EpochReport, Report
from torchtitan_diloco.errors import EXIT_RESUMABLE, UserError
from torchtitan_diloco.island.replica import Replica

SIZE = report.Size(parameters=1000, islands=4, steps=100, sync_every=2, tokens=40_000, seeds=2)
REQUIRED = {
    "dp_adamw",
    "dp_muon",
    "diloco",
    "muloco",
    "muloco_rda_int4",
    "iso_c",
    "iso_c_fast",
    "gossip",
    "sparseloco",
    "decoupled",
}


def test_every_arm_is_valid_and_plans_the_same_tokens_of_unrepeated_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("dictionary.gz").write_bytes(gzip.compress(b"word " * 100))
    corpus.write_inputs(Path("dictionary.gz"))
    arguments = study.parse([])
    size = study.size_of(arguments)
    assert size.is_full
    arms = study.select_arms(arguments, size)
    assert arms.keys() >= {ALONE, *REQUIRED, *VARIANTS}
    for trial in study.plan(arms, replace(size, seeds=1)).trials:
        config, training = trial.request.config, trial.request.config.training
        tokens = config.semi_sync.num_islands * training.steps * training.local_batch_size * training.seq_len
        assert tokens * (size.islands if trial.point.arm.name == ALONE else 1) == size.tokens
        budget = pytest.approx(tokens, rel=report.TOKEN_TOLERANCE / 2)
        assert training.tokens == (budget if config.semi_sync.method == "decoupled" else None)
        assert (
            config.semi_sync.sync_every * (2 if "_rda_int4" in trial.point.arm.name else 1) == size.sync_every
        )
        assert config.debug.emulate_bfloat16 == (config.optimizer.name == "Muon")
    assert arms["decoupled_like_diloco"].items() > arms["diloco"].items()
    assert arms["decoupled_like_diloco"]["semi_sync.method"] == "decoupled"
    streaming = ("transport.kind", "semi_sync.method", "semi_sync.fragments", "semi_sync.overlap")
    assert all(arms["decoupled_iso_c_int4"][key] == arms["recipe_14b"][key] for key in streaming)
    assert 1.5 * size.tokens < corpus.DOCUMENTS * corpus.DOCUMENT_CHARACTERS


def test_documents_are_disjoint_and_not_in_the_dictionarys_order():
    text = bytes(random.Random(1).choices(range(33, 127), k=20 * corpus.DOCUMENT_CHARACTERS))
    found = corpus.documents(text)
    assert b"".join(sorted(found, key=text.index)) == text != b"".join(found)


@pytest.mark.parametrize("arguments", [["--arms", "dilocco"], ["--steps", "50"], ["--tuned", "absent.json"]])
def test_bad_options_are_named(arguments):
    with pytest.raises(UserError, match=arguments[0]):
        study.run(arguments, None)


DESIGN = {"file_digest": tuning.file_digest(tuning.BASE), "steps": 1600}
SEARCH = {"design": DESIGN, "trials": 12, "arms": {"diloco": {}}}


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"trials": 0}, "only the search's starting points"),
        ({"trials": 11}, "11 trials per arm"),
        ({"design": DESIGN | {"steps": 80}}, "runs of 80 steps"),
        ({"design": DESIGN | {"file_digest": "other"}}, "not tuned on the current base.toml"),
    ],
)
def test_the_full_study_refuses_settings_that_are_not_tuned(tmp_path, change, problem):
    assert not tuning.search_problem(SEARCH)
    (tmp_path / "start.json").write_text(json.dumps(SEARCH | change))
    with pytest.raises(UserError, match=problem):
        study.run(["--tuned", str(tmp_path / "start.json")], None)


def runs(arm, loss, **changes):
    row = {"arm": arm, "state": "done", "audit": [], "tokens_merged": SIZE.tokens, "bytes": 0}
    return [row | {"seed": seed, "held_out_loss": loss + seed / 500 - 0.003} | changes for seed in (1, 2)]


def test_the_table_and_the_targets_follow_the_runs():
    rows = [
        *runs(ALONE, 2.5, tokens_merged=SIZE.tokens // 4),
        *runs("dp_adamw", 2.0),
        *runs("dp_muon", 1.9),
        *runs("diloco", 2.1, bytes=240_000),
        *runs("diloco_fp4", 2.1, bytes=20_000),
        *runs("sparseloco", 2.2, bytes=4_000),
        *runs("iso_c", 1.9, bytes=240_000),
        *runs("iso_c_fast", 2.0, bytes=240_000),
        *runs("iso_c_int4", 1.98, bytes=20_000),
    ]
    results = report.collect(rows, SIZE)
    table = report.table(results, SIZE)
    assert "| dp_adamw | 2.0000 (1.9990 to 2.0010) | +0.00% | +5.26% | 40,000 | 2.4 MB | 1x |" in table
    assert "| iso_c_int4 | 1.9800 (1.9790 to 1.9810) | -1.00% | +4.21% | 40,000 | 20 kB | 120x |" in table
    assert "| one_island (1/4 of the tokens) | 2.5000" in table
    assert list(report.targets(results, SIZE)) == [
        "best arm with at least 100 times fewer bytes: iso_c_int4",
        "met: iso_c_int4 against dp_adamw: -1.00% (at most +0.0%)",
        "MISSED: iso_c_int4 against dp_muon: +4.21% (at most +2.0%)",
        "MISSED: sparseloco against diloco: +4.76% (at most +1.0%)",
        "met: sparseloco sends 20.0% of diloco_fp4's bytes (at most 25%)",
        "MISSED: iso_c_fast keeps 50% of iso_c's gain (at least 80%)",
    ]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"tokens_merged": 37_000}, "merged 37,000 tokens instead of 40,000"),
        ({"tokens_merged": 41_000}, "merged 41,000 tokens"),
        ({"audit": ["5 samples were repeated"]}, "5 samples were repeated"),
        ({"state": "diverged", "held_out_loss": None}, "the run is diverged"),
    ],
)
def test_an_unfair_arm_stays_in_the_table_but_is_not_compared(change, problem):
    results = report.collect([*runs("diloco", 2.0), *runs("decoupled", 2.0, **change)], SIZE)
    assert problem in results["decoupled"].problems[0]
    assert "| decoupled (failed a check) |" in report.table(results, SIZE)
    assert not any("decoupled" in line for line in report.targets(results, SIZE))


def test_the_docs_hold_the_tables_of_the_committed_results():
    methods, variants = tables.tables()
    repository = tables.COMMITTED.parents[2]
    assert methods in (repository / "docs" / "measurements.md").read_text()
    assert variants in (repository / "benchmarks" / "study" / "README.md").read_text()


def test_the_manuals_tables_have_every_arm_and_refuse_an_unfair_one(tmp_path):
    shown = [*tables.METHODS, *(variant for _, variant, _ in tables.CHANGES)]
    # The recipe is shown as the variant that names its codec.
    assert {*shown, "recipe_14b"} == study.select_arms(study.parse([]), SIZE).keys()

    losses = {"dp_muon": 1.9, "diloco": 2.001, "diloco_fp4": 2.201}
    rows = [run for name in shown[1:] for run in runs(name, losses.get(name, 2.0), bytes=20_000)]
    rows += runs(ALONE, 2.5, tokens_merged=SIZE.tokens // 4)
    outer = {"optimizer.lr": 0.00799, "semi_sync.outer.lr": 0.9, "semi_sync.outer.momentum": 0.75}

    def printed():
        arms = {name: asdict(one) | {"settings": outer} for name, one in report.collect(rows, SIZE).items()}
        (tmp_path / "study.json").write_text(json.dumps({"size": asdict(SIZE), "arms": arms}))
        return tables.tables(tmp_path / "study.json")

    methods, changes = printed()
    assert "| DiLoCo | 2.001 (2.000–2.002) | +0.0% | **+5.3%** | 120x | 0.008 | 0.90 / 0.75 |" in methods
    assert "| DiLoCo | fp4 | 2.201 (2.200–2.202) | **+10.0%** |" in changes
    rows[-1]["tokens_merged"] = 5
    with pytest.raises(UserError, match="failed a check: one_island;"):
        printed()


@pytest.fixture
def trained(tmp_path, monkeypatch):
    """Replace training by event logs of one island and two rounds. The third call is interrupted."""
    labels = []

    def execute(planned, edges):
        (trial,) = planned.trials
        labels.append(trial.label)
        if len(labels) == 3:
            return EXIT_RESUMABLE
        EventLog(islands=1).start().train(20).event("validation", loss=2.0).write(trial.folder)
        (trial.folder / "outcome.json").write_text('{"state": "done"}')
        return 0

    epochs = [EpochReport("s", "p", epoch, samples=9, consumed=5) for epoch in range(2)]
    monkeypatch.setattr(stored_runs, "audit_run", lambda folders: Report(epochs=epochs))
    monkeypatch.setattr(study.sweep, "execute", execute)
    arms = {"diloco": {}, "through_hub": {"transport.kind": "hub"}}
    for name in ("first", "second"):
        (tmp_path / name / corpus.TEXT).parent.mkdir(parents=True)
        (tmp_path / name / corpus.TEXT).write_text("text")
        (tmp_path / name / "tuned.json").write_text(json.dumps({"arms": arms}))
    monkeypatch.chdir(tmp_path / "first")
    return labels


def test_the_results_file_alone_continues_the_study_elsewhere(trained, tmp_path, monkeypatch):
    results = tmp_path / "results.json"
    flags = ["--tuned", "tuned.json", "--results", str(results), "--seeds", "2", "--steps", "80"]
    both = [*flags, "--arms", "diloco", "through_hub"]
    assert study.run(both, None) == EXIT_RESUMABLE
    monkeypatch.chdir(tmp_path / "second")
    shutil.rmtree(tmp_path / "first")
    study.run([*flags, "--arms", "diloco"], None)
    study.run(both, None)
    assert trained[2:] == ["diloco, seed 2", "diloco, seed 2", "through_hub, seed 2"]
    arms = json.loads(results.read_text())["arms"]
    assert arms["diloco"]["losses"] == [2, 2] and "5 samples were repeated" in arms["diloco"]["problems"][-1]
    assert arms["diloco"]["sent"] == [2 * BYTES] * 2 and arms["through_hub"]["sent"] == [4 * BYTES] * 2

    Path("tuned.json").write_text('{"arms": {"diloco": {"optimizer.lr": 0.1}}}')
    study.run([*flags, "--arms", "diloco"], None)
    assert trained[5:] == ["diloco, seed 1", "diloco, seed 2"]
    corpus.TEXT.write_text("another text")
    with pytest.raises(UserError, match="measured on another"):
        study.run([*flags, "--arms", "diloco"], None)


@pytest.mark.parametrize("text", ["", "[]", '{"arms": {}}'])
def test_a_foreign_results_file_is_not_overwritten(text, tmp_path):
    (tmp_path / "r.json").write_text(text)
    with pytest.raises(UserError, match="holds no runs of the study"):
        stored_runs.StoredRuns(tmp_path / "r.json", {}, tuning.BASE)


@pytest.mark.parametrize("late", [False, True])
def test_a_decoupled_run_far_from_lockstep_gets_a_warning(late, tmp_path):
    config = semi_sync_config({"method": "decoupled", "num_islands": 2, "sync_every": 4, "overlap": 2})
    models = [torch.nn.Linear(2, 2, bias=False) for _ in range(2)]
    for model in models:
        torch.nn.init.ones_(model.weight)

    def step(island, number):
        models[island].weight.detach().add_(0.01)
        return 1

    def upload_s(header):
        return 6.0 if late and header.island else 1.2

    replicas = [Replica([model], []) for model in models]
    VirtualRun(config, 40, replicas, step, lambda island: 1.0, upload_s, folder=tmp_path).run()
    timing = measure_timing(tmp_path, config)
    (note,) = report.timing_notes(
        [{"arm": "decoupled", "seed": 1, "timing": timing}], replace(SIZE, sync_every=4)
    )
    if late:
        assert note.startswith("WARNING") and "participation, staleness, delay" in note
    else:
        assert note.startswith("decoupled, seed 1: participation 100%, staleness 0.00, delay 1.8 steps")


def test_the_whole_dictionary_is_written_unless_there_is_a_limit(tmp_path):
    (tmp_path / "d.gz").write_bytes(gzip.compress(b"x" * (corpus.DOCUMENTS + 1) * corpus.DOCUMENT_CHARACTERS))
    for limit, count in ((None, corpus.DOCUMENTS + 1), (3, 3)):
        corpus.write_text(tmp_path / f"{limit}.txt", tmp_path / "d.gz", limit)
        assert len((tmp_path / f"{limit}.txt").read_bytes().split(b"\n\n")) == count
