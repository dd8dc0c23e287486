"""The commands of the guides to long runs and rollbacks, and then those of the guide to monitoring on the same runs."""

import os
import re
import shlex
import subprocess
import sys
import urllib.request

import pytest

from harness.events import events
from harness.real_run import offline
from tests.helpers.access import as_owner
from tests.helpers.doc_pages import blocks, commands, follow
from tests.helpers.ledgers import merged_samples
from tests.helpers.timeouts import HANG_S
from tests.helpers.webhook import webhook

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def long_runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("long_runs")
    # test_lm_eval.py runs the task of lm-evaluation-harness, which is an optional dependency.
    page = [each for each in blocks("guides/long-runs.md") if "mkdir tasks" not in each[1]]
    # After the spike, the guide sends its reader to the page about rollbacks.
    (after_spike,) = (index + 1 for index, (_, block) in enumerate(page) if "--optimizer.lr 3" in block)
    return folder, follow([*page[:after_spike], *blocks("guides/rollbacks.md"), *page[after_spike:]], folder)


def test_the_run_recovers_from_the_spike_and_the_anneal_improves_on_it(long_runs):
    folder, output = long_runs
    trunk, branch = (folder / "outputs" / name for name in ("long", "anneal"))
    losses = [(e["step"], e["loss"]) for e in events(trunk / "island-0", "validation")]
    before, (step, after) = next(loss for step, loss in losses if step == 80), losses[-1]
    assert step == 120 and after < before
    assert f"{before:.4f}" in output.of("eval outputs/long --step 80")
    assert len(events(trunk / "island-0", "amend")) == 1
    assert "alert [diverged]" in output.of("status outputs/long --check")
    assert output.of("validate anneal.toml").count("warning:") == 1
    assert "as if its file had optimizer.lr = 0.0015" in " ".join(output.of("validate anneal.toml").split())
    first, *_, last = (e["loss"] for e in events(branch / "island-0", "validation"))
    assert last < after and first < before
    assert merged_samples(branch) and not merged_samples(branch) & merged_samples(trunk)
    assert (folder / "model" / "config.json").is_file()


def test_the_monitoring_commands_show_the_runs_and_reach_both_receivers(long_runs, tmp_path):
    folder, _ = long_runs
    page = blocks("guides/monitoring.md")
    with (folder / "long.toml").open("a") as file:
        file.writelines(block for _, block in page if block.startswith("[alerts]"))
    mail = tmp_path / "mail"
    mail.write_text('#!/bin/sh\ncat > "$HOME/inbox"\n')
    mail.chmod(0o755)
    path = os.pathsep.join([str(tmp_path), os.path.dirname(sys.executable), os.environ["PATH"]])
    (tmp_path / ".config/diloco").mkdir(parents=True)

    with webhook(tmp_path / ".config/diloco/webhook") as hook:
        environment = {"HOME": str(tmp_path), "PATH": path, "no_proxy": "127.0.0.1"}
        output = follow([each for each in page if "--serve" not in each[1]], folder, environment)
        assert [event for event, _ in hook.events(1)] == ["test"]

    assert "arrive here" in (tmp_path / "inbox").read_text()
    assert "long: finished, 100% of" in output["torchtitan-diloco status outputs/long"]
    assert '"rollback"' in output.of("--json") and output.of("--check") == ""
    assert {"long", "anneal"} <= set(re.findall(r"\w+", (folder / "report.csv").read_text()))


def test_the_dashboard_serves_the_metrics_that_the_page_names(long_runs):
    folder, _ = long_runs
    (command,) = (commands(block)[0] for _, block in blocks("guides/monitoring.md") if "--serve" in block)
    arguments = [
        sys.executable,
        "-m",
        "torchtitan_diloco",
        *shlex.split(command)[1:],
        "--bind",
        "127.0.0.1:0",
    ]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.addheaders = list(as_owner().items())
    fetch = opener.open
    with subprocess.Popen(arguments, cwd=folder, env=offline(), stdout=subprocess.PIPE, text=True) as server:
        try:
            url = server.stdout.readline().split()[-1]
            with fetch(url, timeout=HANG_S) as page, fetch(f"{url}/metrics", timeout=HANG_S) as reply:
                assert page.headers.get_content_type() == "text/html"
                metrics = reply.read().decode()
        finally:
            server.terminate()
    assert "diloco_run_alerts{" in metrics and "diloco_island_checkpoint_age_seconds{" in metrics
