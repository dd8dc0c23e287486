"""Files stored by each release, and plug-ins, give the values that they gave with that release."""

import shutil
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import tomli_w

from harness.settings import with_settings
from tests.helpers.timeouts import until
from tests.unit.compat import scenario
from tests.unit.compat.interface import RELEASED, RELEASES, is_before_1_0, newest_is_quick, plain, recorded
from torchtitan_diloco.api.repeats import is_trained
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.exchange.transport import register_transport
from torchtitan_diloco.net.hub_protocol import THIS_RELEASE
from torchtitan_diloco.net.spool_files import Inbox, Message, Outbox
from torchtitan_diloco.net.tokens import digest
from torchtitan_diloco.outer.codec.registry import register_codec
from torchtitan_diloco.outer.optim.registry import register_outer_optimizer
from torchtitan_diloco.outer.registry import Registry, add
from torchtitan_diloco.semi_sync.base import register_semi_sync
from torchtitan_diloco.store.migrations.settings import migrate_terms
from torchtitan_diloco.store.milestones import holds_final_model
from torchtitan_diloco.workflows.check.stored_run import run_findings
from torchtitan_diloco.workflows.run.folder import Plan, RunFolder, decide, require_same_data
from torchtitan_diloco.workflows.run.launch import prepare_data

TRAINING_TOLERANCE = 3e-3
"""Kernels round differently from one processor to another. One inner step moves a parameter by about 2e-2."""


@pytest.fixture(autouse=True, params=newest_is_quick(RELEASES))
def values(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Unpack a release's files into the working directory, and return the values that it recorded."""
    with zipfile.ZipFile(RELEASED / request.param / "stored.zip") as archive:
        archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    return recorded(request.param, "values")


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install the plug-in for one test. Registries have no public way to remove a name, so it is searched for."""
    monkeypatch.syspath_prepend(scenario.PLUGIN)
    yield
    for function in (register_semi_sync, register_transport, register_codec, register_outer_optimizer, add):
        for name, value in function.__globals__.items():
            value = value.entries if isinstance(value, Registry) else value
            if not name.startswith("__") and isinstance(value, dict):
                for entry in ("acme", "acme_minimal"):
                    value.pop(entry, None)
                    for names in (held for held in value.values() if isinstance(held, set)):
                        names.discard(entry)
    for file in scenario.PLUGIN.glob("*.py"):
        sys.modules.pop(file.stem, None)


def assert_contains(new: Any, old: Any, tolerance: float = 1e-9, path: str = "") -> None:
    """Assert equality, except that dictionaries may have gained keys."""
    if isinstance(old, dict):
        assert old.keys() <= new.keys(), path
        for key in old:
            assert_contains(new[key], old[key], tolerance, f"{path}/{key}")
    elif isinstance(old, list):
        assert len(new) == len(old), path
        for i, item in enumerate(old):
            assert_contains(new[i], item, tolerance, f"{path}/{i}")
    else:
        assert new == (pytest.approx(old, abs=tolerance) if isinstance(old, float) else old), path


@pytest.mark.parametrize("name", scenario.READERS)
def test_stored_files_read_as_they_did(name: str, values: Any) -> None:
    assert_contains(plain(scenario.READERS[name]()), values[name])


def upgraded_join(message: Message, up: Path) -> None:
    """Send a stored join request again in today's protocol, as an upgraded island does."""
    outbox, body, name = Outbox(up, digest(scenario.TOKEN)), dict(message.body), message.name
    if "terms" in body:  # the name of the spec before 1.0
        body["spec"] = migrate_terms(body.pop("terms"))
    parts = {
        label: {"file": path.name, "bytes": path.stat().st_size} for label, path in message.parts.items()
    }
    outbox.send(name.kind, name.member, name.sequence, message.started, body | THIS_RELEASE.to_json(), parts)


@pytest.mark.ci
def test_a_hub_answers_stored_spool_messages_with_the_same_results() -> None:
    stored, up, down = Path("spool/up/spooled"), Path("replay/up/spooled"), Path("replay/down/spooled")
    messages = Inbox(stored, Path("refused"), proves=scenario.access().proves).scan()
    assert len(messages) == len(list(stored.glob("*.json"))) and all(each.proven for each in messages)
    up.mkdir(parents=True)
    with scenario.hub("spooled", spools=[Path("replay")], access=scenario.access()):
        for kind in ("join", "admit", "slot-0", "slot-1", "slot-2"):
            for message in (each for each in messages if each.name.kind == kind):
                for part in message.parts.values():
                    shutil.copy(part, up)
                if kind == "join":
                    upgraded_join(message, up)
                else:
                    (stored / str(message.name)).rename(up / str(message.name))
                answers = str(message.name).rsplit(".", 2)[0] + ".*.json"
                until(lambda: kind == "admit" or any(down.glob(answers)))  # noqa: B023 - called at once
            if kind.startswith("slot"):
                (result,) = Path("spool/down/spooled").glob(f"{kind}.*.bin")
                assert (down / result.name).read_bytes() == result.read_bytes()


def test_the_launcher_continues_a_stored_run(values: Any) -> None:
    config, folder = load_config("tiny.toml", ["--training.steps", "12"]).config, RunFolder(scenario.RUN)
    try:
        decision = decide(folder, config, fresh=False)
    finally:
        folder.close()
    assert decision.plan is Plan.CONTINUE and decision.earlier.run_id == values["run_json"]["run_id"]
    require_same_data(decision.earlier, prepare_data(config, {0: 1}))


@pytest.mark.ci
@pytest.mark.parametrize("added", [{}, {"job.edition": 2}])
def test_a_stored_run_resumes_from_its_own_short_file(values: Any, added: dict[str, Any]) -> None:
    file = Path("tiny.toml")
    file.write_text(tomli_w.dumps(with_settings(tomllib.loads(file.read_text()), added)))
    for command in ("validate", "slurm submit"):
        options = ["--site", "cloud", "--slurm.ranks", "1", "--dry-run"] * ("slurm" in command)
        assert dispatch([*command.split(), "tiny.toml", *options, "--training.steps", "12"]) == 0
    result = scenario.resume(file)
    assert_contains(plain(result), values["resume"], TRAINING_TOLERANCE)
    assert_contains(plain(result["losses"]), values["resume"]["losses"], 1e-4)


def test_a_stored_run_fits_its_own_file() -> None:
    resolved = load_config("tiny.toml")
    assert list(run_findings(resolved, resolved.config, at_site=True, may_connect=False)) == []


@pytest.mark.parametrize("purged", ["island-0", "syncer"])
def test_a_checkpoint_or_a_hub_alone_gives_the_defaults_of_the_run(
    purged: str, request: pytest.FixtureRequest
) -> None:
    shutil.rmtree(scenario.RUN / purged)
    config = load_config("tiny.toml").config
    release = request.node.callspec.params["values"]
    is_before_1_1 = RELEASES.index(release) < RELEASES.index("ab081427")
    assert config.data.mixing == ("by_lease" if is_before_1_1 else "by_step")
    if not is_before_1_0(release):
        return  # its other defaults are still today's
    assert (config.semi_sync.outer.momentum, config.semi_sync.apply) == (0.9, "overwrite")
    assert (config.data.held_out, config.data.sources[0].bos, config.checkpoint.keep_latest_k) == (
        0,
        "always",
        10,
    )


def test_a_script_finds_that_its_run_is_trained() -> None:
    assert is_trained(scenario.RUN, ["tiny.toml"])


def test_a_stored_run_resumes_with_the_same_losses_and_parameters(values: Any) -> None:
    result = scenario.resume()
    assert list(result["losses"]) == [9, 10, 11, 12]
    for keeper in ("syncer", "island-0/checkpoint"):
        assert holds_final_model(scenario.RUN / keeper / "milestones/step-8")
    assert_contains(plain(result), values["resume"], TRAINING_TOLERANCE)
    assert_contains(plain(result["losses"]), values["resume"]["losses"], 1e-4)


@pytest.mark.titan03  # 0.4 draws the initial weights in another order
@pytest.mark.usefixtures("plugin")
@pytest.mark.parametrize("name", ["train_with_plugin", "train_with_minimal_method"])
def test_plugins_registered_by_entry_point_train_as_they_did(name: str, values: Any) -> None:
    assert "acme_method" not in sys.modules
    assert_contains(plain(getattr(scenario, name)()), values[name], TRAINING_TOLERANCE)
