"""The token budget in the configuration, `validate`, `plan`, `run`, `amend` and `status`."""

import json

import pytest

from torchtitan_diloco.cli import amend, plan, validate
from torchtitan_diloco.config.load import agreement, load_config
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.observe.summary.model import IslandReport, Merge, Run, Summary
from torchtitan_diloco.observe.views.status import headline, metrics_of, run_status
from torchtitan_diloco.workflows.run.folder import DataIdentity, Plan, RunFolder, decide, run_record

SMALL_FAST_ISLAND = """
[model]
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
[semi_sync]
method = "decoupled"
sync_every = 8
[transport]
kind = "hub"
[[islands]]
id = 0
training.local_batch_size = 8
debug.pace_step_seconds = 1.5
[[islands]]
id = 1
training.local_batch_size = 1
debug.pace_step_seconds = 0.3
[training]
seq_len = 64
steps = 120
"""
WARNING = "island 1 trains 38% of the tokens, but its short steps use up training.steps"


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "run.toml").write_text(SMALL_FAST_ISLAND)
    return path


@pytest.mark.parametrize("text", ["2.5e12", "2_500_000_000_000", "25E11"])
def test_the_budget_may_have_an_exponent(file, text):
    assert agreement(load_config(file).config)["training.tokens"] is None
    given = load_config(file, ["--training.tokens", text]).config
    file.write_text(f"{SMALL_FAST_ISLAND}tokens = {text}")
    for config in (given, load_config(file).config):
        assert repr(agreement(config)["training.tokens"]) == "2500000000000"


@pytest.mark.parametrize("text, tokens", [("250B", 250 * 10**9), ("2.5T", 25 * 10**11), ("4.1m", 4_100_000)])
def test_the_budget_may_have_a_suffix(file, text, tokens):
    assert load_config(file, ["--training.tokens", text]).config.training.tokens == tokens
    file.write_text(f'{SMALL_FAST_ISLAND}tokens = "{text}"')
    assert load_config(file).config.training.tokens == tokens
    file.write_text(f"{SMALL_FAST_ISLAND}tokens = {text}")
    with pytest.raises(UserError, match=f'write "{text}" in quotes'):
        load_config(file)


@pytest.mark.parametrize(
    "text", ['"1.0001K"', "0", "-1e3", "2.5", "1.25e1", "1e16", "1e99", "inf", "nan", "true", '"2X"']
)
def test_a_bad_budget_is_refused(file, text):
    with pytest.raises(UserError, match=r"training\.tokens: must "):
        load_config(file, [f"--training.tokens={text}"])
    file.write_text(f"{SMALL_FAST_ISLAND}tokens = {text}")
    with pytest.raises(UserError, match=r"training\.tokens: must "):
        load_config(file)


@pytest.mark.parametrize("method", ["gossip", "sync"])
def test_other_methods_refuse_it_by_name(file, method):
    with pytest.raises(
        UserError, match=rf'training\.tokens: is not supported with semi_sync\.method = "{method}"'
    ):
        load_config(file, ["--training.tokens", "1e6", "--semi_sync.method", method])


def test_steps_on_the_command_line_get_a_note_that_they_do_not_end_the_run(file):
    file.write_text(f"{SMALL_FAST_ISLAND}tokens = 1e6")
    noted = lambda *flags: any("--training.tokens none" in note for note in load_config(file, flags).notes)
    assert noted("--training.steps=5") and not noted()
    assert not noted("--training.steps=5", "--training.tokens=none")


def test_validate_warns_of_a_minor_island_only_without_a_budget(file, capsys):
    validate.main([str(file)])
    assert WARNING in capsys.readouterr().out
    validate.main([str(file), "--training.tokens", "1e6"])
    assert "short steps" not in capsys.readouterr().out


@pytest.mark.parametrize(
    "flags, wall_s",
    [
        ("", 1e6 / (512 / 1.5 + 64 / 0.3)),
        ("--semi_sync.method diloco --semi_sync.keep_pace false", 1e6 / (576 / 1.5)),
        (
            "--semi_sync.method diloco --semi_sync.overlap 2 --semi_sync.apply overwrite",
            1e6 / (576 / 1.5) * 8 / 6,
        ),
        ("--semi_sync.method none --transport.kind gloo", 1e6 / (64 / 0.3)),
    ],
)
def test_plan_lasts_until_the_budget_is_merged(file, capsys, flags, wall_s):
    file.write_text(SMALL_FAST_ISLAND.replace("[[islands]]", "[[islands]]\nranks = 1"))
    plan.main([str(file), "--wan", "100Gbit,0ms", "--json", "--training.tokens", "1e6", *flags.split()])
    found = json.loads(capsys.readouterr().out)
    assert found["wall_s"] == pytest.approx(wall_s, rel=0.03) and found["tokens"] == 10**6


@pytest.mark.parametrize("tokens, expected", [(1000, Plan.ASIDE), (1500, Plan.ASIDE), (1501, Plan.CONTINUE)])
def test_run_continues_a_finished_run_only_beyond_its_amended_budget(file, tmp_path, tokens, expected):
    folder = RunFolder(tmp_path / "run")
    record = run_record(name="n", config_text="", data=DataIdentity(), ranks=[1, 1], earlier=None, now=0.0)
    folder.write(f"{SMALL_FAST_ISLAND}tokens = 1000", record)
    for island in (folder.path / "island-0", folder.path / "island-1"):
        (island / "checkpoint/step-5").mkdir(parents=True)
        (island / "state.json").write_text('{"state": "done"}')
        (island / "events.jsonl").write_text('{"t": 1, "event": "budget", "tokens": 1500, "merged": 1600}\n')
    config = load_config(file, ["--training.tokens", str(tokens), "--training.steps", "200"]).config
    assert decide(folder, config, fresh=False).plan is expected


@pytest.mark.parametrize("fresh", [False, True])
def test_a_cooldown_does_not_move_its_origin_aside(file, tmp_path, fresh):
    folder = RunFolder(tmp_path / "run")
    record = run_record(name="n", config_text="", data=DataIdentity(), ranks=[1, 1], earlier=None, now=0.0)
    folder.write(f"{SMALL_FAST_ISLAND}tokens = 1000", record)
    for island in (folder.path / "island-0", folder.path / "island-1"):
        (island / "checkpoint/step-5").mkdir(parents=True)
        (island / "state.json").write_text('{"state": "done"}')
    flags = "--training.cooldown_tokens=1K --checkpoint.enable --checkpoint.initial_load_model_only=false"
    origin = f"--checkpoint.initial_load_path={folder.path}/island-0/checkpoint/step-5"
    with pytest.raises(UserError, match=r"give the branch another job\.name"):
        decide(folder, load_config(file, [*flags.split(), origin]).config, fresh=fresh)


def test_amend_changes_a_budget_but_does_not_add_one(file):
    with pytest.raises(UserError, match="cannot add or remove one"):
        amend.read(file, ["--training.tokens", "2e6"], None)
    file.write_text(f"{SMALL_FAST_ISLAND}tokens = 1e6")
    assert amend.read(file, ["--training.tokens", "2e6"], None)[1] == {"training.tokens": 2_000_000}


def run_of(*budgets, states=("training", "training")):
    summaries = [
        Summary(origin=0.0, method="decoupled", state=state, step_s=step_s, step_tokens=tokens, budget=budget)
        for state, budget, (step_s, tokens) in zip(states, budgets, [(1.5, 512), (0.3, 64)], strict=True)
    ]
    return Run("run", {i: IslandReport(summary) for i, summary in enumerate(summaries)})


def test_status_warns_of_a_minor_island_only_without_a_budget():
    status = run_status(run_of(None, None))
    assert status["warnings"][0].startswith(WARNING) and status["time_left_s"] is None
    assert run_status(run_of((1000, 0), (1000, 0)))["warnings"] == []


def test_one_site_s_time_left_counts_the_other_sites():
    run = run_of((100_000, 36_000), None)
    del run.islands[1]
    run.islands[0].summary.merges = [Merge(7, (0, 1), (0.25, 0.75))]
    assert run_status(run)["time_left_s"] == pytest.approx(64_000 / (4 * 512 / 1.5))


def test_a_killed_island_does_not_hide_the_end_of_the_budget():
    status = run_status(run_of((10**9, 400), (1000, 1010), states=("training", "done")))
    assert (status["budget_tokens"], status["budget_merged"], status["time_left_s"]) == (1000, 1010, 0)


def test_status_extrapolates_from_the_running_islands():
    run = run_of((100_000, 36_000), (50_000, 10_000), states=("training", "stopped"))
    assert run_status(run)["time_left_s"] == pytest.approx(64_000 / (512 / 1.5))
    assert headline(run_status(run)).endswith("36.0% of the budget of 100,000 tokens, about 3.1 min left")
    assert b'diloco_run_merged_tokens{run="run"} 36000.0' in metrics_of(run)
    run.islands[0].summary.state = "stopped"
    assert (run_status(run)["budget_share"], run_status(run)["time_left_s"]) == (0.36, None)
