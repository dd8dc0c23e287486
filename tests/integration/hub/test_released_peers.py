"""Islands and hubs of the latest release and of this checkout train one run together."""

import io
import subprocess
import sys
import tarfile
from contextlib import ExitStack
from unittest import mock

import pytest

from benchmarks.harness import hub_islands, real_run
from benchmarks.harness.hub_islands import RUN
from benchmarks.harness.real_run import REPO, HandStarted, offline, write_config
from tests.helpers import hub_process
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.outer import CodecConfig
from torchtitan_diloco.errors import UserError

RELEASE = "0724af7"

pytestmark = pytest.mark.titan03  # the release does not support TorchTitan 0.4


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """Unpack the release's package from the git history."""
    try:
        command = ["git", "archive", RELEASE, "torchtitan_diloco"]
        archive = subprocess.run(command, cwd=REPO, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a history that includes {RELEASE}")
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder)
    # An installed copy of the package must not take precedence.
    found = subprocess.check_output(
        [sys.executable, "-c", "import torchtitan_diloco; print(torchtitan_diloco.__file__)"],
        cwd=folder.parent,
        env=offline() | {"PYTHONPATH": str(folder)},
        text=True,
    )
    assert found.startswith(str(folder))
    return folder


@pytest.mark.timeout(400)
@pytest.mark.parametrize("method, kind", [("decoupled", "hub"), ("diloco", "hub"), ("diloco", "spool")])
@pytest.mark.parametrize("hub_version", ["old", "new"])
def test_an_old_and_a_new_island_end_with_the_same_model(
    hub_version, method, kind, released, corpus, tmp_path
):
    """Island 0 has the hub's version. Island 1 has the other one, and reaches the hub through ``kind``."""
    sources = (released, REPO) if hub_version == "old" else (REPO, released)
    config, spool = write_config(tmp_path, corpus), str(tmp_path / "spool")
    hub = HubProcess(tmp_path, heartbeat_timeout_s=60.0, spools=[spool])
    with ExitStack() as stack:
        stack.callback(hub.kill)
        with mock.patch.object(hub_process, "REPO", sources[0]):
            hub.start()
        http = f"--transport.kind=hub --transport.urls={hub.url}"
        links = http, http if kind == "hub" else f"--transport.kind=spool --transport.dir={spool}"
        islands = []
        for island, (source, link) in enumerate(zip(sources, links, strict=True)):
            settings = (
                f"--island.id {island} {link} --semi_sync.method={method} --semi_sync.fragments=2 "
                "--semi_sync.overlap=1 --semi_sync.codec.wire=int8 --model.n_layers=1 --checkpoint.interval=20"
            )
            with mock.patch.object(real_run, "REPO", source):
                islands.append(HandStarted(tmp_path, config, *settings.split(), name=RUN))
            stack.callback(islands[-1].stop)
        for island in islands:
            assert island.end(300) == 0, island.output[-4000:] + hub.log.read_text()[-2000:]
        assert hub.terminate() == 0
    run = islands[0]
    assert max(run.digests(0)) == max(run.digests(1)) == max(run.common_digests())
    assert {i for event in run.events(0, "round") for i in event["participants"]} == {0, 1}
    alerts = [event["kind"] for island in (0, 1) for event in run.events(island, "alert")]
    assert ("guard" in alerts) == (hub_version == "old")
    assert "Traceback" not in hub.log.read_text()


@pytest.mark.parametrize(("key", "value"), [("training.tokens", 1000), ("data.assignment", "elastic")])
def test_an_old_hub_refuses_a_token_budget_or_elastic_data_by_name(released, tmp_path, key, value):
    hub, settings_of = HubProcess(tmp_path), hub_islands.settings_of
    with ExitStack() as stack:
        stack.callback(hub.kill)
        stack.enter_context(mock.patch.object(hub_process, "REPO", released))
        newer = lambda *arguments: settings_of(*arguments) | {key: value}
        stack.enter_context(mock.patch.object(hub_islands, "settings_of", newer))
        hub.start()
        island = hub_islands.HubIsland(0, [hub.url], islands=1)
        stack.callback(island.transport.leave, "failure")
        with pytest.raises(UserError, match=rf"{key}.* upgrade torchtitan-diloco on the hub"):
            island.join()


def test_an_old_hub_refuses_newer_codec_settings_by_name(released, tmp_path):
    hub, upgrade = HubProcess(tmp_path), r"semi_sync\.codec.* upgrade torchtitan-diloco on the hub"
    with ExitStack() as stack:
        stack.callback(hub.kill)
        stack.enter_context(mock.patch.object(hub_process, "REPO", released))
        hub.start()
        for codec, message in (
            (CodecConfig(wire="int8", result="exact"), upgrade),
            (CodecConfig(wire="int8", result_feedback=True), upgrade),
            (CodecConfig(wire="topk_2bit"), '"topk_2bit" is not a codec'),
        ):
            island = hub_islands.HubIsland(0, [hub.url], islands=1, codec=codec)
            stack.callback(island.transport.leave, "failure")
            with pytest.raises(UserError, match=message):
                island.join()


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", ["hub", "gloo"])
def test_an_old_island_is_refused_after_a_rollback_and_does_not_undo_it(kind, released, corpus, tmp_path):
    config, flags = (
        write_config(tmp_path, corpus),
        "--model.n_layers=1 --checkpoint.interval=5 --training.steps=60",
    )
    with ExitStack() as stack:
        if kind == "hub":
            server = HubProcess(tmp_path, heartbeat_timeout_s=30.0)
            stack.callback(server.kill)
            server.start()
            flags += f" --transport.kind=hub --transport.urls={server.url}"
        else:
            flags += f" --lighthouse.address={stack.enter_context(LighthouseProcess(tmp_path)).address}"
        islands = []
        for number, source in enumerate((REPO, released)):
            with mock.patch.object(real_run, "REPO", source):
                words = *flags.split(), "--debug.pace_step_seconds=0.3", "--island.id", str(number)
                islands.append(HandStarted(tmp_path / f"site-{number}", config, *words, name=RUN))
            stack.callback(islands[-1].stop)
        new, old = islands
        new.until(lambda: new.step(0) >= 17, 300)
        assert dispatch(["rollback", str(new.path), "--to", "10"]) == 0
        assert old.end(300) != 0 and "the run was rolled back" in old.state(1)["reason"], old.output
        assert new.end(300) == 0, new.output
    (rewind,) = new.events(0, "rewind")
    rounds = [event for event in new.events(0, "round") if event["t"] > rewind["t"] and event["committed"]]
    assert [(event["round"], event["participants"]) for event in rounds] == [
        (slot, [0]) for slot in range(2, 12)
    ]
