"""Preflight checks of a compute node."""

import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.helpers.timeouts import HANG_S
from torchtitan_diloco.config.folders import island_folder
from torchtitan_diloco.config.load import Resolved
from torchtitan_diloco.config.schema.run import IslandTable, RunConfig
from torchtitan_diloco.island.lifecycle.lease import OVER, Lease
from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.check.preflight import node
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, look
from torchtitan_diloco.workflows.plan.resources import node_memory

GPU = """<gpu id="0"><fb_memory_usage><total>81559 MiB</total><used>{used} MiB</used></fb_memory_usage>
<remapped_rows><remapped_row_pending>{pending}</remapped_row_pending><remapped_row_failure>No</remapped_row_failure>
</remapped_rows><gpu_recovery_action>{action}</gpu_recovery_action></gpu>"""
Command = Callable[[str, str], None]


def report(*gpus: str, cuda: str = "99.0") -> str:
    """As ``nvidia-smi -q -x`` writes it (drivers of 2025 and 2026)."""
    xml = f"<?xml version='1.0' ?><nvidia_smi_log><cuda_version>{cuda}</cuda_version>{''.join(gpus)}</nvidia_smi_log>"
    return f"cat <<'END'\n{xml}\nEND"


def gpu(used: int = 4, pending: str = "No", action: str = "None") -> str:
    return GPU.format(used=used, pending=pending, action=action)


def job_rows(config: RunConfig) -> list[Row]:
    resolved = Resolved(config, {}, Path("run.toml"), [])
    return findings.probe(
        resolved, findings.COMPUTE_NODE, island=0, site=None, until=time.monotonic() + HANG_S
    )


def rows_of(config: RunConfig | None = None) -> dict[str, Row]:
    config = config or RunConfig()
    config.semi_sync.method, config.semi_sync.num_islands = "none", 1
    config.model.hf_assets_path = "bundled:bpe2048"
    config.training.dataset_path = config.training.dataset_path or "."
    return {row.name: row for row in job_rows(config)}


@pytest.fixture(autouse=True)
def no_job(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("SLURM_GPUS_ON_NODE", "SLURM_MEM_PER_NODE", "SLURM_NODEID"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node, "AMD", tmp_path / "amd")
    monkeypatch.setattr(node, "AGAIN_S", HANG_S)  # no second look at an occupied GPU


def test_four_free_gpus_are_good(command: Command, tmp_path: Path) -> None:
    command("nvidia-smi", report(*[gpu()] * 4))
    found = rows_of()
    assert [row for row in found.values() if row.outcome != "ok"] == []
    assert found["GPUs"].seen == "4, free and without known damage" and "CUDA 99.0" in found["driver"].seen
    assert [path.name for path in tmp_path.iterdir()] == ["commands"]


@pytest.mark.parametrize(
    "bad, words",
    [
        ({"used": 30000}, "GPU 1: something else holds 30000 MiB"),
        ({"pending": "Yes"}, "GPU 1: damaged memory"),
        ({"action": "Drain and Reset"}, "GPU 1: its driver asks for: drain and reset"),
    ],
)
def test_a_gpu_that_would_fail_the_job_is_named(command: Command, bad: dict, words: str) -> None:
    command("nvidia-smi", report(gpu(), gpu(**bad)))
    found = rows_of()
    assert found["GPUs"].outcome == "fail" and words in found["GPUs"].seen
    assert "--exclude" in found["GPUs"].remedy and words in node.defect([*found.values()])


def test_gpus_that_are_missing_are_counted(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    command("nvidia-smi", report(gpu()))
    config = RunConfig()
    config.islands = [IslandTable(id=0, ranks=4)]
    assert rows_of(config)["GPUs"].seen == "1 for 4 processes"
    lost = "echo 'Unable to determine the device handle for GPU 0000:41:00.0'; exit 15"
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "4")
    assert rows_of()["GPUs"].seen == "1 of the 4 that Slurm has given to this job here"
    command("nvidia-smi", lost)
    found = rows_of()
    assert found["GPUs"].outcome == "fail" and "Unable to determine" in node.defect([*found.values()])


def test_what_may_not_be_the_nodes_fault_leaves_it_in(
    command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "4")
    command("nvidia-smi", "echo 'cannot find libnvidia-ml.so'; exit 12")  # an image without it
    found = rows_of()
    assert found["GPUs"].outcome == "warn" and node.defect([*found.values()]) == ""
    is_over = threading.Event()
    hanging = Probe("GPUs", "here", "n7", node.BAD, lambda until: is_over.wait() and [], blames_node=True)
    (slow,) = look([hanging], until=0.0)
    is_over.set()
    assert slow.outcome == "fail" and node.defect([slow]) == ""


def test_folder_missing_in_a_container_is_not_a_node_defect(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Its parents are the image's, which cannot be written. A disk that fails looks the same, but is there."""
    monkeypatch.setattr(node, "why_not_written", lambda folder: "cannot be written: read-only file system")
    assert node.defect([*rows_of().values()]) == "cannot be written: read-only file system"
    monkeypatch.setenv("TMPDIR", str(tmp_path / "nvme" / "7"))
    row = rows_of()["node's storage"]
    assert row.outcome == "fail" and row.seen.startswith("it does not exist here")
    assert node.defect([row]) == ""


def test_memory_that_the_job_before_gives_back_is_waited_for(
    command: Command, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(node, "AGAIN_S", 0.05)
    first = f"if [ ! -e {tmp_path}/asked ]; then touch {tmp_path}/asked"
    command("nvidia-smi", f"{first}\n{report(gpu(used=70000))}\nelse\n{report(gpu())}\nfi")
    assert rows_of()["GPUs"].outcome == "ok"


def test_a_restart_waits_for_the_crashed_ranks_but_not_for_ever(
    command: Command, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(node, "AGAIN_S", 0.01)
    count = f"echo >>{tmp_path}/asked; if [ $(wc -l <{tmp_path}/asked) -lt 3 ]; then"
    command("nvidia-smi", f"{count}\n{report(gpu(used=70000))}\nelse\n{report(gpu())}\nfi")
    node.await_released_gpus()
    assert (tmp_path / "asked").read_text() == "\n" * 3
    monkeypatch.setattr(node, "RELEASE_S", 0.1)
    for body in (report(gpu(used=70000)), "exit 9", "echo no XML"):
        command("nvidia-smi", body)
        node.await_released_gpus()


def test_a_node_is_not_left_out_for_this_island_s_last_job_which_slurm_has_lost(
    command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It lives on there, until the trainer has it leave."""
    command("nvidia-smi", report(gpu(used=70000)))
    lost = Lease(Path(island_folder(RunConfig())), 0, "lost", print, print)
    lost.take(print)
    monkeypatch.setenv(OVER, "lost")
    found = rows_of()
    assert found["GPUs"].outcome == "warn" and "70000 MiB" in found["GPUs"].seen
    assert node.defect([*found.values()]) == ""
    lost.release()


def test_amds_gpus_are_counted_by_their_driver(tmp_path: Path) -> None:
    for i, number in enumerate([0, 0, 51234, 51235]):  # processors have the number 0
        (tmp_path / "amd" / str(i)).mkdir(parents=True)
        (tmp_path / "amd" / str(i) / "gpu_id").write_text(f"{number}\n")
    assert rows_of()["GPUs"].seen == "2, free and without known damage"


def test_a_driver_that_is_too_old_for_pytorch(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "inspect", lambda python: {"cuda": "13.0"})
    command("nvidia-smi", report(gpu(), cuda="12.4"))
    row = rows_of()["driver"]
    assert (row.outcome, row.seen) == ("fail", "CUDA 12.4, and PyTorch is for 13.0")
    assert "PyTorch for CUDA 12" in row.remedy


def test_the_first_node_needs_memory_for_the_outer_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "100")
    config = RunConfig()
    config.model.flavor, config.semi_sync.fragments = "8B", 4
    found = {row.name: row for row in look(node.node_probes(config), time.monotonic() + HANG_S)}
    assert found["memory"].outcome == "warn" and found["memory"].seen.startswith("105 MB free, and")
    assert size(sum(node_memory(config, 8_030_261_248, 1, 1, gpus=False).values())) in found["memory"].seen
    assert "memory" not in {probe.name for probe in node.node_probes(config, first=False)}


def test_zero_memory_means_the_whole_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "0")
    assert rows_of()["memory"].outcome == "ok"
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "5")
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "2")
    assert rows_of()["memory"].seen.startswith("10.5 MB free")


@pytest.mark.parametrize(
    "chosen, library", [("", "librccl-net.so"), ("ofi", "libnccl-net-ofi.so"), ("{}/mine.so", "mine.so")]
)
def test_slingshot_needs_the_ofi_plugin(
    chosen: str, library: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert "OFI plug-in" not in rows_of()
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "hsn0,hsn1")
    monkeypatch.setenv("NCCL_NET_PLUGIN", chosen.format(tmp_path))
    monkeypatch.setenv("LD_LIBRARY_PATH", f"/nowhere:{tmp_path}")
    assert rows_of()["OFI plug-in"].seen == "not needed on one node"
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    assert rows_of()["OFI plug-in"].outcome == "warn"
    (tmp_path / library).touch()
    assert rows_of()["OFI plug-in"].seen == str(tmp_path / library)


@pytest.mark.parametrize("gateways", [1, "per_node"])
def test_other_nodes_check_the_hub_if_they_have_gateways(gateways, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_NODEID", "1")
    config = RunConfig()
    config.island.gateways, config.transport.kind = gateways, "hub"
    rows = job_rows(config)
    assert any("transport.urls" in row.seen for row in rows) == (gateways != 1)


def test_a_file_without_corpora_gets_torchtitans_test_set_which_is_seldom_there(tmp_path: Path) -> None:
    config = RunConfig()
    look = lambda: {row.name: row for row in job_rows(config)}["dataset"]
    row = look()
    assert row.outcome == "fail" and "[[data.sources]]" in row.remedy
    (tmp_path / "tests/assets/c4_test").mkdir(parents=True)
    assert look().outcome == "ok"
    config.training.dataset = "c4"
    assert (look().outcome, look().seen) == ("warn", "it is downloaded while the island trains")


@pytest.mark.parametrize(
    "product, used, process, outcome",
    [
        ("GH200 120GB", 2900, 0, "ok"),
        ("GH200 120GB", 60000, 0, "warn"),
        ("GH200 120GB", 2900, 2000, "fail"),
        ("H100", 2900, 0, "ok"),
        ("H100", 60000, 0, "fail"),  # a process that this container cannot see
    ],
)
def test_page_cache_is_no_defect(
    command: Command, product: str, used: int, process: int, outcome: str
) -> None:
    listed = f"<process_info><used_memory>{process} MiB</used_memory></process_info>" if process else ""
    more = f"<product_name>NVIDIA {product}</product_name><processes>{listed}</processes></gpu>"
    command("nvidia-smi", report(gpu(used).replace("</gpu>", more)))
    found = rows_of()
    assert found["GPUs"].outcome == outcome and bool(node.defect([*found.values()])) == (outcome == "fail")
