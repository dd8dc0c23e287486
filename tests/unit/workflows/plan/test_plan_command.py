"""`torchtitan-diloco plan`, from the command line to its figures."""

import json
from pathlib import Path

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.cli.plan import main
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.plan.links import parse_link

REPO = Path(__file__).parents[4]
SMALL = str(REPO / "benchmarks/debugmodel.toml")
LARGE = REPO / "train_configs/14b_three_islands.toml"


@pytest.fixture
def plan(capsys):
    def run(options, *more, file=SMALL):
        assert main([str(file), "--json", *options.split(), *more]) == 0
        return json.loads(capsys.readouterr().out)

    return run


@pytest.mark.parametrize(
    "text", ["2Gbit,25ms", "2 Gbit/s, 25 ms", "2000mbps,0.025s", "250MB/s,25000us", "2GBit,25MS"]
)
def test_link_notations(text):
    link = parse_link(text)
    assert (link.rate, link.delay_s) == pytest.approx((250e6, 0.025))


@pytest.mark.parametrize(
    "options",
    [
        "--wan 2",
        "--wan 0Gbit",
        "--wan 2,5Gbit",
        "--wan 2Gbit,25",
        "--wan 1Gbit --wan 1Gbit",
        "--step-s nan",
        "--step-s 1 --calibrate .",
        "--mfu 40",
        "--save-rate 500",
        "--hub-wan 1Gbit",
        "--calibrate /nowhere",
    ],
)
def test_a_wrong_option_is_named(options):
    with pytest.raises(UserError, match=f"^{options.split()[0]}"):
        main([SMALL, "--wan", "1Gbit", *options.split()])


@pytest.mark.parametrize(
    "options",
    [
        "--chips 0",
        "--islands 0",
        "--days 9999",
        "--mtbi-days 0",
        "--rescale-s inf",
        "--slice-chips 17 --chips 64 --islands 4",
    ],
)
def test_a_wrong_goodput_option_is_named(options):
    with pytest.raises(UserError, match=f"^{options.split()[0]}"):
        main(["goodput", *options.split()])


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    "options, bottleneck",
    [
        ("--wan 10Gbit", "compute"),
        ("--wan 20Mbit,25ms", "link bandwidth"),
        ("--wan 10Gbit,100ms --transport.streams 1 --semi_sync.codec.wire fp32", "transport.streams"),
        ("--wan 10Gbit --step-s 2 --semi_sync.keep_pace false", "slowest island"),
        ("--wan 10Gbit --transport.max_rate 20", "transport.max_rate"),
        ("--wan 10Gbit --transport.kind hub --hub-wan 50Mbit", "hub bandwidth"),
        ("--wan 20Mbit --semi_sync.method gossip", "link bandwidth"),
        ("--wan 20Mbit --semi_sync.method sync", "link bandwidth"),
        ("--wan 1Mbit --semi_sync.method none", "compute"),
        ("--wan 1Mbit --semi_sync.method decoupled --transport.kind hub", "link bandwidth"),
    ],
)
def test_the_recommendation_removes_the_bottleneck(plan, options, bottleneck):
    before = plan(f"--step-s 1 {options}")
    flags = before["recommendation"]["flags"]
    assert before["bottleneck"] == bottleneck and bool(flags) == (bottleneck != "compute")
    after = plan(f"--step-s 1 {options}", *flags)
    assert (
        after["bottleneck"] == "compute"
        and after["utilization"] == before["recommendation"]["utilization"] >= 0.95
    )


def test_an_island_that_the_hub_mirrors_is_planned_with_a_spool(plan, tmp_path):
    file = tmp_path / "run.toml"
    mirror = '\n[[hub.mirrors]]\nisland = 1\nremote = "rclone:store:spools/run"\n'
    file.write_text(Path(SMALL).read_text().replace('kind = "gloo"', 'kind = "hub"') + mirror)
    found = plan("--wan 2Gbit --step-s 1 --semi_sync.method decoupled --semi_sync.fragments 5", file=file)
    direct, mirrored = (island["host_memory"]["staging"] for island in found["islands"])
    assert mirrored == pytest.approx(5 * direct)
    assert any("the mirror's period" in warning for warning in found["warnings"])


def test_totals(plan):
    found = plan("--wan 1MB/s --step-s 2.5 --slurm.nodes 3 --semi_sync.codec.wire fp32")
    assert found["bytes_sent"] == 4 * 6_163_712 and found["total_bytes"] == pytest.approx(
        80 * found["bytes_sent"]
    )
    assert found["utilization"] == pytest.approx(0.5, rel=0.05)
    assert found["node_hours"] == pytest.approx(6 * 1000 / 3600, rel=0.05)
    assert found["islands"][0]["rejoin_s"] == pytest.approx(50, rel=0.05)
    assert found["islands"][0]["tokens"] == pytest.approx(200 * 24 * 4 * 128)


@pytest.mark.parametrize("method", ["diloco", "decoupled", "none"])
@pytest.mark.parametrize(("mode", "period_s"), [("disabled", 60), ("async", 40)])
def test_saving_takes_time_and_a_longer_interval_is_recommended(plan, method, mode, period_s):
    options = (
        f"--wan 100Gbit --merge-threads 8 --step-s 1 --transport.kind hub --semi_sync.method {method} "
        f"--checkpoint.enable true --checkpoint.async_mode {mode} --checkpoint.interval 20"
    )
    island = plan(options)["islands"][0]
    assert island["save_period_s"] == pytest.approx(20, rel=0.02)
    options += f" --save-rate {island['checkpoint_bytes'] / 40 / 1e3:.3f}kB/s"  # a save takes 40 s
    slow = plan(options)
    assert (slow["utilization"], slow["bottleneck"]) == (
        pytest.approx(20 / period_s, rel=0.02),
        "checkpoints",
    )
    assert slow["wall_s"] == pytest.approx(200 / 20 * period_s, rel=0.02)
    flags = slow["recommendation"]["flags"]
    assert flags[::2] == ["--checkpoint.async_mode"] * (mode == "disabled") + ["--checkpoint.interval"]
    assert plan(options, *flags)["utilization"] > 0.97


def test_overlap_cannot_exceed_the_links_capacity(plan):
    found = plan("--wan 1MB/s --step-s 1 --semi_sync.fragments 5 --semi_sync.overlap 9")
    assert found["interval_s"] > found["bytes_sent"] / 1e6


def test_calibration_excludes_stalls_compilation_and_a_torn_line(plan, tmp_path):
    events = []
    for step, seconds in ((10, 90.0), (20, 2.5)):
        events += [
            {"event": "round", "step": step, "round": 0, "exchange_s": 5.0, "stall_s": 5.0},
            {"event": "inner", "step": step, "seconds": seconds, "tokens": 512, "t": 1.0},
        ]
    (tmp_path / "island-1").mkdir()
    (tmp_path / "island-1/events.jsonl").write_text("".join(f"{json.dumps(e)}\n" for e in events) + '{"eve')
    for folder in (tmp_path, tmp_path / "island-1"):
        assert [island["step_s"] for island in plan(f"--wan 1Gbit --calibrate {folder}")["islands"]] == [2, 2]


def test_shortages_are_printed(capsys):
    main([SMALL, "--wan=2Gbit", "--site=leonardo", "--model.flavor=70B"])
    output = capsys.readouterr().out
    assert "more than the 490 GB of a node" in output and "exceeds the quota of $WORK (1 TB)" in output


def test_calibration_needs_the_same_model_and_batch(plan, tmp_path):
    EventLog().start().train(3, tokens=512).write(tmp_path)
    options = f"--wan 1Gbit,1ms --calibrate {tmp_path}"
    with pytest.raises(UserError, match="512 tokens per step, not 1,835,008"):
        plan(options, file=LARGE)
    assert "no usable config.toml" in plan(options)["warnings"][0]
    (tmp_path / "config.toml").write_text(Path(SMALL).read_text())
    (warning,) = plan(options, "--slurm.ranks=1")["warnings"]
    assert "phases are estimates" in warning
    for flag, message in (("--model.n_layers=1", "parameters"), ("--training.seq_len=64", "seq_len")):
        with pytest.raises(UserError, match=f"^--calibrate.*{message}"):
            plan(options, flag)


def test_gateways_are_checked_against_the_sites_ranks(plan):
    with pytest.raises(UserError, match=r"island.gateways.*\(64\)"):
        plan("--wan 2Gbit,25ms --island.gateways 100", file=LARGE)


def test_a_missing_delay_and_a_missed_target_are_stated(plan, tmp_path):
    own_interval = (
        LARGE.read_text()
        .replace("sync_every = 120", "sync_every = 40")
        .replace('site = "jupiter"', 'site = "jupiter"\nsemi_sync.sync_every = 126')
    )
    (file := tmp_path / "run.toml").write_text(own_interval.replace("keep_pace = true", 'apply = "rebase"'))
    found = plan("--wan 100Mbit", file=file)
    missed, proposal = found["recommendation"]["notes"]
    assert "0 ms is assumed" in found["warnings"][-1] and "95%" in missed and "[[islands]]" in proposal


@pytest.mark.ci
@pytest.mark.parametrize("recipe", ["llama3_8b", "14b_three_islands", "14b_decoupled"])
def test_the_large_recipes_fit_their_gpus_but_not_with_eight_times_the_batch(plan, recipe):
    file = REPO / f"train_configs/{recipe}.toml"
    assert all(island["fits_gpu"] for island in plan("--wan 2Gbit,25ms", file=file)["islands"])
    larger = plan("--wan 2Gbit,25ms --training.local_batch_size 8 --training.global_batch_size -1", file=file)
    assert {island["fits_gpu"] for island in larger["islands"]} == {False}
    assert any("does not fit the GPUs" in warning for warning in larger["warnings"])
    assert "fit the GPUs" in larger["recommendation"]["notes"][0]


@pytest.mark.ci
def test_the_command_in_the_decoupled_recipe_recommends_no_change(plan):
    file = REPO / "train_configs/14b_decoupled.toml"
    options = file.read_text().partition("plan FILE ")[2].partition("`")[0]
    found = plan(options, file=file)
    assert found["bottleneck"] == "compute" and found["recommendation"]["flags"] == []
    assert found["recommendation"]["notes"] == []
    # A step of the slowest site that outlasts the hub's grace window calls for a longer interval.
    slower = plan(f"{options} --step-s 22 --step-s 7 --step-s 80", file=file)
    assert slower["recommendation"]["settings"]["semi_sync.sync_every"] == 30


@pytest.mark.parametrize("max_stretch, warns", [(1, True), (4, False)])
def test_a_link_that_barely_carries_the_syncs_gets_a_warning_about_rejoins(plan, max_stretch, warns):
    options = f"--wan 2Gbit,25ms --hub-wan 1.5Gbit --merge-threads 4 --hub.max_stretch {max_stretch}"
    found = plan(options, file=REPO / "train_configs/14b_decoupled.toml")
    assert found["bottleneck"] == "compute"
    assert any("to rejoin" in warning for warning in found["warnings"]) == warns


def test_a_model_of_unknown_shape_is_not_said_to_fit(plan):
    result = plan("--wan 2Gbit,25ms --model.name deepseek_v3")
    assert result["islands"][0]["fits_gpu"] is None
    assert any("only the sharded state" in warning for warning in result["warnings"])


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["tensor", "pipeline", "context"])
def test_a_layout_that_the_tracker_has_not_confirmed_is_not_said_to_fit(plan, kind):
    degrees = f"--parallelism.{kind}_parallel_degree 2 --training.local_batch_size 2 --training.seq_len 1024"
    result = plan(
        f"--wan 2Gbit,25ms {degrees} --validation.enable false", file=REPO / "train_configs/llama3_8b.toml"
    )
    assert {island["fits_gpu"] for island in result["islands"]} == {None}
    assert f"GPU memory may be underestimated with {kind} parallelism" in result["warnings"]


def test_the_corpus_and_a_rollback_count_against_the_quota_of_their_folders(plan):
    def quotas(*more):
        found = plan("--wan 2Gbit,25ms", *more, file=LARGE)
        assert sum(found["storage"][0]["corpora"].values()) == 4 * 3e11
        return [warning for warning in found["warnings"] if "quota" in warning]

    (rollback,) = quotas()
    assert rollback.startswith("after a rollback, island 0 exceeds the quota of $FAST")
    corpus, _ = quotas('--data.sources=[{"path": "corpus"}]', "--stages=[]")
    assert "stores 1.2 TB of corpora, which exceeds the quota of $WORK" in corpus
