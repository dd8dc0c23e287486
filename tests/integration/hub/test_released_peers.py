"""Islands and hubs of the releases and of this checkout train one run together, or refuse it by name."""

import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from unittest import mock

import httpx
import pytest

from harness import hub_islands, real_run
from harness.hub_islands import RUN
from harness.real_run import REPO, HandStarted, local_run, offline, write_config
from harness.releases import extract
from tests.helpers import hub_process
from tests.helpers.features import example_feature, island_at, state_files, store_run
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.timeouts import HANG_S, until
from torchtitan_diloco import __version__
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.outer import CodecConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.observe.requests import ask
from torchtitan_diloco.observe.summary.model import UNVERSIONED
from torchtitan_diloco.observe.tape import has_bounded_leases, has_fused_rda
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.outer.amendments import LR_SCALE

RELEASES = {
    "0.1.0": "3be8548",
    "0.2.0": "0724af7",
    "0.3.0": "20a7717",
    "0.4.0": "9c3d9bf2",
    "0.5.0": "a70d58ec",
    "0.6.0": "cb09e22f",
    "0.7.0": "9ec6c6a7",
    "0.8.0": "cf978b87",
}

pytestmark = pytest.mark.titan03  # releases before 0.3.0 do not support TorchTitan 0.4


@pytest.fixture(scope="module")
def package_of(tmp_path_factory):
    """Return a function that unpacks a release's package from the git history, once."""
    return cache(lambda release: unpack(RELEASES[release], tmp_path_factory.mktemp("released")))


@pytest.fixture
def released(package_of):
    return package_of("0.2.0")


def unpack(commit, folder):
    try:
        extract(commit, "torchtitan_diloco", folder)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a history that includes {commit}")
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
@pytest.mark.parametrize(
    "release, method, kind",
    [
        ("0.2.0", "decoupled", "hub"), ("0.2.0", "diloco", "hub"), ("0.2.0", "diloco", "spool"),
        ("0.3.0", "decoupled", "hub"), ("0.3.0", "diloco", "spool"),
        ("0.4.0", "decoupled", "hub"), ("0.4.0", "decoupled", "spool"),
        ("0.5.0", "decoupled", "hub"), ("0.5.0", "diloco", "spool"),
        ("0.6.0", "decoupled", "hub"), ("0.6.0", "diloco", "hub"),
        ("0.7.0", "decoupled", "hub"), ("0.7.0", "diloco", "spool"),
        ("0.8.0", "decoupled", "spool"), ("0.8.0", "diloco", "hub"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("hub_version", ["old", "new"])
def test_an_old_and_a_new_island_end_with_the_same_model(
    hub_version, release, method, kind, package_of, corpus, tmp_path
):
    """Island 0 has the hub's version. Island 1 has the other one, and reaches the hub through ``kind``."""
    released = package_of(release)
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
        status = run_status(RemoteRun(hub.url).read())
        assert hub.terminate() == 0
    # A hub before 0.4.0 drops the versions from the islands' reports. A spool island's report may still be on its way.
    shown = [status["hub_version"], *(row["version"] for row in status["islands"])]
    old = release if release >= "0.4.0" else UNVERSIONED
    if hub_version == "new":
        expected = [__version__, __version__, old]
    else:
        expected = [old, None, None] if old == UNVERSIONED else [old, old, __version__]
    assert shown == expected or (kind == "spool" and shown == [*expected[:2], None])
    run = islands[0]
    assert max(run.digests(0)) == max(run.digests(1)) == max(run.common_digests())
    assert {i for event in run.events(0, "round") for i in event["participants"]} == {0, 1}
    alerts = [event["kind"] for island in (0, 1) for event in run.events(island, "alert")]
    assert ("guard" in alerts) == (hub_version == "old" and release == "0.2.0")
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


def test_a_hub_of_release_0_4_refuses_rebasing_by_name(package_of, tmp_path):
    hub, settings_of = HubProcess(tmp_path), hub_islands.settings_of
    rebasing = lambda *given: settings_of(*given) | {"semi_sync.apply": "rebase"}
    upgrade = r"feature semi_sync\.apply; upgrade torchtitan-diloco to 0\.5\.0 or newer on the hub"
    with ExitStack() as stack:
        stack.callback(hub.kill)
        stack.enter_context(mock.patch.object(hub_process, "REPO", package_of("0.4.0")))
        stack.enter_context(mock.patch.object(hub_islands, "settings_of", rebasing))
        hub.start()
        with pytest.raises(UserError, match=upgrade), island_at(hub.url, uses_feature=False) as island:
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


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0", "0.3.0"])
def test_an_old_hub_refuses_a_feature_by_name_and_keeps_a_stored_run(release, package_of, tmp_path):
    hub, spool = HubProcess(tmp_path, spools=[str(tmp_path / "spool")]), tmp_path / "spool"
    upgrade = r"feature example; upgrade torchtitan-diloco to 0\.5\.0 or newer on the hub.*0\.3\.0 or older"
    with ExitStack() as stack:
        stack.callback(hub.kill)
        stack.enter_context(mock.patch.object(hub_process, "REPO", package_of(release)))
        stack.enter_context(example_feature())
        hub.start()
        for place in (hub.url, spool):
            with pytest.raises(UserError, match=upgrade), island_at(place) as island:
                island.join()
        assert hub.terminate() == 0
        stored = store_run(folder := tmp_path / "newer")
    command = [sys.executable, "-m", "torchtitan_diloco", "syncer", "run.toml", f"--hub.dir={folder}"]
    ended = subprocess.run(
        [*command, "--hub.bind=127.0.0.1:0"], cwd=tmp_path, env=offline() | {"PYTHONPATH": str(package_of(release))},
        capture_output=True, text=True, timeout=HANG_S,
    )  # fmt: skip
    assert ended.returncode == 2 and "upgrade torchtitan-diloco to 0.5.0 or newer for example" in ended.stderr
    assert state_files(folder) == stored


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "method, kind", [("diloco", "hub"), ("diloco", "gloo"), ("gossip", "hub"), ("sync", "gloo")]
)
def test_an_old_island_is_refused_where_the_run_uses_a_feature(method, kind, package_of, corpus, tmp_path):
    """The newer version is this checkout with one more entry in the table of features."""
    newer = tmp_path / "newer"
    shutil.copytree(REPO / "torchtitan_diloco", newer / "torchtitan_diloco")
    with (newer / "torchtitan_diloco/outer/features.py").open("a") as table:
        table.write('FEATURES["example"] = Feature("0.5.0", lambda settings: True)\n')
    config, flags = write_config(tmp_path, corpus), f"--model.n_layers=1 --semi_sync.method={method}"
    with ExitStack() as stack:
        if kind == "hub":
            hub = HubProcess(tmp_path, f"--semi_sync.method={method}", "--transport.kind=hub")
            stack.callback(hub.kill)
            with mock.patch.object(hub_process, "REPO", newer):
                hub.start()
            flags += f" --transport.kind=hub --transport.urls={hub.url}"
        else:
            flags += f" --lighthouse.address={stack.enter_context(LighthouseProcess(tmp_path)).address}"
        islands = []
        for number, source in enumerate((newer, package_of("0.3.0"))):
            with mock.patch.object(real_run, "REPO", source):
                islands.append(
                    HandStarted(tmp_path, config, *flags.split(), "--island.id", str(number), name=RUN)
                )
            stack.callback(islands[-1].stop)
            if (method, kind, number) == (
                "diloco",
                "hub",
                0,
            ):  # the hub takes the run spec from the first island
                until(lambda: httpx.get(f"{hub.url}/status", trust_env=False).json()["islands"])
        until(lambda: any(island.process.poll() is not None for island in islands))
        number, refused = next((i, one) for i, one in enumerate(islands) if one.process.poll() is not None)
    state = refused.state(number)
    assert state["state"] == "fatal", refused.output
    assert re.search(r"feature example.* torchtitan-diloco (to )?0\.5\.0 or newer", state["reason"])
    assert not refused.events(number, "inner")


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


@pytest.mark.timeout(400)
def test_a_tape_of_release_0_3_with_rda_replays(package_of, corpus, tmp_path):
    """The result is sent as float32, so that any other rounding of RDA would change the digests."""
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--semi_sync.fragments=2", "--semi_sync.merge.method=rda",
        "--semi_sync.codec.wire=int4", "--semi_sync.codec.result=fp32", "--model.n_layers=1", "--training.steps=20",
        "--debug.pace_step_seconds=0.4",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("0.3.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    assert any(len(event["participants"]) == 2 for event in old.events(0, "round"))
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests() and not has_fused_rda(str(new.path))


@pytest.mark.timeout(400)
def test_a_tape_of_release_0_7_with_leases_beyond_the_budget_replays(package_of, corpus, tmp_path):
    config = write_config(tmp_path, corpus)
    settings = [
        "--transport.kind=hub", "--semi_sync.method=decoupled", "--data.assignment=elastic", "--model.n_layers=1",
        "--training.tokens=5000", "--debug.pace_step_seconds=0.4",  # both islands must join before the first slot
    ]  # fmt: skip
    with (
        mock.patch.object(real_run, "REPO", package_of("0.7.0")),
        local_run(tmp_path, config, *settings) as old,
    ):
        assert old.end() == 0, old.output + old.errors
    replay = ("--job.name=again", f"--replay={old.path}")
    with local_run(tmp_path, config, *settings, *replay, name="again") as new:
        assert new.end() == 0, new.output + new.errors
    assert new.common_digests() == old.common_digests() and not has_bounded_leases(str(new.path), 0)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind, old", [("gloo", "island"), ("hub", "island"), ("hub", "hub")])
def test_a_learning_rate_scale_is_not_adopted_beside_an_old_release(kind, old, package_of, corpus, tmp_path):
    """An old island would adopt it from a hub and train on at the full rate."""
    config, flags, released = write_config(tmp_path, corpus), "--model.n_layers=1", package_of("0.3.0")
    (asking := tmp_path / "outputs" / RUN / "island-0").mkdir(parents=True)
    ask(asking, "1", {LR_SCALE: 0.5})
    with ExitStack() as stack:
        if kind == "hub":
            hub = HubProcess(tmp_path, heartbeat_timeout_s=60.0)
            stack.callback(hub.kill)
            with mock.patch.object(hub_process, "REPO", released if old == "hub" else REPO):
                hub.start()
            flags += f" --transport.kind=hub --transport.urls={hub.url}"
        else:
            flags += f" --lighthouse.address={stack.enter_context(LighthouseProcess(tmp_path)).address}"
        sources, islands = [REPO] if old == "hub" else [REPO, released], []
        for number, source in enumerate(sources):
            own = f"{flags} --semi_sync.num_islands={len(sources)} --island.id {number}"
            with mock.patch.object(real_run, "REPO", source):
                islands.append(HandStarted(tmp_path, config, *own.split(), name=RUN))
            stack.callback(islands[-1].stop)
        for island in islands:
            assert island.end(300) == 0, island.output[-4000:]
        said = islands[0].output
        if (kind, old) == ("hub", "island"):
            until(lambda: "held back" in hub.log.read_text())
            said = hub.log.read_text()
    assert f"to 0.4.0 or newer on {'the hub' if old == 'hub' else 'island 1'}" in said
    assert islands[0].events(0, "amend") == []
