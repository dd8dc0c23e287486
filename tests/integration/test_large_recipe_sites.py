"""The 14B decoupled recipe, with smaller sizes and local addresses, on three sites with their own folders."""

import contextlib
import signal

import pytest
import tomli_w

from harness.hub_islands import RUN
from harness.real_run import REPO, HandStarted
from harness.settings import recipe_tables
from tests.helpers.certificates import make_certificates
from tests.helpers.event_schema import problems
from tests.helpers.hub_process import HubProcess
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status

STEPS, SEQ_LEN = 480, 64


def write_secret(path, text):
    path.parent.mkdir(exist_ok=True)
    path.touch(0o600)
    path.write_text(text)


@pytest.mark.timeout(1500)
def test_two_stops_per_site_and_a_killed_hub_lose_nothing(tmp_path, corpus, monkeypatch):
    monkeypatch.delenv("FAST", raising=False)
    recipe = recipe_tables(REPO / "train_configs/14b_decoupled.toml")
    recipe["model"] |= {
        "n_layers": 1, "dim": 32, "n_heads": 2, "n_kv_heads": 1, "head_dim": 16, "ffn_dim": 64, "vocab_size": 2048,
        "hf_assets_path": "bundled:bpe2048",
    }  # fmt: skip
    recipe["data"]["sources"][0]["path"] = str(corpus)
    recipe["training"] |= {"seq_len": SEQ_LEN, "steps": STEPS, "global_batch_size": -1}
    del recipe["training"]["tokens"]  # with a known last step, no token is lost at the end
    recipe["lr_scheduler"]["warmup_steps"] = 10
    recipe["semi_sync"] |= {"sync_every": 40, "fragments": 4, "overlap": 9}
    for table in recipe["islands"]:
        table["nodes"] = 1
    authority, _, _ = make_certificates(tmp_path, "127.0.0.1")
    tokens = {f"island-{i}": f"{i}" * 32 for i in range(3)}
    write_secret(tmp_path / "tokens.toml", tomli_w.dumps(tokens))
    hub, sites = HubProcess(tmp_path, **recipe["hub"]), {}

    def start(i, pace_s=0.5):
        write_secret(tmp_path / f"site{i}/island.token", tokens[f"island-{i}"])
        arguments = "--island.id", str(i), "--debug.pace_step_seconds", str(pace_s * (1 + i / 2))
        sites[i] = HandStarted(tmp_path / f"site{i}", tmp_path / "recipe.toml", *arguments, name=RUN)
        stack.callback(sites[i].stop)

    def await_merge(i):
        merges = lambda: sum(i in event["participants"] for event in sites[i].events(i, "round"))
        before = merges()
        sites[i].until(lambda: merges() > before, 400)

    def stop(i):
        sites[i].process.send_signal(signal.SIGTERM)
        sites[i].end()
        assert sites[i].state(i)["reason"] == "SIGTERM", sites[i].output

    with contextlib.ExitStack() as stack:
        stack.callback(hub.kill)
        hub.start()
        recipe["transport"] |= {"urls": [f"https://127.0.0.1:{hub.port}"], "ca_file": authority}
        (tmp_path / "recipe.toml").write_text(tomli_w.dumps(recipe))
        for number, pace_s in enumerate((0.5, 0.5, 0.2)):
            for i in range(3):
                start(i, pace_s)
            for i in range(3):
                await_merge(i)
            if number == 1:
                hub.kill()
                hub.start()
            for i in range(3) if number < 2 else ():  # the others merge part of what each leaves at the hub
                await_merge(i)
                stop(i)
        assert [site.end(400) for site in sites.values()] == [0, 0, 0]

    folders = [site.path for site in sites.values()]
    status, audit = run_status(read_folders(*folders)), audit_run(folders)
    assert (status["tokens_lost"], status["tokens_pending"], status["warnings"]) == (0, 0, [])
    in_the_model = {event["fragment"]: event["total_tokens"] for event in sites[0].events(0, "round")}
    trained = sum(site.events(i, "end")[0]["tokens"] for i, site in sites.items())
    assert set(in_the_model.values()) == {trained} == {status["tokens_merged"]}
    assert audit.ok and sum(epoch.consumed for epoch in audit.epochs) * SEQ_LEN == trained
    for i, site in sites.items():
        losses = [event["loss"] for event in site.events(i, "inner")]
        assert len(site.incarnations(i)) == 3 and problems(site.events(i)) == [] and losses[-1] < losses[0]
