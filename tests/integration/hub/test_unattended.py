"""The decoupled recipe's deployment with real trainers: one site behind `forward`, and one behind a slow spool."""

import contextlib
import signal
import subprocess
import sys
import time

import pytest
import tomli_w

from harness import real_run
from harness.hub_islands import RUN
from harness.real_run import REPO, HandStarted, offline
from harness.settings import recipe_tables
from harness.spool_mirror import Mirror
from tests.helpers.access import token_file
from tests.helpers.certificates import HOST, make_certificates
from tests.helpers.event_schema import problems
from tests.helpers.hub_process import HubProcess
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.net.hub_commands import RemoteRollback, RollbackRequest

STEP_S, MIRROR_S = 0.5, 1.5  # a round trip takes two turns of the mirror, or about six steps
FRAGMENTS = 4
FORWARD = """
import socket
from torchtitan_diloco.cli import main
resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, *more, **options: resolve("127.0.0.1", *more, **options)
main()
"""
"""The command line on a login node for which the hub's name leads to loopback. Islands use no proxy for loopback itself."""
FREEZE_S = 25.0  # beyond the timeouts of a request and of the TLS handshake that follows it


def small_recipe(corpus):
    recipe = recipe_tables(REPO / "train_configs/14b_decoupled.toml")
    recipe["model"] |= {
        "n_layers": 1, "dim": 32, "n_heads": 2, "n_kv_heads": 1, "head_dim": 16, "ffn_dim": 64, "vocab_size": 2048,
        "hf_assets_path": "bundled:bpe2048",
    }  # fmt: skip
    recipe["data"]["sources"][0]["path"] = str(corpus)
    recipe["training"] |= {"seq_len": 64, "global_batch_size": -1}
    recipe["compile"]["enable"] = recipe["validation"]["enable"] = False
    recipe["lr_scheduler"]["warmup_steps"] = 10
    recipe["semi_sync"] |= {"sync_every": 16, "fragments": FRAGMENTS, "overlap": 2}
    recipe["milestones"]["interval"] = 16
    recipe["islands"] = [table | {"nodes": 1} for table in recipe["islands"][:2]]
    return recipe


@pytest.mark.timeout(900)
def test_both_sites_are_merged_after_a_restart_a_freeze_and_a_rollback(tmp_path, corpus, monkeypatch):
    monkeypatch.delenv("FAST", raising=False)
    recipe = small_recipe(corpus)
    authority, _, _ = make_certificates(tmp_path, HOST, "127.0.0.1")
    tokens = {name: f"{i}" * 32 for i, name in enumerate(("island-0", "island-1", "operator"))}
    for path, text in {
        "tokens.toml": tomli_w.dumps(tokens),
        **{f"site{i}/island.token": tokens[f"island-{i}"] for i in range(2)},
    }.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).touch(0o600)
        (tmp_path / path).write_text(text)
    settings = recipe["hub"] | {"spools": [str(tmp_path / "spool")], "dir": str(tmp_path / "hub")}
    hub, sites = HubProcess(tmp_path, "--milestones.interval", "16", **settings), []

    def await_merges():
        """Wait until each site has seen its work reach every fragment twice, which outlasts the results under way."""
        since = time.time()
        for i, site in enumerate(sites):

            def is_merged(i=i, site=site):
                merged = [
                    e["fragment"]
                    for e in site.events(i, "round")
                    if e["t"] > since and i in e["participants"]
                ]
                return all(merged.count(fragment) >= 2 for fragment in range(FRAGMENTS))

            site.until(is_merged, 200)

    with contextlib.ExitStack() as stack:
        stack.callback(hub.kill)
        hub.start()
        url = f"https://{HOST}:{hub.port}"
        command = [sys.executable, "-c", FORWARD, "forward", "--bind", "127.0.0.1", "--port", "0", url]
        forward = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(forward.terminate)
        proxy = {"https_proxy": forward.stdout.readline().strip().partition("=")[2]}
        monkeypatch.setattr(real_run, "offline", lambda path: offline(path) | proxy)
        stack.enter_context(Mirror(tmp_path / "spool", tmp_path / "site1/spool", MIRROR_S))
        recipe["transport"] |= {"urls": [url], "ca_file": authority}
        (tmp_path / "recipe.toml").write_text(tomli_w.dumps(recipe))
        for i, kind in enumerate(("hub", "spool")):
            options = (
                f"--island.id {i} --transport.kind {kind} --debug.pace_step_seconds {STEP_S * (1 + i / 2)}"
            )
            sites.append(
                HandStarted(tmp_path / f"site{i}", tmp_path / "recipe.toml", *options.split(), name=RUN)
            )
            stack.callback(sites[i].stop)
        await_merges()

        assert hub.terminate() == 0
        hub.start()
        await_merges()

        hub.freeze(FREEZE_S)
        await_merges()

        operator = RemoteRollback(f"https://127.0.0.1:{hub.port}", token_file(tokens["operator"]), authority)
        target = operator.history().targets[0].step
        operator.roll_back(RollbackRequest(target))
        for i, site in enumerate(sites):
            site.until(lambda i=i, site=site: site.events(i, "rewind"), 200)
        await_merges()

        for site in sites:
            site.process.send_signal(signal.SIGTERM)
        for site in sites:
            site.end()

    assert "via the proxy" in sites[0].output
    for i, site in enumerate(sites):
        assert len(site.incarnations(i)) == 1 and site.state(i)["reason"] == "SIGTERM", site.output
        assert [event["to"] for event in site.events(i, "rewind")] == [target]
        assert not site.events(i, "unmerged", "error") and problems(site.events(i)) == []
        assert site.events(i, "account")[-1]["counts"]["lost"].keys() == {"rollback"}
    assert audit_run([site.path for site in sites]).problems == []
