"""When training waits, `status` names the phase of the sync that limits it, and the remedy."""

import pytest

from harness.event_logs import EventLog
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.util.phases import PHASES

QUICK = {phase: [0.01, 0.01] for phase in PHASES}


def status(folder, phase_s, *, stall_s=1.0, exchange_s=0.1, late_s=(), **start):
    """Log steps of 1 s, with a slot after every ten. The first slot's phases include a heal."""
    log = EventLog(islands=1).start(**{"transport": "gloo", "nodes": 2} | start).join()
    for number in range(6):
        log.step += 10
        log.event("inner", 10, loss=3.0, tokens=100, seconds=1.0)
        timed = phase_s if number else QUICK | {"upload": [99.0, 99.0]}
        log.slot(stall_s, exchange_s=exchange_s, phase_s=timed, late_s=late_s)
    log.write(folder)
    return run_status(read_folders(folder))


def finding(*arguments, **options):
    return "".join(text for text in status(*arguments, **options)["warnings"] if " waits for " in text)


@pytest.mark.parametrize("phase", PHASES)
def test_the_longest_phase_is_named(tmp_path, phase):
    found = finding(tmp_path, QUICK | {phase: [0.0, 0.9]})
    assert found.startswith(f"island 0 waits for 9% of its time, mostly for the phase {phase} (")


@pytest.mark.parametrize(
    "phase, start, remedy",
    [
        ("gather", {}, "; time Gloo between the nodes"),
        ("gather", {"nodes": 1}, "; give the job more CPU cores"),
        ("merge", {"nodes": 4}, '; set island.gateways = "per_node"'),
        ("wire", {}, "; raise transport.streams"),
        ("wire", {"transport": "spool"}, "; put transport.dir on a faster file system"),
    ],
)
def test_the_remedy_suits_the_island(tmp_path, phase, start, remedy):
    assert remedy in finding(tmp_path, QUICK | {phase: [0.9, 0.9]}, **start)


@pytest.mark.parametrize(
    "transport, cause",
    [("spool", "the spool's mirror"), ("hub", "the hub's merge"), ("gloo", "the other islands")],
)
def test_a_wait_in_no_phase_is_put_down_to_the_others(tmp_path, transport, cause):
    assert f"mostly for {cause}" in finding(tmp_path, QUICK, exchange_s=1.0, transport=transport)


def test_the_hosts_lead_over_its_gpu_is_not_blamed(tmp_path):
    phase_s = QUICK | {"download": [0.9, 0.9], "wire": [0.5, 0.0]}
    assert "the phase wire" in finding(tmp_path, phase_s, overlap=2)


def test_a_late_island_is_no_fault_of_a_phase(tmp_path):
    assert "because island 1 is slower" in finding(tmp_path, QUICK, stall_s=5.0, late_s=[[1, 4.0]])


def test_hidden_phases_are_reported_without_a_warning(tmp_path):
    found = status(tmp_path, {"gather": [1.0, 3.0], "hash": [0.5, 0.25]}, stall_s=0.1, exchange_s=1.0)
    assert not any(" waits for " in text for text in found["warnings"])
    assert found["islands"][0]["phase_s"] == {"gather": 3.0, "hash": 0.75, "others": 0.25}
