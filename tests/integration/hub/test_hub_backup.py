"""The backup of docs/guides/hub.md replaces the hub's host, with its milestones."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from harness.hub_islands import RUN, HubIsland
from harness.ports import free_port
from tests.helpers.doc_pages import DOCS, blocks
from tests.helpers.timeouts import HANG_S, port_of, until
from tests.helpers.webhook import webhook
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.diloco import TransportConfig
from torchtitan_diloco.store.milestones import list_milestones

pytestmark = [
    pytest.mark.real_processes,
    pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed (.ci/run installs it)"),
]

FILE = """
[job]
name = "{name}"
[model]
flavor = "debugmodel"
hf_assets_path = "bundled:bpe2048"
[semi_sync]
num_islands = 1
[transport]
kind = "hub"
urls = ["https://127.0.0.1:{port}"]
[hub]
bind = "127.0.0.1:{port}"
cert = "hub.pem"
key = "hub.key"
tokens = "tokens.toml"
[milestones]
interval = 4
[alerts]
webhook_file = "~/.config/webhook"
[[islands]]
id = 0
site = "own"
"""


def test_a_hub_is_restored_as_the_docs_say_and_then_rolls_back(tmp_path, monkeypatch):
    home, spare, site = tmp_path / "home", tmp_path / "spare", tmp_path / "site"
    folder = home / "our-run"
    port = free_port()
    url = f"https://127.0.0.1:{port}"
    for path in (folder / "sites", home / ".config", spare):
        path.mkdir(parents=True)
    (folder / "our-run.toml").write_text(FILE.format(name=RUN, port=port))
    (folder / "sites" / "own.toml").write_text('accelerator = "none"\n')
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setenv("PYTHONPATH", str(DOCS.parent))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    hubs = []

    def follow(part, cwd):
        """Run the page's block that has ``part``, with a folder in place of the other machine."""
        (block,) = (text for _, text in blocks("guides/hub.md") if part in text)
        script = block.replace("spare.example.org:", f"{spare}/")
        subprocess.run(["bash", "-euc", script], cwd=cwd, check=True, timeout=HANG_S)

    def serve():
        log, port_file = tmp_path / f"{len(hubs)}.log", tmp_path / f"{len(hubs)}.port"
        command = ["torchtitan-diloco", "hub", "serve", "our-run.toml", "--port-file", port_file]
        with open(log, "wb") as file:
            hubs.append(subprocess.Popen(command, cwd=folder, stderr=file))
        port_of(hubs[-1], port_file, log)
        return log

    def join(incarnation, state=None):
        files = {"token_file": str(site / f"island-{RUN}.token"), "ca_file": str(site / f"ca-{RUN}.pem")}
        transport = TransportConfig(kind="hub", urls=[url], **files)
        island = HubIsland(0, [url], islands=1, incarnation=incarnation, transport_config=transport)
        island.state = state or island.state
        island.join()
        return island

    def train(island, slots):
        anchors = {}
        for slot in range(island.state.slot + 1, slots + 1):
            island.run(slot)
            anchors[4 * slot] = island.state.tensors()["anchor.0"].clone()
            until(lambda: 4 * island.state.slot in steps())
        island.transport.leave("stopped")
        return anchors

    def steps():
        return [each.step for each in list_milestones(folder / "outputs" / RUN / "syncer" / "milestones")]

    def roll_back(step):
        credentials = ["--ca-file", str(folder / "ca.pem"), "--token-file", str(folder / "operator.token")]
        assert dispatch(["rollback", url, *credentials, "--step", str(step)]) == 0

    with webhook(home / ".config" / "webhook") as receiver:
        try:
            subprocess.run(["torchtitan-diloco", "hub", "init", "our-run.toml"], cwd=folder, check=True)
            shutil.copytree(folder / "sites" / "island-0", site)
            first_log = serve()
            island = join("a")
            train(island, 2)
            roll_back(4)  # the next milestones are of a second history
            island = join("b", island.state)
            anchors = train(island, 3)
            follow("bash diloco-backup.sh", folder)
            island = join("c", island.state)
            train(island, 4)

            hubs[0].kill()
            shutil.rmtree(home)
            home.mkdir()
            follow("rsync -a spare", home)
            log = serve()
            assert "has lost its state" in log.read_text() and "lost its" not in first_log.read_text()
            island = join("d", island.state)
            assert island.state.slot == 4
            train(island, 5)
            assert steps() == [4, 8, 12, 16, 20] or steps() == [4, 8, 12, 20]
            assert "continues from an island's state at slot 4, with the milestones" in log.read_text()
            until(lambda: ("raised", "hub_crashed") in receiver.events())

            roll_back(8)
            island = join("e", island.state)
            assert island.state.slot == 2 and torch.equal(island.state.tensors()["anchor.0"], anchors[8])
            train(island, 3)
        finally:
            for hub in hubs:
                hub.kill()
                hub.wait()
