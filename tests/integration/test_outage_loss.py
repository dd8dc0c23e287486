"""Two real sites reach the same loss with and without an outage of a quarter of their run."""

import signal
import time
import tomllib
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import tomli_w

from harness.hub_islands import RUN
from harness.real_run import CONFIG, HandStarted, RunFolder
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.outer.outage import CARRIED_INTERVALS

STEPS, EVERY, BATCH = 320, 8, 2
STEP_TOKENS = BATCH * 64
BUDGET = 2 * STEPS * STEP_TOKENS
SEEDS = (1, 2, 3)
OUTAGES = {"in mid-run": 0.35, "over the end": 0.75}
"""The share of the run at which each begins."""
IDLE_S = 4.0
"""An outage ends early once the sites have waited for this long, which is longer than they need to notice it."""


@pytest.fixture(scope="module")
def text(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("text") / "kjv"
    prepare(["bundled:kjv"], "bundled:bpe2048", 64, folder)
    return folder


def settings_of(text: Path, seed: int) -> dict[str, Any]:
    settings = tomllib.loads(CONFIG)
    settings["job"]["name"] = RUN
    settings["model"] |= {"n_layers": 1, "dim": 64, "n_heads": 4, "n_kv_heads": 4, "ffn_dim": 128}
    settings["data"] = {"held_out": 0.02, "sources": [{"path": str(text)}]}
    settings["training"] |= {"local_batch_size": BATCH, "steps": STEPS, "tokens": BUDGET}
    settings["optimizer"]["lr"] = 3e-3
    settings["lr_scheduler"] = {"warmup_steps": 10, "decay_ratio": 0.2}
    settings["semi_sync"] |= {"sync_every": EVERY, "found": "wait_all"}
    settings["checkpoint"]["interval"] = 10 * STEPS
    settings["lighthouse"]["heartbeat_timeout_s"] = 60.0
    settings["debug"] = {"seed": seed, "pace_step_seconds": 0.025}
    return settings


def train(
    folder: Path, settings: dict[str, Any], path: str, outage_at: float | None, ranks: int = 1
) -> tuple[float, int]:
    """Return the final model's held-out loss and its tokens.

    The outage freezes the hub. The sites' own connections outlast a Lighthouse, so on that path it freezes site 1.
    """
    folder.mkdir()
    has_hub = path != "lighthouse"
    with ExitStack() as stack:
        if has_hub:
            hub = HubProcess(folder, workers=2 if path == "hub with workers" else 0)
            stack.callback(hub.kill)
            hub.start()
            settings = settings | {"transport": {"kind": "hub", "urls": [hub.url]}}
        else:
            lighthouse = stack.enter_context(LighthouseProcess(folder, heartbeat_s=60.0))
            settings = settings | {"lighthouse": settings["lighthouse"] | {"address": lighthouse.address}}
        (folder / "sites.toml").write_text(tomli_w.dumps(settings))
        jobs = [
            HandStarted(folder, folder / "sites.toml", "--island.id", str(i), ranks=ranks, name=RUN)
            for i in (0, 1)
        ]
        for job in jobs:
            stack.callback(job.stop)
        first = jobs[0]
        if outage_at is not None:
            first.until(lambda: first.step(0) >= outage_at * STEPS)
            frozen = hub._process if has_hub else first.trainers(1)[0]
            frozen.send_signal(signal.SIGSTOP)
            _let_train(first, steps=STEPS // 4 * (1 if has_hub else 2))
            frozen.send_signal(signal.SIGCONT)
        assert [job.end() for job in jobs] == [0, 0]
    assert not any(first.events(island, "outlier") for island in (0, 1))
    assert first.common_digests()
    return first.events(0, "validation")[-1]["loss"], first.events(0, "round")[-1]["total_tokens"]


def _let_train(job: HandStarted, steps: int) -> None:
    """Return once site 0 has made this many further steps, or has stopped by itself."""
    made = len(job.events(0, "inner"))
    goal = made + steps
    stepped_at = time.monotonic()
    while made < goal and time.monotonic() - stepped_at < IDLE_S:
        time.sleep(0.1)
        if (now := len(job.events(0, "inner"))) > made:
            made = now
            stepped_at = time.monotonic()


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("path", ["hub", "lighthouse"])
def test_an_outage_of_a_quarter_of_the_run_costs_under_one_percent_of_the_loss(path, text, tmp_path):
    """Timing decides which samples a site reads, so single runs differ by up to 1% without any outage."""
    losses = defaultdict(list)
    for seed in SEEDS:
        settings = settings_of(text, seed)
        usual_loss, usual_tokens = train(tmp_path / str(seed), settings, path, None)
        losses["without an outage"].append(usual_loss)
        for name, at in OUTAGES.items():
            loss, tokens = train(tmp_path / f"{seed}-{at}", settings, path, at)
            assert tokens == pytest.approx(usual_tokens, abs=2 * 2 * EVERY * STEP_TOKENS)
            losses[name].append(loss)
    rises = {name: fmean(each) / fmean(losses["without an outage"]) - 1 for name, each in losses.items()}
    for name, each in losses.items():
        print(f"{path}, {name}: {rises[name]:+.2%}, from", *(f"{loss:.3f}" for loss in each))
    assert max(rises.values()) < 0.01


@pytest.mark.timeout(400)
def test_sites_of_two_ranks_and_a_hub_with_workers_average_an_outage(text, tmp_path):
    settings = settings_of(text, seed=1)
    settings["training"] |= {"local_batch_size": BATCH // 2}
    settings["island"] = {"gateways": 2}
    train(tmp_path / "run", settings, "hub with workers", outage_at=0.15, ranks=2)
    rounds = RunFolder(tmp_path / "run" / "outputs" / RUN).events(0, "round")
    carried = [each for each in rounds if each["tokens"] > 2 * CARRIED_INTERVALS * EVERY * STEP_TOKENS]
    assert carried
    for each in carried:
        assert each["update_norm"] == pytest.approx(each["delta_norm"], rel=1e-3)
