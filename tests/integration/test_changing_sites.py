"""A run trains to its token budget while sites come and go. The hub is set up and changed with `hub` commands."""

import contextlib
import json
import shutil
import subprocess
import sys
import tomllib

import pytest
import tomli_w

from harness.hub_islands import RUN
from harness.ports import free_port
from harness.real_run import REPO, HandStarted, offline
from harness.settings import recipe_tables
from tests.helpers.event_schema import problems
from torchtitan_diloco.cli import amend
from torchtitan_diloco.cli import eval as eval_command
from torchtitan_diloco.cli import hub as hub_command
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status

SYNC_EVERY, SEQ_LEN = 10, 64
ROUND = 2 * SYNC_EVERY * SEQ_LEN  # tokens of the two islands that finish


def settings_of(corpus):
    """The 14B recipe with a tiny model, for two islands."""
    settings = recipe_tables(REPO / "train_configs/14b_decoupled.toml")
    del settings["islands"], settings["hub"]
    settings["model"] |= {
        "n_layers": 1, "dim": 32, "n_heads": 2, "n_kv_heads": 1, "head_dim": 16, "ffn_dim": 64, "vocab_size": 2048,
        "hf_assets_path": "bundled:bpe2048",
    }  # fmt: skip
    settings["data"]["sources"][0]["path"] = str(corpus)
    settings["training"] |= {"seq_len": SEQ_LEN, "global_batch_size": -1}
    settings["semi_sync"] |= {"num_islands": 2, "sync_every": SYNC_EVERY, "fragments": 2, "overlap": 1}
    settings["semi_sync"]["outer"]["schedule"] = "linear"  # the hub's worker must count the same tokens
    settings["metrics"]["enable_tensorboard"] = False
    settings["debug"]["pace_step_seconds"] = 0.5
    return settings


@pytest.mark.timeout(900)
def test_two_islands_gain_a_third_lose_the_first_and_end_at_the_budget(tmp_path, corpus, capsys):
    hub, port, sites = tmp_path / "hub", free_port(), {}
    hub_command.main(["init", str(hub), "--host=127.0.0.1", f"--port={port}", f"--name={RUN}", "--islands=2"])

    def start(i):
        """Start a site from its folder of the hub and a file that no later change touches."""
        if not (folder := tmp_path / f"site{i}").exists():
            shutil.copytree(hub / f"sites/island-{i}", folder)
            own = tomllib.loads((folder / "settings.toml").read_text())
            (folder / "run.toml").write_text(tomli_w.dumps(settings_of(corpus) | own))
        sites[i] = HandStarted(folder, folder / "run.toml", "--island.id", str(i), name=RUN)
        stack.callback(sites[i].stop)

    def await_merge(*islands):
        watcher, seen = sites[islands[-1]], len(sites[islands[-1]].events(islands[-1], "round"))
        merges = lambda: [event["participants"] for event in watcher.events(islands[-1], "round")[seen:]]
        watcher.until(lambda: merges().count(list(islands)) >= 2, 300)

    with contextlib.ExitStack() as stack:
        command = [
            sys.executable,
            "-m",
            "torchtitan_diloco",
            "hub",
            "serve",
            "hub.toml",
            "--hub.workers=1",
            f"--hub.bind=127.0.0.1:{port}",
        ]
        log = stack.enter_context((hub / "log").open("w"))
        server = stack.enter_context(
            subprocess.Popen(command, cwd=hub, env=offline(), stdout=log, stderr=log)
        )
        stack.callback(server.kill)
        start(0)
        start(1)
        await_merge(0, 1)

        hub_command.main(["add", str(hub), "2"])
        start(2)
        await_merge(0, 1, 2)

        sites[0].stop()
        hub_command.main(["revoke", str(hub), "0"])
        await_merge(1, 2)
        start(0)
        assert sites[0].end(300) != 0 and sites[0].state(0)["state"] == "fatal"
        assert "the hub does not let island 0 in" in sites[0].state(0)["reason"]

        # How much has been merged by now depends on how fast processes start.
        budget = sites[1].events(1, "budget")[-1]["merged"] + 4 * ROUND
        with contextlib.chdir(tmp_path / "site1"):
            assert amend.main(["run.toml", "--training.tokens", str(budget)]) == 0
        assert (sites[1].end(300), sites[2].end(300)) == (0, 0)

        hub_command.main(["add", str(hub), "3"])
        start(3)  # it leaves the queue after the end
        assert sites[3].end(300) == 0, sites[3].output

    status = run_status(read_folders(*(site.path for site in sites.values())))
    assert status["budget_tokens"] == budget and abs(status["budget_merged"] - budget) < ROUND
    assert [sites[i].state(i)["state"] for i in (1, 2, 3)] == ["done"] * 3
    assert not sites[3].events(3, "inner") and problems(sites[2].events(2)) == []
    finals = [
        json.loads(last_checkpoint(sites[i].island(i)).read_text())["outer"]["fragments"] for i in (1, 2, 3)
    ]
    assert finals[0] == finals[1] == finals[2]
    assert audit_run([site.path for site in sites.values()]).problems == []
    capsys.readouterr()
    with contextlib.chdir(tmp_path / "site3"):
        assert eval_command.main([str(sites[3].path), "--config=run.toml", "--json"]) == 0
    scored = json.loads(capsys.readouterr().out)["loss"]
    assert scored == pytest.approx(sites[1].events(1, "validation")[-1]["loss"], abs=0.02)


def last_checkpoint(island):
    return max(island.glob("checkpoint/step-*/outer.json"), key=lambda path: int(path.parent.name[5:]))
