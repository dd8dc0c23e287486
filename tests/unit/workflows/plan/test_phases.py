"""`plan` adds up the phases of a sync, and `--calibrate` takes them from a run."""

from pathlib import Path

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.util.phases import PHASES
from torchtitan_diloco.workflows.plan.calibration import (
    check_calibration,
    measure_islands,
    with_measured_syncs,
)
from torchtitan_diloco.workflows.plan.links import parse_link
from torchtitan_diloco.workflows.plan.scenario import build_scenario
from torchtitan_diloco.workflows.plan.timing import MEASURED_WIRE, MIRROR, WINDOW, predict

RUN = """\
model = { name = "llama3", flavor = "8B" }
training = { local_batch_size = 1, seq_len = 8192, steps = 10000 }
checkpoint.enable = false
semi_sync.num_islands = 2
slurm.nodes = 2
"""
HUB = 'transport.kind = "hub"\n'
SPOOL = (
    HUB + 'transport.dir = "spool"\nhub.mirrors = [{ island = 1, remote = "site:/spool", every_s = 12 }]\n'
)
MEASURED = {
    "gather": [6.0, 2.0],
    "encode": [0.3, 0.2],
    "merge": [0.4, 0.5],
    "hash": [0.1, 0.1],
    "scatter": [3.0, 1.0],
}


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scenario(text="", wan="10Gbit,25ms", flavor="8B"):
    Path("run.toml").write_text(RUN.replace("8B", flavor) + text)
    return build_scenario(
        load_config(Path("run.toml")).config, [parse_link(wan)], step_s=[1.2], merge_threads=8
    )


def calibrated(phase_s, planned, syncs=5, **start):
    log = EventLog().start(**{"transport": "gloo", "fragments": 10} | start).join()
    log.slot(0, phase_s={"gather": [99.0, 99.0]})
    for _ in range(syncs):
        log.train(2, tokens=16 * 8192).slot(0, phase_s=phase_s, bytes_sent=10**8, bytes_received=10**8)
    log.write(Path("short"))
    return with_measured_syncs(planned, measure_islands(Path("short")))


def test_the_exchange_has_the_phases_of_the_events():
    assert set(PHASES) - set(predict(scenario()).exchange_s) == {"wire"}  # which is named after its limit
    assert "relay" not in predict(scenario(HUB)).exchange_s
    assert "relay" in predict(scenario(SPOOL)).exchange_s
    assert {"relay", "hash"}.isdisjoint(predict(scenario("island.gateways = 1")).exchange_s)


@pytest.mark.parametrize("text, gain", [("", 1), (HUB, 2), (SPOOL, 1)], ids=["Lighthouse", "hub", "spool"])
def test_only_with_a_hub_has_each_gateway_its_own_connections(text, gain):
    distant = scenario(text, wan="100Gbit,1s")
    one = distant.changed({"island.gateways": 1})
    assert predict(one).exchange_s[WINDOW] == pytest.approx(gain * predict(distant).exchange_s[WINDOW])


def test_calibration_takes_the_measured_phases_for_all_equal_islands():
    timing = predict(calibrated(MEASURED, scenario()))
    expected = {"gather": 6.0, "encode": 0.3, "merge": 0.5, "hash": 0.2, "scatter": 3.0}
    assert {phase: timing.exchange_s[phase] for phase in expected} == pytest.approx(expected)
    assert timing.bottleneck == "gather" and timing.utilization < 0.5 < predict(scenario()).utilization


def test_measured_phases_follow_other_settings():
    for planned in (scenario("semi_sync.fragments = 5"), scenario("island.gateways = 1")):
        assert predict(calibrated(MEASURED, planned)).exchange_s["encode"] == pytest.approx(0.6, rel=0.1)


def test_a_measured_wire_limits_only_the_same_transport():
    slow = MEASURED | {"wire": [5.0, 0.0]}
    planned = scenario()
    sent = planned.parameters / 10 * (0.5 + 2 / 64)
    assert predict(calibrated(slow, planned)).exchange_s[MEASURED_WIRE] == pytest.approx(sent / 2e7)
    assert MEASURED_WIRE not in predict(calibrated(slow, scenario(HUB))).exchange_s


@pytest.mark.parametrize(
    "phase_s, syncs", [(MEASURED, 1), ({}, 5), ({"gather": []}, 5), ({"gather": "slow"}, 5)]
)
def test_without_enough_timed_syncs_the_estimates_stay_with_a_warning(phase_s, syncs):
    planned = scenario()
    assert calibrated(phase_s, planned, syncs) == planned
    warnings = check_calibration(Path("short"), measure_islands(Path("short")), planned)
    assert "their phases are estimates" in warnings[-1]


@pytest.mark.parametrize("every_s", [10, 300])
def test_with_a_spool_the_default_beats_blocking_and_ten_fragments(every_s):
    default = scenario(SPOOL.replace("12", str(every_s)), flavor="1B")
    assert predict(default).exchange_s[MIRROR] == every_s
    for fragments, overlap in ((1, 0), (10, 4)):
        other = default.changed({"semi_sync.fragments": fragments, "semi_sync.overlap": overlap})
        assert predict(other).utilization < predict(default).utilization
