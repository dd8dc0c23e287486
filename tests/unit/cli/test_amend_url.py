"""`torchtitan-diloco amend URL` against a real hub, and a real trainer that starts later."""

import httpx
import pytest

from harness.events import events
from harness.threaded_run import serving
from tests.helpers.checkpointed_island import EVERY, train
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.consistency import agreement
from torchtitan_diloco.hub.http.auth import Access
from torchtitan_diloco.net.hub_commands import RemoteAmendments
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.net.tokens import digest
from torchtitan_diloco.outer.history.amendments import LR_SCALE
from torchtitan_diloco.store.amendment_requests import ask

TOKENS = {name: f"the-token-of-{name}" for name in ("island-0", "reader", "operator")}


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    """A hub with tokens, and the folder of their files."""
    folder = tmp_path_factory.mktemp("tokens")
    for name, token in TOKENS.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(token)
    with serving(None, access=Access({name: digest(token) for name, token in TOKENS.items()})) as hub:
        yield hub, folder


def run_as(guarded, name, *arguments):
    hub, folder = guarded
    return dispatch(["amend", hub.url, *arguments, *(["--token-file", str(folder / name)] if name else [])])


def test_only_the_operator_can_amend(guarded, capsys):
    for name in ("reader", "island-0", None):
        assert run_as(guarded, name, "--lr-scale", "0.1") == 2
        assert "give a file with the operator token" in capsys.readouterr().err
    assert (
        run_as(guarded, "operator", "--lr-scale", "0.5", "--training.tokens", "2B", "--weights", "3,1") == 0
    )
    assert "no island is training; the hub keeps the change" in capsys.readouterr().out
    assert run_as(guarded, "island-0", "--list") == 2
    assert run_as(guarded, "reader", "--list") == 0
    assert capsys.readouterr().out == (
        "training.tokens = 2000000000, data.sources.weight = [3.0, 1.0], optimizer.lr_scale = 0.5 (pending)\n"
    )


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("", "specify the changes"),
        ("--optimizer.lr 1e-4", "--lr-scale scales the inner learning rate"),
        ("--semi_sync.sync_evry 5", "semi_sync.sync_every"),
        ("--semi_sync.sync_every often", "semi_sync.sync_every: must be an integer"),
        ("--semi_sync.outer.lr 0", "must be greater than 0"),
        ("--lr-scale nan", "give a factor above 0"),
        ("--weights 1,x", "give a number for each"),
        ("--list --lr-scale 0.5", "no changes"),
    ],
)
def test_a_mistake_is_named(guarded, capsys, arguments, said):
    assert run_as(guarded, "operator", *arguments.split()) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize("body", [b"", b"[]", b'{"changes": {"semi_sync.outer.schedule": []}}', b"[" * 10**4])
def test_a_malformed_request_is_refused(guarded, body):
    headers = {"authorization": f"Bearer {TOKENS['operator']}"}
    assert httpx.post(f"{guarded[0].url}/amendments", content=body, headers=headers).status_code == 400


def test_the_relay_of_a_gossip_run_refuses(capsys):
    with serving(None, relay=Inbox(5.0, 1 << 20, 60.0)) as hub:
        assert dispatch(["amend", hub.url, "--lr-scale", "0.5"]) == 2
    assert '"gossip"' in capsys.readouterr().err


def rates(folder):
    return {event["step"]: event["lr"] for event in events(folder, "inner")}


@pytest.mark.slow
def test_a_scale_reaches_a_queued_site_and_lasts_through_its_restarts(tmp_path):
    def job(name, steps):
        with serving(tmp_path / f"hub-{name}") as hub:
            link = {"transport.kind": "hub", "transport.urls": [hub.url], "run_name": "run"}
            run = RunConfig()
            run.training.steps, run.semi_sync.sync_every, run.semi_sync.num_islands = steps, EVERY, 1
            return train(tmp_path / name, steps, agreement=agreement(run), **link)

    with serving(tmp_path / "hub-scaled") as hub:
        RemoteAmendments(hub.url).request({LR_SCALE: 0.25})
    for name in ("plain", "scaled"):
        job(name, 2 * EVERY)
        job(name, 3 * EVERY)
    plain, scaled = rates(tmp_path / "plain"), rates(tmp_path / "scaled")
    assert scaled == pytest.approx({step: lr / (4 if step > EVERY else 1) for step, lr in plain.items()})
    assert len(scaled) == 3 * EVERY and len(events(tmp_path / "scaled", "amend")) == 1


def test_the_optimizer_steps_with_the_scaled_rate(tmp_path):
    """Adam's updates are proportional to the learning rate, so a tiny scale stops the model."""
    (tmp_path / "island-0").mkdir()
    ask(tmp_path / "island-0", "1", {LR_SCALE: 1e-3})
    train(tmp_path / "island-0", 2 * EVERY)
    first, second = (event["delta_norm"] for event in events(tmp_path / "island-0", "round"))
    assert 1e-4 < second / first < 1e-2


def test_in_the_hubs_folder_the_runs_file_stands_for_the_hub(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tokens.toml").touch()
    (tmp_path / "operator.token").touch(0o600)
    (tmp_path / "operator.token").write_text(TOKENS["operator"])
    with serving(None, access=Access({"operator": digest(TOKENS["operator"])})) as hub:
        (tmp_path / "run.toml").write_text(
            f'transport = {{kind = "hub", urls = ["{hub.url}"]}}\n'
            f'hub = {{tokens = "tokens.toml", bind = "127.0.0.1:{hub.port}"}}\n'
        )
        assert dispatch(["rollback", "run.toml", "--list"]) == dispatch(
            ["rollback", hub.url, "--list", "--token-file", "operator.token"]
        )
        assert "holds no island" not in capsys.readouterr().err
        assert dispatch(["amend", "run.toml", "--lr-scale", "0.5"]) == 0
    assert "the hub keeps the change" in capsys.readouterr().out
