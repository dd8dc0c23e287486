"""An island of two hosts with a gateway on each, which reach the hub only through a proxy."""

import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from harness.emulated_wan import Wan
from harness.events import events
from tests.helpers.hosts import on_host
from tests.helpers.site_proxies import PlainProxy
from tests.helpers.wan import needs_root, running
from torchtitan_diloco.observe.reading import read_state
from torchtitan_diloco.workflows.run.selftest.trial import CONFIG

pytestmark = needs_root

HOSTS = ["node0", "node1", "login"]
HUB_PORT, STEPS = 29520, 48
SETTINGS = [
    "--job.name=run",
    f"--training.steps={STEPS}",
    "--semi_sync.num_islands=1",
    "--semi_sync.fragments=2",
    "--island.gateways=per_node",
    "--checkpoint.async_mode=async",
    "--debug.pace_step_seconds=0.2",
    "--transport.kind=hub",
    f"--transport.urls=http://hub.test:{HUB_PORT}",
]


def node_command(node: int, proxy: str, job: int) -> list[str]:
    return [
        *(
            "env",
            f"http_proxy={proxy}",
            f"TORCHTITAN_DILOCO_INCARNATION=job{job}",
            f"TORCHTITAN_DILOCO_OVER=job{job - 1}",
        ),
        *(
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--nnodes=2",
            "--nproc-per-node=1",
            "--max-restarts=0",
        ),
        *(
            "--rdzv-backend=c10d",
            f"--rdzv-endpoint=node0:{29400 + job}",
            f"--rdzv-conf=is_host={int(node == 0)}",
        ),
        *("-m", "torchtitan_diloco.train", f"--job.config_file={CONFIG}", *SETTINGS),
    ]


def test_the_island_resumes_after_losing_a_host(tmp_path: Path) -> None:
    island = tmp_path / "run/island-0"
    with Wan(len(HOSTS)) as wan, ExitStack() as stack:

        def start(host: str, command: list[str]) -> subprocess.Popen[bytes]:
            return stack.enter_context(
                running(on_host(wan, HOSTS, host, tmp_path, command), tmp_path / f"{host}.log")
            )

        def logs() -> str:
            return "\n".join(log.read_text()[-4000:] for log in sorted(tmp_path.glob("*.log")))

        def wait_for(condition: Callable[[], object], processes: list[subprocess.Popen[bytes]]) -> None:
            while not condition():
                assert all(process.poll() is None for process in processes), logs()
                time.sleep(0.05)

        listen = [f"--hub.bind=127.0.0.1:{HUB_PORT}", "--port-file=port"]
        hub = start(
            "login",
            [sys.executable, "-m", "torchtitan_diloco", "hub", "serve", str(CONFIG), *SETTINGS, *listen],
        )
        with ThreadPoolExecutor(1, initializer=wan.enter, initargs=(2,)) as login:
            proxy = login.submit(
                PlainProxy, {"hub.test": HUB_PORT}, ("GET", "PUT", "POST"), wan.address(2)
            ).result()
        stack.callback(proxy.close)
        wait_for((tmp_path / "port").exists, [hub])

        nodes = [start(HOSTS[node], node_command(node, proxy.url, job=1)) for node in (0, 1)]
        wait_for(lambda: len(events(island, "checkpoint")) >= 2, nodes)
        nodes[1].kill()
        assert nodes[0].wait(200) != 0
        saved, trained = events(island, "checkpoint")[-1]["step"], events(island, "inner")

        nodes = [start(HOSTS[node], node_command(node, proxy.url, job=2)) for node in (0, 1)]
        assert [node.wait(300) for node in nodes] == [0, 0], logs()

    resumed = events(island, "inner")[len(trained) :]
    assert saved < resumed[0]["step"] <= trained[-1]["step"] + 1 and resumed[-1]["step"] == STEPS
    assert resumed[0]["loss"] < trained[0]["loss"] - 1
    held_out = {event["step"]: event["loss"] for event in events(island, "validation")}
    assert held_out[STEPS] < held_out[8] - 0.5
    assert read_state(island).state == "done"
    assert wan.address(0) in proxy.clients
