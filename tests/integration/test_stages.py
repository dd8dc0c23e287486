"""Two real sites train through three stages, with a late join, a rollback, queues, an added source and an overtaking."""

import signal
import tomllib
from collections import Counter
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tomli_w

from harness.hub_islands import RUN
from harness.real_run import CONFIG, HandStarted
from tests.helpers.documents import EOS
from tests.helpers.event_schema import problems
from tests.helpers.hub_process import HubProcess
from tests.helpers.lighthouse_process import LighthouseProcess
from tests.helpers.token_files import write_tokens
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.sources import SourceOptions
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.data.auditing.audit import audit_run
from torchtitan_diloco.data.preparing.prepare import prepare
from torchtitan_diloco.data.reading.source_weights import training_sequences
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.views.status import run_status
from torchtitan_diloco.workflows.plan.shares import planned_mixtures

BATCH = 8
STEP = BATCH * 64  # tokens
WAIT_S = 300
FIRST = {"web": 0.75, "code": 0.25}
SECOND = {"at_tokens": 80 * STEP, "weights": {"web": 0.4, "code": 0.6}}
THIRD = {"weights": {"web": 0.0, "code": 0.3, "math": 0.7}, "lr_scale": 0.5, "sync_every": 8}
MANUAL = {"web": 0.9, "code": 0.1}


class Sites:
    """The folders and the jobs of two sites, of which the second joins later."""

    def __init__(self, root: Path, stack: ExitStack, settings: dict[str, Any]) -> None:
        self.root = root
        self.stack = stack
        self.settings = settings
        self.jobs: dict[int, HandStarted] = {}

    def write(self, site: int) -> Path:
        file = self.root / f"site{site}" / "run.toml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(tomli_w.dumps(self.settings))
        return file

    def start(self, site: int) -> HandStarted:
        folder = self.root / f"site{site}"
        self.jobs[site] = HandStarted(folder, folder / "run.toml", "--island.id", str(site), name=RUN)
        self.stack.callback(self.jobs[site].stop)
        return self.jobs[site]

    def reach_walltime(self, site: int) -> None:
        self.jobs[site].trainers(site)[0].send_signal(signal.SIGUSR1)
        self.jobs[site].end(WAIT_S)
        assert self.jobs[site].state(site)["state"] == "resume"

    def command(self, site: int, *words: str) -> None:
        with chdir(self.root / f"site{site}"):
            assert dispatch(list(words)) == 0

    def merged(self, site: int) -> int:
        return max([event["merged"] for event in self.jobs[site].events(site, "budget")[-1:]], default=0)

    def await_tokens(self, site: int, tokens: int) -> None:
        self.jobs[site].until(lambda: self.merged(site) >= tokens, WAIT_S)

    def await_joint_merges(self) -> None:
        job = self.jobs[1]
        seen = len(job.events(1, "round"))
        job.until(
            lambda: [e["participants"] for e in job.events(1, "round")[seen:]].count([0, 1]) >= 4, WAIT_S
        )

    def mixtures(self, site: int) -> list[dict[str, float]]:
        """Return the weights with which the site's latest job has drawn its batches, from the first on."""
        events = self.jobs[site].incarnations(site)[-1]
        return [event["weights"] for event in events if event["event"] == "mixture"]


def settings_in(root: Path) -> dict[str, Any]:
    for name in THIRD["weights"]:
        text = root / f"{name}.txt"
        text.write_text("\n\n".join(f"The {name} had {n} sons. " * 40 for n in range(2500)))
        prepare([text], "bundled:bpe2048", 64, root / name)
    settings = run_settings()
    settings["data"]["sources"] = [
        {"path": str(root / name), "weight": weight} for name, weight in FIRST.items()
    ]
    settings["stages"] = [SECOND]
    return settings


def run_settings() -> dict[str, Any]:
    settings = tomllib.loads(CONFIG)
    settings["job"]["name"] = RUN
    settings["model"] |= {"n_layers": 1, "dim": 32, "n_heads": 2, "n_kv_heads": 2, "ffn_dim": 64}
    settings["data"] = {"assignment": "elastic"}
    settings["training"] |= {"local_batch_size": BATCH, "steps": 1000, "tokens": 10**8}
    settings["semi_sync"] |= {"num_islands": 1, "sync_every": 6, "fragments": 2, "overlap": 1}
    settings["milestones"] = {"interval": 20, "keep": 0}
    settings["checkpoint"]["interval"] = 20
    settings["lighthouse"]["heartbeat_timeout_s"] = 15.0
    settings["debug"]["pace_step_seconds"] = 0.15
    return settings


def connect(path: str, root: Path, stack: ExitStack, settings: dict[str, Any]) -> HubProcess | None:
    """Start a hub or a Lighthouse, and put it in the settings."""
    if path == "lighthouse":
        lighthouse = stack.enter_context(LighthouseProcess(root, heartbeat_s=15.0))
        settings["lighthouse"] |= {"address": lighthouse.address, "overtake": True}
        return None
    hub = HubProcess(root, "--milestones.interval=20", "--milestones.keep=0", heartbeat_timeout_s=15.0)
    stack.callback(hub.kill)
    hub.start()
    settings["transport"] = {"kind": "hub", "urls": [hub.url]}
    settings["semi_sync"]["method"] = "decoupled"
    return hub


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("path", ["hub", "lighthouse"])
def test_two_sites_finish_three_stages(path, tmp_path, capsys):
    settings = settings_in(tmp_path)
    with ExitStack() as stack:
        hub = connect(path, tmp_path, stack, settings)
        sites = Sites(tmp_path, stack, settings)
        sites.write(0)
        sites.write(1)

        # A late join.
        sites.start(0)
        sites.await_tokens(0, SECOND["at_tokens"] + 15 * STEP)
        sites.start(1)
        sites.await_joint_merges()
        assert sites.mixtures(0) == [FIRST, SECOND["weights"]]
        assert sites.mixtures(1) == [SECOND["weights"]]

        # A rollback to the first stage, after which the second begins again.
        holder = tmp_path / RUN if path == "hub" else sites.jobs[0].path
        step = min(int(folder.name.removeprefix("step-")) for folder in holder.rglob("milestones/step-*"))
        sites.command(0, "rollback", hub.url if path == "hub" else str(holder), f"--step={step}")
        sites.jobs[0].until(lambda: len(sites.mixtures(0)) == 4, WAIT_S)
        assert sites.mixtures(0) == [FIRST, SECOND["weights"]] * 2
        sites.await_tokens(0, 2 * SECOND["at_tokens"])
        sites.await_joint_merges()

        # The first site trains on alone with amended weights. Then both wait in the queue.
        sites.reach_walltime(1)
        sites.command(0, "amend", "run.toml", "--weights", ",".join(map(str, MANUAL.values())))
        sites.await_tokens(0, sites.merged(0) + 80 * STEP)
        sites.reach_walltime(0)

        # Both files get a source, and only the second site's gets the third stage.
        # With a Lighthouse, that site is behind, and overtakes.
        settings["data"]["sources"].append({"path": str(tmp_path / "math"), "weight": 0})
        settings["stages"] = [SECOND | {"weights": SECOND["weights"] | {"math": 0}}]
        sites.write(0)
        third = THIRD | {"at_tokens": sites.merged(0) + 10 * STEP}
        settings["stages"].append(third)
        file = str(sites.write(1))
        sites.command(
            1, "amend", *([hub.url, "--stages-from", file] if path == "hub" else [file, "--stages"])
        )
        sites.start(1)
        sites.await_tokens(1, third["at_tokens"] + 15 * STEP)
        sites.start(0)
        sites.await_joint_merges()
        assert sites.mixtures(0) == [THIRD["weights"]]
        sites.command(0, "validate", "run.toml")  # its older file is no mistake
        sites.command(1, "amend", file, f"--training.tokens={sites.merged(1) + 60 * STEP}")
        assert [job.end(WAIT_S) for job in sites.jobs.values()] == [0, 0]

    first, second = sites.jobs.values()
    assert first.events(0, "round")[-1]["digest"] == second.events(1, "round")[-1]["digest"]
    assert problems(first.events(0)) == problems(second.events(1)) == []
    assert not [
        event for event in second.events(1, "error") + first.events(0, "error") if event["kind"] == "amend"
    ]
    status = run_status(read_folders(first.path, second.path))
    assert ("fork" in status["islands"][0]["tokens_lost_by_cause"]) == (path == "lighthouse")
    assert (status["stage"]["number"], status["next_stage"]) == (3, None)
    capsys.readouterr()
    sites.command(0, "status", f"outputs/{RUN}")
    sites.command(0, "data", "audit", str(first.path), str(second.path))
    said = "".join(capsys.readouterr())
    assert f"In stage 3, which was due at {third['at_tokens']:,} tokens (code 30%, math 70%" in said

    report = audit_run([first.path, second.path])
    assert report.problems == [] and {(row.epoch, row.repeated) for row in report.epochs} == {(0, 0)}
    assert [each.at_tokens for each in report.mixtures] == [0, SECOND["at_tokens"], 0, third["at_tokens"]]
    planned = [FIRST, SECOND["weights"], MANUAL, THIRD["weights"]]
    for mixture, weights in zip(report.mixtures, planned, strict=True):
        total = sum(mixture.consumed.values())
        shares = {name: mixture.consumed.get(name, 0) / total for name in weights}
        assert shares == pytest.approx(weights, abs=0.02)


LANGUAGES = 150
MAX_EPOCHS = 2
SEQ_LEN = 8
ROWS = 128
LATE_STEPS = 4


def language_settings(root: Path, settings: dict[str, Any]) -> dict[str, int]:
    """Give the run sources whose sizes follow Zipf's law, and return their sequences by name."""
    sizes = {f"l{rank}": 200 + 60000 // rank**2 + 3000 // rank for rank in range(1, LANGUAGES + 1)}
    for seed, (name, size) in enumerate(sizes.items()):
        ids = np.random.default_rng(seed).integers(3, 99, size * SEQ_LEN)
        write_tokens(root / name / "train" / "text", [[*ids.tolist(), EOS]])
    sources = [{"path": str(root / name / "train"), "name": name} for name in sizes]
    settings["data"] |= {"sources": sources, "temperature": 5, "max_epochs": MAX_EPOCHS, "held_out": 0.01}
    return sizes


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("path", ["hub", "lighthouse"])
def test_two_sites_give_150_sources_their_planned_samples(path, tmp_path):
    settings = run_settings()
    sizes = language_settings(tmp_path, settings)
    budget = 90_000 * SEQ_LEN
    settings["training"] |= {"tokens": budget, "local_batch_size": ROWS, "seq_len": SEQ_LEN}
    settings["semi_sync"] |= {"num_islands": 2, "sync_every": 2}
    settings["validation"] = {"enable": True, "freq": 100, "sequences": LANGUAGES}
    settings["debug"]["pace_step_seconds"] = 0.05
    settings["stages"] = [
        {"at_tokens": budget // 4, "weights": {"l2": 9, "l9": 0}},
        {"at_tokens": budget // 2, "batch_scale": 2},
    ]
    with ExitStack() as stack:
        hub = connect(path, tmp_path, stack, settings)
        settings["lighthouse"].pop("overtake", None)
        sites = Sites(tmp_path, stack, settings)
        file = sites.write(0)
        sites.write(1)
        sites.start(0)
        sites.start(1)
        sites.await_tokens(0, budget * 3 // 10)
        holder = tmp_path / RUN if hub else sites.jobs[0].path
        step = min(int(folder.name.removeprefix("step-")) for folder in holder.rglob("milestones/step-*"))
        sites.command(0, "rollback", hub.url if hub else str(holder), "--list")
        sites.command(0, "rollback", hub.url if hub else str(holder), f"--step={step}")
        sites.jobs[0].until(lambda: sites.jobs[0].events(0, "rewind"), WAIT_S)
        sites.await_tokens(0, budget * 55 // 100)
        sites.reach_walltime(1)
        sites.start(1)
        assert [job.end(WAIT_S) for job in sites.jobs.values()] == [0, 0]
        sites.command(0, "validate", "run.toml")
        watched = SourceOptions().open(hub.url)() if hub else read_folders(sites.jobs[0].path)
    assert len(run_status(watched)["sources"]) == LANGUAGES

    for site, job in sites.jobs.items():
        assert problems(job.events(site)) == []
        assert {event["tokens"] for event in job.events(site, "inner")} <= {
            ROWS * SEQ_LEN,
            2 * ROWS * SEQ_LEN,
        }
    assert sites.jobs[0].events(0, "inner")[-1]["tokens"] == 2 * ROWS * SEQ_LEN
    report = audit_run([job.path for job in sites.jobs.values()])
    assert report.problems == []
    consumed = sum((Counter(each.consumed) for each in report.mixtures), Counter())
    assert consumed.total() == pytest.approx(budget / SEQ_LEN, rel=0.02)
    # A stage begins a little after its threshold, so its shares count for the samples that it has had.
    shares = {part.begin: part.shares for part in planned_mixtures(load_config(file).config)}
    totals = [(shares[each.at_tokens], sum(each.consumed.values())) for each in report.mixtures]
    planned = {name: sum(share.get(name, 0.0) * total for share, total in totals) for name in sizes}
    if hub:  # a decoupled island follows a stage a few steps after the slot at which the audit begins it
        late = 2 * LATE_STEPS * ROWS * shares[0]["l9"]
        planned["l9"] += min(late, max(0, consumed["l9"] - planned["l9"]))
    assert dict(consumed) == pytest.approx(planned, rel=0.02, abs=2)
    caps = {name: MAX_EPOCHS * training_sequences(size, 0.01) for name, size in sizes.items()}
    assert [name for name in sizes if consumed[name] > caps[name]] == []
    assert sum(consumed[name] > 0.9 * caps[name] for name in sizes) > LANGUAGES / 2
