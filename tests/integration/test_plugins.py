"""Real runs with the manual's plug-ins. They are installed in the runs' working directory, which ``python -m`` searches."""

import re
import shutil
import subprocess
import sys

import pytest

from harness.ports import free_port
from harness.real_run import local_run, offline, traces_of_ours, write_config
from tests.helpers.plugins import FILES, PAGE, write_package
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.outer.registry import OUTER, TRANSPORT
from torchtitan_diloco.store.milestones import list_milestones
from torchtitan_diloco.store.outer_state import OuterParts

SMALL = (
    "--model.n_layers 1 --model.dim 32 --model.n_heads 4 --model.n_kv_heads 2 --model.ffn_dim 48 "
    "--lighthouse.heartbeat_timeout_s 60 --hub.heartbeat_timeout_s 60"
)
NOISY = """
import os
from torchtitan_diloco.outer.optim.registry import register_outer_optimizer

@register_outer_optimizer("noisy", state=["noise"])
def noisy(weights, delta, state, context):
    state["noise"] += os.getpid()
    weights -= delta * (1 + os.getpid() % 1000 * 1e-6)
"""
STAGED = """
from torchtitan_diloco.net.receive_buffer import Upload
from torchtitan_diloco.outer.sharded import read_bytes, write_bytes
import torch

class StagingLink:
    "Moves the payloads through rank 0's memory, as a client library of an object store would."

    def __init__(self, link):
        self.link, self.url, self.ask, self.beat, self.close = link, link.url, link.ask, link.beat, link.close

    def put(self, path, data, ranges, moved, **query):
        staged = bytearray(read_bytes(data, 0, data.nbytes))
        self.link.put(path, torch.frombuffer(staged, dtype=torch.uint8), ranges, moved, **query)

    def get(self, path, into, moved):
        self.link.get(path, staged := Upload(into.nbytes), moved)
        for start, stop in into.missing():
            write_bytes(into.data, start, bytes(read_bytes(staged.data, start, stop)))
            into.add(start, stop)

@register_transport("staged", traits=TransportTraits(hub_link=True), options=Options)
class Staged(Tunnel):
    def connect(self, hello):
        return StagingLink(super().connect(hello))
"""


def train(folder, config, flags, name="trial"):
    with local_run(folder, config, *f"{SMALL} {flags}".split(), name=name) as run:
        assert run.end(900) == 0, run.output + run.errors
    assert traces_of_ours(run.logs()) == [] and "can differ between CPUs" not in run.logs()
    return run


def heals(run, island):
    return [event for event in run.incarnations(island)[-1] if event["event"] == "heal"]


def test_the_manuals_muon_trains_through_a_resume_a_heal_and_a_rollback(tmp_path, monkeypatch, capsys):
    install, init, command = re.search(r"```bash\n(.*?)\n```", PAGE, re.S)[1].splitlines()
    (source := tmp_path / "source").mkdir()
    (source / "outputs").mkdir()  # as after a first run there; setuptools must not take it for the package
    for name in ("outer_muon.py", "pyproject.toml"):
        (source / name).write_text(FILES[name])
    pip = f"{install} --no-index --no-build-isolation --disable-pip-version-check --target {tmp_path}"
    subprocess.run(
        [sys.executable, "-m", *pip.split()], cwd=source, env=offline(), check=True, capture_output=True
    )
    monkeypatch.chdir(tmp_path)
    assert dispatch(init.split()[1:]) == 0
    _, _, config, flags = command.split(maxsplit=3)
    flags += (
        " --checkpoint.interval 10 --milestones.interval 10 --validation.freq 10 --validation.steps 4"
        " --lr_scheduler.total_steps 40 --semi_sync.sync_every 5 --semi_sync.fragments 2 --metrics.log_freq 1"
        " --data.assignment shards"  # with elastic data, a slot that is late under load stays empty
    )

    run = train(tmp_path, config, f"{flags} --training.steps 20", "quickstart")
    assert len(run.common_digests()) >= 8 and not heals(run, 0) and not heals(run, 1)
    assert (
        "outer_momentum.1"
        in OuterParts().read(list_milestones(run.path / "syncer" / "milestones")[-1].path)[1]
    )

    # Island 1 has lost its latest checkpoint, and the hub now merges on a worker.
    shutil.rmtree(run.island(1) / "checkpoint" / "step-20")
    run = train(tmp_path, config, f"{flags} --training.steps 40 --hub.workers 1", "quickstart")
    assert (len(heals(run, 0)), len(heals(run, 1))) == (0, 1) and len(run.common_digests()) >= 16
    losses = [event["loss"] for event in run.events(0, "validation")]
    assert len(losses) >= 4 and losses[-1] < losses[1] < losses[0] and losses[-1] < losses[0] - 0.3

    # This process lacks the plug-in.
    assert dispatch(["validate", str(run.path / "config.toml")]) == 2
    assert dispatch(["export", str(run.path), "--output", "exported", "--format", "safetensors"]) == 0
    assert dispatch(["rollback", str(run.path), "--step", "30"]) == 0, capsys.readouterr()
    assert dispatch(["eval", str(run.path), "--sequences", "2"]) == 0
    digests = run.common_digests()
    run = train(tmp_path, config, f"{flags} --training.steps 40", "quickstart")
    repeated = [event["step"] for event in run.incarnations(0)[-1] if event["event"] == "inner"]
    assert repeated == list(range(31, 41)) and run.common_digests() == digests


def test_a_plugin_transport_carries_a_decoupled_muon_run_with_three_gateways(tmp_path, corpus):
    write_package(tmp_path, OUTER, "muon", FILES["outer_muon.py"])
    write_package(tmp_path, TRANSPORT, "staged", FILES["tunnel_transport.py"] + STAGED)
    config, port = write_config(tmp_path, corpus), free_port()
    serve = ("serve", config, "--hub.bind", f"127.0.0.1:{port}")
    flags = (
        f"--transport.kind staged --transport.options.port {port} --transport.urls http://127.0.0.1:{port} "
        "--semi_sync.method decoupled --semi_sync.fragments 2 --semi_sync.outer.name muon --islands 1 --ranks 3 "
        "--island.gateways 3 --semi_sync.codec.wire int8 --model.dim 256 --model.ffn_dim 256"
    )
    (hub_folder := tmp_path / "hub").mkdir()
    write_package(hub_folder, OUTER, "muon", FILES["outer_muon.py"])
    with local_run(hub_folder, *map(str, serve), command="hub") as hub:
        hub.until(lambda: str(port) in hub.output + hub.errors)
        run = train(tmp_path, config, flags)
    # The gateways have reproduced the hub's bits, or the island would have healed.
    assert len(set(run.digests(0).values())) >= 4 and not heals(run, 0)
    assert len(list(run.island(0).glob("checkpoint/step-20/outer_momentum.0@*"))) == 3
    losses = [event["loss"] for event in run.events(0, "inner")]
    assert sum(losses[-3:]) < sum(losses[:3]) - 1


def test_muon_over_gloo_has_the_same_bits_with_one_gateway_and_with_two(tmp_path, corpus):
    write_package(tmp_path, OUTER, "muon", FILES["outer_muon.py"])
    config = write_config(tmp_path, corpus)
    config.write_text(
        config.read_text() + "[[islands]]\nid = 0\nranks = 2\nisland.gateways = 2\n[[islands]]\nid = 1\n"
    )
    run = train(
        tmp_path, config, "--semi_sync.outer.name muon --semi_sync.fragments 3 --semi_sync.sync_every 6"
    )
    assert len(run.common_digests()) >= 9 and not heals(run, 0) and not heals(run, 1)


@pytest.mark.parametrize(
    "flags",
    ["--transport.kind gloo", "--transport.kind hub", "--transport.kind hub --semi_sync.method decoupled"],
)
def test_a_rule_whose_bits_differ_everywhere_neither_breaks_nor_forks_the_run(tmp_path, corpus, flags):
    write_package(tmp_path, OUTER, "noisy", NOISY)
    flags += " --semi_sync.outer.name noisy --semi_sync.max_failed_slots 2"
    run = train(tmp_path, write_config(tmp_path, corpus), flags)
    (first, one), (second, other) = (OuterParts().read(run.island(i) / "checkpoint/step-20") for i in (0, 1))
    assert first["outer"]["fragments"] == second["outer"]["fragments"]
    assert first["outer"]["fragments"][0]["version"] >= 3 and heals(run, 1)
    assert one["outer_noise.0"].equal(other["outer_noise.0"])


@pytest.mark.parametrize("workers", [0, 1])
def test_an_error_in_the_step_stops_the_run_and_names_its_line(tmp_path, corpus, workers):
    write_package(tmp_path, OUTER, "noisy", NOISY + "    raise KeyError('a mistake of the author')\n")
    flags = f"{SMALL} --semi_sync.outer.name noisy --transport.kind hub --islands 1 --hub.workers {workers}"
    with local_run(tmp_path, write_config(tmp_path, corpus), *flags.split()) as run:
        assert run.end(900) == 2, run.output + run.errors
    assert re.search(r"a mistake of the author.* at .*noisy_plugin\.py:9", run.errors), run.errors
    assert list(run.island(0).glob("checkpoint/step-*"))
