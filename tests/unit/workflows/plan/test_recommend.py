"""`plan` counts the tokens that reach the model, and recommends settings that `validate` accepts."""

import json
import re
import textwrap
import tomllib

import pytest
import tomli_w

from torchtitan_diloco.cli import plan, validate

RUN = """
model = { name = "llama3", flavor = "1B", hf_assets_path = "bundled:bpe2048" }
training = { local_batch_size = 4, seq_len = 4096, steps = 20000 }
[semi_sync]
num_islands = 2
sync_every = 20
"""
STREAMING = "fragments = 4\noverlap = 9\n"
BLOCKING = "overlap = 0\n"
OVERWRITING = f'{STREAMING}apply = "overwrite"\n'
WAITING = "keep_pace = false\n"
FAST = "--wan 10Gbit,1ms --step-s 1"
UNEQUAL = f"{FAST} --step-s 3"
HUB = '[transport]\nkind = "hub"\n'


@pytest.fixture
def file(tmp_path):
    return tmp_path / "run.toml"


@pytest.fixture
def printed(file, capsys):
    def run(options, more=None):
        if more is not None:
            file.write_text(RUN + more)
        assert plan.main([str(file), *options.split()]) == 0
        return capsys.readouterr().out

    return run


@pytest.fixture
def planned(printed):
    return lambda options, more=None: json.loads(printed(f"{options} --json", more))


def merged_tables(old, new):
    return old | {
        key: merged_tables(old.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in new.items()
    }


def test_overwritten_steps_are_counted_and_rebasing_keeps_them(planned, printed):
    lossy = planned(FAST, OVERWRITING)
    kept = planned(FAST, STREAMING)
    assert (lossy["overwritten_share"], kept["overwritten_share"]) == (pytest.approx(9 / 20), 0)
    assert lossy["islands"][0]["overwritten_steps"] == pytest.approx(9)
    assert lossy["utilization"] == kept["utilization"] == pytest.approx(kept["merged_share"])
    assert kept["merged_tokens_per_s"] == pytest.approx(2 * 8 * 4 * 4096 * kept["utilization"])
    assert lossy["merged_tokens_per_s"] == pytest.approx(0.55 * kept["merged_tokens_per_s"])
    assert lossy["recommendation"]["settings"]["semi_sync.apply"] == "rebase"
    output = printed(FAST, OVERWRITING)
    assert "loses 9 steps per sync interval" in output and "45% of the sync interval" in output
    assert "loses no steps" in output.partition("Recommended:")[2]


def test_rebasing_needs_memory_for_the_fragments_in_flight(planned):
    (lossy, _), (kept, _) = (planned(FAST, more)["islands"] for more in (OVERWRITING, STREAMING))
    assert kept["host_memory"].keys() - lossy["host_memory"].keys() == {"sent fragments"}
    assert kept["host_memory"]["sent fragments"] == pytest.approx(2 / 4 * 4 * planned(FAST)["parameters"])


def test_only_a_streaming_island_has_two_fragments_on_its_gpus(planned):
    streaming, blocking = planned(FAST, ""), planned(FAST, BLOCKING)
    shard = streaming["parameters"] / 8
    assert streaming["islands"][0]["gpu_memory"]["fragments being exchanged"] == pytest.approx(
        2 * 4 * shard / 10
    )
    assert "fragments being exchanged" not in blocking["islands"][0]["gpu_memory"]


def test_a_run_that_meets_the_target_is_only_told_to_keep_its_overlap(planned):
    found = planned(f"{FAST} --semi_sync.sync_every 500", OVERWRITING)
    assert found["merged_share"] > 0.95
    assert found["recommendation"]["flags"] == ["--semi_sync.apply", "rebase"]


def test_decoupled_overwrites_the_steps_of_its_delay_whatever_the_overlap(planned):
    found = planned(FAST, f'method = "decoupled"\ndecoupled.apply = "overwrite"\n{STREAMING}{HUB}')
    assert found["overwritten_share"] == pytest.approx(found["delay_share"]) != pytest.approx(9 / 20)
    assert found["recommendation"]["settings"]["semi_sync.decoupled.apply"] == "rebase"


@pytest.mark.ci
def test_the_delay_is_the_longer_of_the_exchange_and_the_overlap(planned):
    blocking = planned(FAST, BLOCKING)
    assert blocking["delay_s"] == pytest.approx(sum(blocking["exchange_s"].values()))
    assert blocking["delay_share"] == pytest.approx(blocking["delay_s"] / blocking["interval_s"])
    assert planned(f"{FAST} --checkpoint.enable false", STREAMING)["delay_share"] == pytest.approx(9 / 20)
    assert planned(FAST, 'method = "gossip"')["delay_share"] is None


def test_of_equally_fast_settings_the_one_with_a_short_delay_wins(planned):
    found = planned(f"{FAST} --checkpoint.enable false", STREAMING)
    advice = found["recommendation"]
    assert advice["merged_share"] == pytest.approx(found["merged_share"], abs=0.01)
    assert advice["delay_share"] == pytest.approx(1 / 20) and advice["settings"]["semi_sync.sync_every"] == 20


def test_a_slow_link_gets_int4_and_fragments_before_a_longer_interval(planned):
    settings = planned("--wan 400Mbit,5ms --step-s 1", 'codec.wire = "fp32"')["recommendation"]["settings"]
    assert (settings["semi_sync.codec.wire"], settings["semi_sync.sync_every"]) == ("int4", 20)
    assert settings["semi_sync.fragments"] > 1


def test_unequal_islands_that_keep_pace_need_no_hub(planned):
    advice = planned(f"{UNEQUAL} --training.tokens 10B", "")["recommendation"]
    assert advice["settings"]["semi_sync.method"] == "diloco" and advice["notes"] == []
    assert advice["merged_share"] >= 0.95


def test_unequal_islands_that_wait_get_decoupled_with_a_hub_and_no_flag_for_a_default(planned):
    advice = planned(UNEQUAL, f'{WAITING}[[data.sources]]\npath = "corpus"')["recommendation"]
    assert advice["flags"][:4] == ["--semi_sync.method", "decoupled", "--transport.kind", "hub"]
    assert set(advice["flags"][4::2]) <= {"--semi_sync.fragments", "--semi_sync.overlap"}
    (note,) = advice["notes"]
    assert "need a hub" in note
    assert planned(UNEQUAL, WAITING + HUB)["recommendation"]["notes"] == []


@pytest.mark.ci
def test_decoupled_is_not_advised_if_a_site_could_not_reach_the_hub(planned):
    sites = "".join(f'[[islands]]\nid = {i}\nsite = "marenostrum"\n' for i in range(2))
    assert planned(UNEQUAL, WAITING + sites)["recommendation"]["settings"]["semi_sync.method"] == "diloco"
    with_spool = planned(UNEQUAL, f'{WAITING}[transport]\ndir = "spool"\n{sites}')
    assert with_spool["recommendation"]["settings"]["semi_sync.method"] == "decoupled"


@pytest.mark.ci
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("options", "more"),
    [
        ("--wan 1Gbit,25ms", BLOCKING),
        ("--wan 2Gbit,50ms", BLOCKING),
        ("--wan 200Mbit,50ms", ""),
        ("--wan 100Mbit,100ms", HUB),
        ("--wan 2Gbit,50ms", f"{STREAMING}mix_alpha = 0.5"),
        ("--wan 2Gbit,50ms", 'method = "gossip"'),
        ("--wan 2Gbit,50ms", f'method = "decoupled"\ndecoupled.max_staleness = 32\n{HUB}'),
        (UNEQUAL, ""),
        (UNEQUAL, STREAMING),
        (UNEQUAL, WAITING),
        (UNEQUAL, OVERWRITING),
        (UNEQUAL, f'{WAITING}{STREAMING}apply = "rebase"'),
        ("--wan 100Mbit,1ms", 'fragment_by = "layer"'),  # 16 layers
    ],
)
def test_the_printed_tables_are_valid_in_the_file_and_give_the_promised_figures(
    options, more, file, printed, planned, capsys
):
    advice = planned(options, more)["recommendation"]
    tables = re.search(r"tables of the file:\n((?:    .*\n)+)", printed(options))[1]
    edited = merged_tables(tomllib.loads(file.read_text()), tomllib.loads(textwrap.dedent(tables)))
    file.write_text(tomli_w.dumps(edited))
    assert validate.main([str(file)]) == 0
    assert "has no effect" not in capsys.readouterr().out
    after = planned(options)
    for figure in ("merged_tokens_per_s", "overwritten_share", "delay_share"):
        assert after[figure] == advice[figure]
    assert after["merged_share"] >= 0.95 and after["recommendation"]["flags"] == []


@pytest.mark.parametrize("options, is_raised", [(FAST, False), ("--wan 100Mbit,50ms", True)])
def test_a_recommendation_that_raises_h_says_what_that_may_cost(planned, options, is_raised):
    advice = planned(options, "")["recommendation"]
    assert (advice["settings"]["semi_sync.sync_every"] > 20) == is_raised
    assert any("A larger H may raise the loss" in note for note in advice["notes"]) == is_raised


TINY = "--model.flavor debugmodel --training.seq_len 128 --training.steps 800"


@pytest.mark.sample(1)
@pytest.mark.ci
@pytest.mark.parametrize("more", ["", f'method = "decoupled"\n{HUB}'], ids=["diloco", "decoupled"])
@pytest.mark.parametrize(
    "options", [f"{TINY} --wan 2Gbit,25ms --step-s 0.00001", "--wan 10Mbit,50ms --step-s 0.1"]
)
def test_the_recommendation_is_never_slower(planned, options, more):
    found = planned(options, more)
    assert found["recommendation"]["merged_tokens_per_s"] >= found["merged_tokens_per_s"]


def test_nothing_is_recommended_from_an_unlikely_estimate_of_the_step(planned):
    advice = planned(f"{TINY} --wan 2Gbit,25ms", "")["recommendation"]
    assert advice["flags"] == [] and "--step-s" in advice["notes"][0]


SAVING = f"{FAST} --checkpoint.interval 200"


def test_blocking_saves_become_asynchronous_and_stay_as_frequent(planned):
    advice = planned(f"{SAVING} --checkpoint.async_mode disabled", "")["recommendation"]
    assert advice["settings"]["checkpoint.async_mode"] == "async" and advice["utilization"] > 0.95
    assert "checkpoint.interval" not in advice["settings"]


def test_even_a_slow_disk_is_told_to_save_every_hour(planned):
    advice = planned(f"{SAVING} --save-rate 2MB/s", "")["recommendation"]
    assert advice["settings"]["checkpoint.interval"] == 3600
    assert any("faster disk" in note for note in advice["notes"])


def test_decoupled_comes_with_elastic_data_and_keeps_the_runs_tolerance(planned):
    data = '[data]\nassignment = "shards"\nsources = [{ path = "corpus" }]\n'
    more = f"{WAITING}{data}[lighthouse]\nfirst_island = 0\nheartbeat_timeout_s = 90"
    expected = {
        "semi_sync.method": "decoupled",
        "data.assignment": "elastic",
        "semi_sync.found": "any",
        "hub.heartbeat_timeout_s": 90,
    }
    advice = planned(UNEQUAL, more)["recommendation"]
    assert advice["settings"].items() >= expected.items()
    assert any("Remove lighthouse.first_island" in note for note in advice["notes"])


@pytest.mark.ci
@pytest.mark.parametrize("transport", ["", HUB], ids=["lighthouse", "hub"])
def test_the_defaults_hide_the_exchange_on_a_link_with_twice_the_needed_rate(planned, transport):
    options = "--step-s 1 --merge-threads 8 --checkpoint.enable false"
    free = planned(f"--wan 100Gbit,10ms {options}", transport)
    needed_mbit = 8 * max(free["bytes_sent"], free["bytes_received"]) / free["interval_s"] / 1e6
    assert planned(f"--wan {2 * needed_mbit:.0f}Mbit,10ms {options}")["utilization"] >= 0.98
    assert planned(f"--wan {0.8 * needed_mbit:.0f}Mbit,10ms {options}")["utilization"] < 0.8
